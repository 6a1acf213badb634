//! Shared setup and feed readers for the tests of change data capture.

use wal_tests::in_process::{InProcessCluster, WAIT_TIMEOUT};
use wallaby_host::HostConfig;
use wallaby_replica::ChangeFeed;
use wallaby_runtime::requests::changes::{
    ChangeEvent, Consumer, FeedError, FeedPosition, FeedRequest, FeedStart, Gone,
};
use wallaby_sql::{Change, Value};

use crate::in_flight::catch_up::purge_eagerly;

/// Small log entries, and no log retention except that of the feed.
pub(super) fn small_log(options: &mut HostConfig) {
    purge_eagerly(options);
    options.database.entry_bytes_max = 128 << 10;
}

/// Starts three nodes and a spare one, enables capture and creates the table `t`. Also returns the
/// position after that.
pub(super) fn start(tune: impl Fn(&mut HostConfig)) -> (InProcessCluster, FeedPosition) {
    let cluster = InProcessCluster::start(3, 1, |options| {
        small_log(options);
        tune(options);
    });
    set_capture(&cluster, true);
    commit(&cluster, "CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    let position = now(&cluster);
    (cluster, position)
}

#[track_caller]
pub(super) fn set_capture(cluster: &InProcessCluster, is_enabled: bool) {
    let task = cluster.at(cluster.wait_leader(), |node| async move {
        node.admin()
            .set_capture(is_enabled, WAIT_TIMEOUT, None)
            .await
    });
    cluster.join(task).unwrap();
}

/// Commits a statement, waits until all running nodes have applied it, and returns its index.
#[track_caller]
pub(super) fn commit(cluster: &InProcessCluster, sql: &str) -> u64 {
    let response = cluster.commit(cluster.wait_leader(), &[sql]);
    cluster.wait_converged();
    response.raft_index.unwrap()
}

#[track_caller]
pub(super) fn insert(cluster: &InProcessCluster, id: i64) -> u64 {
    commit(cluster, &format!("INSERT INTO t VALUES({id}, 'small')"))
}

/// A statement that inserts the rows from `first` to `last`. Each adds at least 10 kB to the log.
pub(super) fn large_insert(first: i64, last: i64) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM n WHERE i < {last}) \
         INSERT INTO t SELECT i, randomblob(10000) FROM n"
    )
}

/// Has a node checkpoint and purge all but `trailing` entries, as `POST /snapshot` does. Repeats
/// this until the node's log starts after `index`.
#[track_caller]
pub(super) fn purge(cluster: &InProcessCluster, node: usize, trailing: u64, index: u64) {
    cluster.wait("the log to be purged", |cluster| {
        let task = cluster.at(
            node,
            |node| async move { node.admin().snapshot(trailing).await },
        );
        let outcome = cluster.join(task);
        match cluster.status(node).purged_index {
            purged if purged >= index => Ok(()),
            purged => {
                std::thread::sleep(std::time::Duration::from_millis(100));
                Err(format!("purged up to {purged} of {index}: {outcome:?}"))
            }
        }
    });
}

pub(super) fn feed_request(start: FeedStart, follows: bool) -> FeedRequest {
    FeedRequest {
        start,
        tables: Vec::new(),
        follows,
        consumer: Consumer::Client(None),
        timeout: WAIT_TIMEOUT,
    }
}

pub(super) fn open(
    cluster: &InProcessCluster,
    node: usize,
    start: FeedStart,
    follows: bool,
) -> Result<ChangeFeed, FeedError> {
    let request = feed_request(start, follows);
    cluster.join(cluster.at(node, |node| async move { node.changes(request).await }))
}

/// The position after the last commit.
#[track_caller]
pub(super) fn now(cluster: &InProcessCluster) -> FeedPosition {
    let feed = open(cluster, cluster.wait_leader(), FeedStart::Now, false);
    feed.unwrap().position()
}

/// What a feed delivered before it ended or failed.
pub(super) struct Delivery {
    pub(super) events: Vec<ChangeEvent>,
    pub(super) error: Option<FeedError>,
}

impl Delivery {
    /// The `id` of each event, which must be an insert. The feed must have reached its end.
    #[track_caller]
    pub(super) fn ids(&self) -> Vec<i64> {
        assert!(self.error.is_none(), "{:?}", self.error);
        self.events.iter().map(inserted_id).collect()
    }

    /// Why the feed failed, which it must have done after inserting exactly these rows.
    #[track_caller]
    pub(super) fn gone_after(self, ids: &[i64]) -> Gone {
        assert_eq!(self.events.iter().map(inserted_id).collect::<Vec<_>>(), ids);
        match self.error {
            Some(FeedError::Gone(gone)) => gone,
            other => panic!("expected a position that is gone: {other:?}"),
        }
    }
}

fn inserted_id(event: &ChangeEvent) -> i64 {
    if let Change::Row {
        before: None,
        after: Some(row),
        ..
    } = &event.change
        && let Value::Integer(id) = row.values[0]
    {
        return id;
    }
    panic!("not an insert: {:?}", event.change)
}

/// Reads a feed that does not follow to its end.
pub(super) fn drain(cluster: &InProcessCluster, node: usize, mut feed: ChangeFeed) -> Delivery {
    cluster.join(cluster.at(node, |_| async move {
        let mut events = Vec::new();
        let error = loop {
            match feed.next().await {
                Ok(Some(more)) => events.extend(more),
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        Delivery { events, error }
    }))
}

pub(super) fn read_from(cluster: &InProcessCluster, node: usize, start: FeedStart) -> Delivery {
    match open(cluster, node, start, false) {
        Ok(feed) => drain(cluster, node, feed),
        Err(error) => Delivery {
            events: Vec::new(),
            error: Some(error),
        },
    }
}

pub(super) fn read(cluster: &InProcessCluster, node: usize, after: FeedPosition) -> Delivery {
    read_from(cluster, node, FeedStart::After(after))
}

/// Asserts that the feed of every running node consists of inserts of these rows.
#[track_caller]
pub(super) fn assert_feed(cluster: &InProcessCluster, after: FeedPosition, ids: &[i64]) {
    for node in cluster.running() {
        let found = read(cluster, node, after).ids();
        assert_eq!(found, ids, "node {} after {after}", node + 1);
    }
}

/// Kills all running nodes and starts them again.
pub(super) fn crash_all(cluster: &mut InProcessCluster) {
    let running = cluster.running();
    running.iter().for_each(|&node| cluster.kill(node));
    running.iter().for_each(|&node| cluster.start_node(node));
    cluster.wait_leader();
    cluster.wait_ready();
    cluster.wait_converged();
}
