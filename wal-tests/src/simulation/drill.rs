//! The drill in simulated time: asks for the status, and checks what it promises.
//!
//! The simulated archive has no faults and covers only the default database. The ledgers of the
//! clients show at the end of a run that a destroyed node took no write with it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use wallaby_host::{DatabaseId, Host};
use wallaby_runtime::requests::SqlRequest;
use wallaby_sql::RequestKind;

use super::cluster::{Cluster, IGNORED_CHECKS};
use super::threads;
use crate::in_process::request;
use crate::seed::Random;

/// Asks a random node whether the cluster is healthy.
pub(super) async fn ask(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let node = random.below(cluster.size());
    let asked = cluster.on_host(node, |host: Host| async move { host.health().await });
    let health = timeout(ATTEMPT_TIMEOUT, asked).await.ok().flatten();
    let mut health = Arc::unwrap_or_clone(health.ok_or("no response")?);
    health
        .findings
        .retain(|finding| !IGNORED_CHECKS.contains(&finding.check.name()));
    health
        .is_healthy()
        .then_some(())
        .ok_or_else(|| format!("{health:?}"))
}

/// Returns at the first moment that a cluster without faults is healthy.
pub(super) async fn wait_healthy(cluster: &Cluster, random: &mut Random) {
    let deadline = threads::elapsed() + RECOVERY_MAX;
    while let Err(health) = ask(cluster, random).await {
        assert!(threads::elapsed() < deadline, "false alarm: {health}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the archive can restore the commit at `index`.
pub(super) async fn check_archived(cluster: &Cluster, index: u64) {
    if let Some(archive) = cluster.archive() {
        let newest = tokio::task::spawn_blocking(move || archive.newest_index()).await;
        let is_kept = matches!(newest, Ok(Ok(newest)) if newest >= index);
        assert!(
            is_kept,
            "broken promise: the archive ends before {index}: {newest:?}"
        );
    }
}

/// Checks that every database accepts a write in time, or is deleted meanwhile.
pub(super) async fn check_writable(cluster: &Cluster, random: &mut Random) {
    let deadline = threads::elapsed() + FAILOVER_MAX;
    let named = list(cluster, random, deadline).await.into_iter().map(Some);
    let writes = named.chain([None]).map(|database| {
        let mut random = random.fork();
        async move {
            loop {
                let sql = format!("PRAGMA user_version = {}", random.below(1 << 30));
                let write =
                    SqlRequest::new(request(&[&sql], RequestKind::Execute), ATTEMPT_TIMEOUT);
                let write = cluster.run(random.pick(&cluster.running()), database, write);
                let outcome = timeout(ATTEMPT_TIMEOUT, write).await;
                assert!(
                    threads::elapsed() < deadline,
                    "broken promise: {database:?}: {outcome:?}"
                );
                if matches!(outcome, Ok(Some(Ok(response))) if response.raft_index.is_some()) {
                    return;
                }
                if let Some(uuid) = database
                    && !list(cluster, &mut random, deadline).await.contains(&uuid)
                {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    });
    join_all(writes).await;
}

/// The named databases that are founded and not deleted. Reading them needs the catalog's quorum.
async fn list(cluster: &Cluster, random: &mut Random, deadline: Duration) -> Vec<DatabaseId> {
    loop {
        let list = |host: Host| async move { host.databases().list().await };
        let listed = cluster.on_host(random.pick(&cluster.running()), list);
        let listed = timeout(ATTEMPT_TIMEOUT, listed).await;
        if let Ok(Some(Ok(mut records))) = listed {
            records.retain(|record| record.group.is_some() && record.deleted_at.is_none());
            return records.iter().map(|record| record.uuid).collect();
        }
        assert!(
            threads::elapsed() < deadline,
            "broken promise: the catalog: {listed:?}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// How long the status may overlook a fault, and how many seconds of writes the archive may lack.
pub(super) const STALENESS_MAX: Duration = Duration::from_secs(10);
const FAILOVER_MAX: Duration = Duration::from_secs(30);
const RECOVERY_MAX: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
