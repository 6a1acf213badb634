//! A consumer that keeps a [`Mirror`] up to date, and moves to another node when its feed fails.

use std::time::{Duration, Instant};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use wal_tests::consumers::Mirror;
use wal_tests::in_process::InProcessCluster;
use wal_tests::seed::Random;
use wallaby_replica::{BackupFormat, BackupRequest, Database};
use wallaby_runtime::requests::changes::{ChangeEvent, FeedError, FeedPosition, FeedStart, Gone};
use wallaby_sql::{Change, ResetReason};

use super::fixture::feed_request;

/// The consumer moves when its node has sent nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Events and the position after them.
type Batch = Result<(Vec<ChangeEvent>, FeedPosition), FeedError>;

#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) events: u64,
    /// The events whose effects were compared with the cluster's database.
    pub(super) compared_events: u64,
    pub(super) schema_events: u64,
    pub(super) comparisons: u64,
    pub(super) connections: u64,
    pub(super) moves_within_transaction: u64,
    pub(super) load_resets: u64,
    pub(super) vacuum_resets: u64,
    pub(super) gone: u64,
    /// The backups that replaced the mirror.
    pub(super) resynchronizations: u64,
}

pub(super) struct Consumer {
    /// `None` after a reset of all tables, or when the position is gone.
    mirror: Option<Mirror>,
    position: FeedPosition,
    /// The index, transaction and order of the last event, and whether it ended its transaction.
    last: Option<((u64, u32, u64), bool)>,
    node: usize,
    /// The open feed, and when it last sent a batch.
    feed: Option<(UnboundedReceiver<Batch>, Instant)>,
    uncompared_events: u64,
    random: Random,
    /// Whether to move to another node in the middle of the next transaction.
    pub(super) must_move: bool,
    /// The highest index that all nodes were told to purge. No later position may be gone.
    pub(super) purged_index: u64,
    /// The last backup.
    pub(super) backup: Vec<u8>,
    pub(super) counts: Counts,
}

impl Consumer {
    pub(super) fn new(cluster: &InProcessCluster, random: Random) -> Self {
        let (backup, position) = back_up(cluster, 0);
        Self {
            mirror: Some(Mirror::new(&backup)),
            position,
            last: None,
            node: 0,
            feed: None,
            uncompared_events: 0,
            random,
            must_move: false,
            purged_index: 0,
            backup,
            counts: Counts::default(),
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.feed = None;
    }

    /// Follows the feed for a while.
    pub(super) fn run(&mut self, cluster: &InProcessCluster, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.poll(cluster, u64::MAX);
        }
    }

    /// Takes a backup, follows the feed up to its index, and compares the mirror with it. The
    /// backup replaces the mirror only if the feed has said that this is necessary.
    #[track_caller]
    pub(super) fn compare(&mut self, cluster: &InProcessCluster) {
        let (backup, position) = back_up(cluster, self.random.below(3));
        cluster.wait("the feed to reach the backup", |cluster| {
            let has_arrived = self.poll(cluster, position.index()) || self.mirror.is_none();
            has_arrived
                .then_some(())
                .ok_or(format!("at {} of {position}", self.position))
        });
        let expected = Mirror::new(&backup);
        if let Some(mirror) = &self.mirror {
            mirror.assert_equal(&expected);
            self.counts.comparisons += 1;
            self.counts.compared_events += self.uncompared_events;
        }
        if self.mirror.as_ref().is_none_or(Mirror::has_stale_tables) {
            (self.mirror, self.position, self.last) = (Some(expected), position, None);
            self.counts.resynchronizations += 1;
            self.disconnect();
        }
        (self.backup, self.uncompared_events) = (backup, 0);
    }

    /// Whether the consumer waits for [`Self::compare`] to give it a new backup.
    pub(super) fn needs_backup(&self) -> bool {
        self.mirror.is_none()
    }

    /// Applies one batch, or waits briefly for it. Applies no commit after `index_max`, and returns
    /// whether all commits up to that index are applied.
    fn poll(&mut self, cluster: &InProcessCluster, index_max: u64) -> bool {
        match self.receive(cluster) {
            None => std::thread::sleep(Duration::from_millis(20)),
            Some(Ok((events, position))) => {
                for event in &events {
                    if event.index > index_max {
                        self.disconnect();
                        return true;
                    }
                    self.apply(event);
                    if self.feed.is_none() {
                        return false;
                    }
                }
                self.position = position;
            }
            Some(Err(error)) => self.fail(&error),
        }
        self.position.index() >= index_max
    }

