//! Notices after a start that the volume has gone back in time, as when a snapshot is restored.
//!
//! A sleeping replica on such a volume is intact and clean, and no leader would ever tell it apart.
//! All clean replicas of a group have the same last commit, though, and so has the archive.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::reviews::Reviewer;
use crate::catalog::store::CatalogStore;
use crate::error::Result;
use crate::history::Commit;
use crate::lifecycle::directory::Directory;
use crate::lifecycle::machine::{Condition, Event, Need};
use crate::lifecycle::table::ReplicaTable;
use crate::operations::Operations;
use crate::peers::messages::{CompareSleepers, Review};
use crate::peers::nodes::Nodes;
use crate::record::GroupKey;
use wallaby_pages::{CheckpointRecord, DiskTarget, disk_call};
use wallaby_replica::scrub_files;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_wal::ClusterId;

/// Compares this node's sleeping replicas with the other copies of their databases.
pub(crate) struct RollbackCheck {
    catalog: Arc<CatalogStore>,
    nodes: Arc<Nodes>,
    table: Arc<ReplicaTable>,
    directory: Directory,
    has_compared: watch::Sender<bool>,
}

impl RollbackCheck {
    pub(crate) fn new(
        catalog: &Arc<CatalogStore>,
        nodes: &Arc<Nodes>,
        table: &Arc<ReplicaTable>,
        directory: &Directory,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            nodes: Arc::clone(nodes),
            table: Arc::clone(table),
            directory: directory.clone(),
            has_compared: watch::Sender::new(false),
        })
    }

    /// Runs until every other member has been compared, however long one of them is cut off.
    pub(crate) async fn compare_with_peers(self: Arc<Self>) {
        // A copy that still replays its log does not list every replica.
        while self.catalog.refresh().await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
        let own = self.nodes.own();
        let records = self.catalog.select(|record| record.nodes.contains(own));
        let keys = Vec::from_iter(records.iter().filter_map(|record| record.key()));
        let commits = self.clean_commits(keys).await;
        let mut left = Vec::from_iter(self.nodes.list().0.keys().cloned());
        left.retain(|peer| peer != own);
        loop {
            let compared =
                join_all(left.iter().map(|peer| self.compare_with(peer, &commits))).await;
            let mut compared = compared.into_iter();
            let nodes = self.nodes.list();
            left.retain(|peer| compared.next() != Some(Ok(())) && nodes.0.contains_key(peer));
            let is_done = !left.iter().any(|peer| nodes.is_healthy(peer));
            self.has_compared.send_replace(is_done);
            if left.is_empty() {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits until the replicas have been compared with those of every healthy member.
    pub(crate) async fn wait_compared(&self) {
        drop(
            self.has_compared
                .subscribe()
                .wait_for(|is_done| *is_done)
                .await,
        );
    }

    async fn compare_with(&self, peer: &str, commits: &[(GroupKey, Commit)]) -> Result<()> {
        for page in commits.chunks(PAGE_REPLICAS) {
            let request = CompareSleepers(page.to_vec());
            self.compare(self.nodes.call(peer, &request, TIMEOUT).await?)
                .await;
        }
        Ok(())
    }

    /// Gives up the replicas that lack a commit of another node's clean one, and returns the
    /// commits that the other node lacks. Serves [`CompareSleepers`].
    pub(crate) async fn compare(&self, theirs: Vec<(GroupKey, Commit)>) -> Vec<(GroupKey, Commit)> {
        let keys = theirs.iter().map(|(key, _)| *key);
        let held = keys.filter(|key| self.catalog.held_by(*key, self.nodes.own()).is_some());
        let mut newer = Vec::new();
        for (key, own) in self.clean_commits(held.collect()).await {
            let index = theirs.iter().find(|(other, _)| *other == key);
            let index = index.map_or(0, |(_, commit)| commit.index());
            if own.index() > index {
                newer.push((key, own));
            } else if own.index() < index {
                self.give_up_unless_logged(key, index).await;
            }
        }
        newer
    }

    /// A replica that has lost an acknowledged entry must not vote again. Its files remain, for the
    /// repair or a recovery.
    async fn give_up_unless_logged(&self, key: GroupKey, index: u64) {
        let Ok(Ok(lock)) = timeout(TIMEOUT, self.table.lock(key, Need::Files)).await else {
            return;
        };
        let (directory, table) = (self.directory.clone(), Arc::clone(&self.table));
        let give_up = move || {
            let _lock = lock;
            let dir = directory.replica(key.id);
            let end = scrub_files::log_end(&dir, key.id);
            if directory.is_dirty(key) || !end.is_ok_and(|end| end < index) {
                return;
            }
            tracing::warn!(group = %key.id, "giving up a replica that lacks acknowledged commits");
            // If this fails, the next start finds the difference again.
            drop(std::fs::remove_file(
                dir.join(wallaby_replica::files::IDENTITY),
            ));
            table.handle(key, Event::Scanned(Condition::Broken));
        };
        blocking(move || disk_call(DiskTarget::Directory, give_up)).await;
    }

    /// Only the archive can show that all nodes have gone back together. The first node of each
    /// database has a difference reviewed, whose checks then report it.
    pub(crate) async fn compare_with_archive(
        self: Arc<Self>,
        operations: Arc<dyn Operations>,
        reviewer: Arc<Reviewer>,
    ) {
        self.wait_compared().await;
        let own = self.nodes.own();
        let records = self
            .catalog
            .select(|record| record.nodes.first() == Some(own));
        let mut left = VecDeque::from_iter(records.iter().filter_map(|record| record.key()));
        while let Some(key) = left.pop_front() {
            let Some((_, commit)) = self.clean_commits(vec![key]).await.pop() else {
                // A database that is awake and only read would not look at its archive either.
                left.extend(self.catalog.held_by(key, own).map(|_| key));
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let started = Instant::now();
            match operations.examine(Some(key.uuid), Vec::new()).await {
                Ok(Some(copy)) if copy.end == commit => {}
                Ok(_) => {
                    let review = Review {
                        uuid: key.uuid,
                        verifies: false,
                        selects: false,
                    };
                    reviewer.request(review).await;
                }
                // An outage must not wake all databases. Their weekly visits make up for it.
                Err(_) => sleep(TIMEOUT).await,
            }
            sleep(started.elapsed().clamp(PAUSE_MIN, TIMEOUT)).await;
        }
    }

    /// The last commits of those replicas that sleep and are clean.
    async fn clean_commits(&self, keys: Vec<GroupKey>) -> Vec<(GroupKey, Commit)> {
        let (directory, table) = (self.directory.clone(), Arc::clone(&self.table));
        let read = move |key: GroupKey| {
            let load = || CheckpointRecord::load(&directory.replica(key.id));
            let record = disk_call(DiskTarget::Directory, load).ok()??;
            let commit = Commit::new(ClusterId(key.id.0), record.data?, record.hash);
            // The state is read last, because the replica may wake at any time. A full disk may
            // have prevented the mark.
            let is_clean = record.is_closed
                && table.get(key).is_none()
                && table.condition(key) == Condition::Clean
                && !directory.is_dirty(key);
            is_clean.then_some((key, commit))
        };
        blocking(move || keys.into_iter().filter_map(read).collect()).await
    }
}

const PAGE_REPLICAS: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const PAUSE_MIN: Duration = Duration::from_millis(20);
