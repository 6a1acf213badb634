//! Creates named databases and writes to them, through their hosts.

use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT, request};
use wallaby_host::{DatabaseId, DatabaseState, Location, Seed};
use wallaby_runtime::requests::SqlRequest;
use wallaby_runtime::status::NodeStatus;
use wallaby_sql::RequestKind;

/// Creates a named database. On slow disks, the work continues after a request has timed out.
pub(crate) fn create(cluster: &InProcessCluster, name: &str) -> DatabaseId {
    let (host, name) = (cluster.host(0), name.to_owned());
    cluster.join(cluster.at(0, |_| async move {
        for _ in 0..20 {
            let created = host
                .databases()
                .admin()
                .create(name.parse().unwrap(), Seed::Empty, None)
                .await;
            match host.databases().find(&name).await {
                Ok(record) if record.state() != DatabaseState::Creating => return record.uuid,
                _ => println!("{:?}", created.err()),
            }
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
        panic!("the database was not created");
    }))
}

/// Writes to a named database through the first node, and returns that node's status once its log
/// has the write.
pub(crate) fn write(
    cluster: &InProcessCluster,
    uuid: DatabaseId,
    sql: &str,
) -> Result<NodeStatus, String> {
    let host = cluster.host(0);
    let write = SqlRequest::new(request(&[sql], RequestKind::Execute), WAIT_TIMEOUT);
    cluster.join(cluster.at(0, |_| async move {
        let Ok(Location::Here(database)) = host.databases().locate(uuid).await else {
            return Err("the database has not woken".to_owned());
        };
        let response = database
            .run(write)
            .await
            .map_err(|error| error.to_string())?;
        assert!(response.raft_index.is_some(), "{response:?}");
        // The other nodes can commit while this one still syncs its vote, and reports the old term.
        for _ in 0..WAIT_TIMEOUT.as_millis() {
            let status = database.monitor().status();
            if Some(status.last_log_index) >= response.raft_index {
                return Ok(status);
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("the write has not reached the first node");
    }))
}