    fn receive(&mut self, cluster: &InProcessCluster) -> Option<Batch> {
        self.mirror.as_ref()?;
        let Some((batches, heard)) = &mut self.feed else {
            let mut nodes = cluster.running();
            nodes.retain(|&node| node != self.node);
            self.node = self.random.pick(&nodes);
            // A real consumer stores its position as text.
            let start = self.position.to_string().parse().unwrap();
            let (sender, batches) = unbounded_channel();
            cluster.at(self.node, |node| async move {
                if let Err(error) = follow(&node, start, &sender).await {
                    drop(sender.send(Err(error)));
                }
            });
            self.feed = Some((batches, Instant::now()));
            self.counts.connections += 1;
            return None;
        };
        let batch = batches.try_recv().ok();
        if batch.is_some() {
            *heard = Instant::now();
        } else if heard.elapsed() > SILENCE_MAX {
            self.disconnect();
        }
        batch
    }

    fn fail(&mut self, error: &FeedError) {
        println!("node {} at {}: {error}", self.node + 1, self.position);
        self.disconnect();
        match error {
            FeedError::Request(_)
            | FeedError::Gone(Gone::Purged {
                unreachable: Some(_),
                ..
            }) => {}
            FeedError::Gone(Gone::Purged { .. }) if self.position.index() < self.purged_index => {
                self.counts.gone += 1;
                self.mirror = None;
            }
            other => panic!(
                "{other:?}, but the log is purged only up to {}",
                self.purged_index
            ),
        }
    }

    fn apply(&mut self, event: &ChangeEvent) {
        let id = (event.index, event.transaction, event.order);
        let is_next = match self.last {
            Some(((index, transaction, order), false)) => id == (index, transaction, order + 1),
            Some(((index, transaction, _), true)) => {
                (id.0, id.1) > (index, transaction) && id.2 == 1
            }
            None => id.0 > self.position.index() && id.2 == 1,
        };
        assert!(
            is_next,
            "{id:?} follows {:?} at {}",
            self.last, self.position
        );
        if let Err(error) = self.mirror.as_mut().unwrap().apply(&event.change) {
            panic!(
                "{id:?} from node {}: {:?}: {error}",
                self.node + 1,
                event.change
            );
        }
        (self.last, self.position) = (Some((id, event.ends_transaction)), event.position);
        self.counts.events += 1;
        self.uncompared_events += 1;
        match &event.change {
            Change::Row { .. } => {}
            Change::Schema { .. } => self.counts.schema_events += 1,
            Change::Reset { reason, tables } => {
                match reason {
                    ResetReason::Load => self.counts.load_resets += 1,
                    ResetReason::Vacuum if !tables.is_empty() => self.counts.vacuum_resets += 1,
                    _ => panic!("needless {:?}", event.change),
                }
                if tables.is_empty() {
                    self.mirror = None;
                    self.disconnect();
                }
            }
        }
        let is_due = self.must_move || self.random.below(400) == 0;
        if is_due && !event.ends_transaction {
            self.must_move = false;
            self.counts.moves_within_transaction += 1;
            self.disconnect();
        }
    }
}

/// Sends a node's feed to the consumer until the consumer disconnects.
async fn follow(
    node: &Database,
    start: FeedStart,
    sender: &UnboundedSender<Batch>,
) -> Result<(), FeedError> {
    let mut request = feed_request(start, true);
    request.timeout = SILENCE_MAX;
    let mut feed = node.changes(request).await?;
    loop {
        let events = feed.next().await?.expect("a following feed does not end");
        if sender.send(Ok((events, feed.position()))).is_err() {
            return Ok(());
        }
    }
}

fn back_up(cluster: &InProcessCluster, node: usize) -> (Vec<u8>, FeedPosition) {
    cluster.wait("a backup", |cluster| {
        let request = BackupRequest {
            format: BackupFormat::Delete,
            is_compressed: false,
            is_local: false,
            timeout: Duration::from_secs(5),
            caller: None,
        };
        let backup =
            cluster.join(cluster.at(node, |node| async move { node.backup(request).await }));
        let (backup, mut bytes) = (backup.map_err(|error| error.to_string())?, Vec::new());
        backup.write_to(&mut bytes).unwrap();
        Ok((bytes, backup.position()))
    })
}
