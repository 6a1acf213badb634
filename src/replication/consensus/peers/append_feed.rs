//! The sending half of an append stream, with flow control.
//!
//! openraft announces a new commit index immediately, in an empty request if it has no entries to
//! send. Under write load the next entries follow shortly, and these empty requests would double
//! the packets, wake-ups and replies per write. An empty request is therefore delayed for a few
//! milliseconds, so that the next request can replace it. It is not delayed if a follower is known
//! to be waiting for the commit index, as it does during a linearizable read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::append_frame;
use wallaby_raft_log::log::Log;
use wallaby_raft_log::{LeaderId, LogId, TypeConfig};
use wallaby_runtime::health::Health;
use wallaby_runtime::status::counters::{Counters, NodeCounter};
use wallaby_transport::FrameWriter;

/// The highest log index that the leader knows a follower is waiting to apply.
#[derive(Clone, Default)]
pub struct AwaitedIndex(Arc<watch::Sender<u64>>);

impl AwaitedIndex {
    /// Records that a follower was told to wait for `index`.
    pub fn record(&self, index: u64) {
        self.0.send_if_modified(|awaited| {
            let is_more = index > *awaited;
            *awaited = index.max(*awaited);
            is_more
        });
    }
}

/// An unacknowledged append request. It holds its share of the window until it is dropped.
pub(crate) struct InFlight {
    pub(crate) bytes: usize,
    pub(crate) has_entries: bool,
    pub(crate) leader: LeaderId,
    /// The highest log id that the reply may acknowledge.
    pub(crate) last: Option<LogId>,
    pub(crate) sent: Instant,
    _permits: [OwnedSemaphorePermit; 2],
}

/// Writes append requests to one peer's stream.
pub(crate) struct AppendFeed {
    pub(crate) writer: FrameWriter,
    /// The limit for unacknowledged entries.
    pub(crate) window_bytes: usize,
    /// Passes one item per sent request, in order, to the receiving half.
    pub(crate) sent: mpsc::UnboundedSender<InFlight>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) awaited: AwaitedIndex,
    pub(crate) health: Arc<Health>,
    pub(crate) log: Log,
}

impl AppendFeed {
    /// Sends the requests from `input` until either side closes the stream, or the leader resigns.
    pub(crate) async fn run<S>(mut self, input: S)
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        let requests = Arc::new(Semaphore::new(WINDOW_REQUESTS));
        let bytes = Arc::new(Semaphore::new(self.window_bytes));
        let mut source = Source::new(input, &self.awaited, COMMIT_DELAY);
        loop {
            // Wait for a window slot first, so that the request carries the newest commit index.
            let Ok(slot) = Arc::clone(&requests).acquire_owned().await else {
                return;
            };
            let Some(request) = source.next().await else {
                break;
            };
            let weight = append_frame::weight(&request).clamp(1, self.window_bytes);
            let permits = u32::try_from(weight).expect("clamped to the window");
            let Ok(byte_permits) = Arc::clone(&bytes).acquire_many_owned(permits).await else {
                return;
            };
            let (head, payloads) = append_frame::encode(&request);
            let length = head.len() + payloads.iter().map(Bytes::len).sum::<usize>();
            self.counters
                .add(NodeCounter::AppendBytesSent, length as u64);
            let in_flight = InFlight {
                bytes: weight,
                has_entries: !request.entries.is_empty(),
                leader: request.vote.leader_id,
                last: append_frame::last(&request),
                sent: Instant::now(),
                _permits: [slot, byte_permits],
            };
            if self.sent.send(in_flight).is_err()
                || self.health.disk.has_resigned(request.vote.leader_id.term)
                || self.is_stuck(&request)
                || self.writer.send(&head, &payloads).await.is_err()
            {
                return;
            }
        }
        // If the peer has already disconnected, the receiving half reports the error.
        self.writer.finish();
    }

    /// Whether replication is stuck because the entries that the peer needs next are in a corrupt
    /// segment of the local log. Reading them yields only empty requests. The stream must then end,
    /// because openraft does not purge entries that a stream is still replicating.
    fn is_stuck(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let sent = request.prev_log_id.map(|id| id.index);
        request.entries.is_empty()
            && (self.log.corrupt_segment()).is_some_and(|segment| sent < Some(segment.last_index))
    }
}

/// openraft's request stream, without the empty requests that a later request supersedes.
struct Source<S: Stream> {
    input: futures_util::stream::Fuse<S>,
    awaited: watch::Receiver<u64>,
    /// The maximum delay of an empty request.
    max_delay: Duration,
    /// The commit index of the last request returned.
    last_commit: u64,
}

impl<S> Source<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    fn new(input: S, awaited: &AwaitedIndex, max_delay: Duration) -> Self {
        Self {
            input: input.fuse(),
            awaited: awaited.0.subscribe(),
            max_delay,
            last_commit: 0,
        }
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        let mut request = self.input.next().await?;
        let latest = Instant::now() + self.max_delay;
        while request.entries.is_empty() {
            let last_commit = self.last_commit;
            // All three branches are cancel-safe.
            tokio::select! {
                next = self.input.next() => match next {
                    // The next request has a commit index at least as new, and its acknowledgement
                    // covers both requests.
                    Some(next) => request = next,
                    None => break,
                },
                Ok(_) = self.awaited.wait_for(|awaited| *awaited > last_commit) => break,
                () = tokio::time::sleep_until(latest.into()) => break,
            }
        }
        self.last_commit = request.leader_commit.map_or(0, |id| id.index);
        Some(request)
    }
}

/// Matches the buffer size of openraft's receiver.
const WINDOW_REQUESTS: usize = 64;
/// Long enough for clients to send their next writes, and short relative to the heartbeat interval.
const COMMIT_DELAY: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use openraft::EntryPayload;

    use super::*;
    use wallaby_raft_log::{Entry, LogId, Vote};

    /// Far longer than any test.
    const LONG: Duration = Duration::from_secs(3600);

    /// Builds a request with the given commit index and at most one entry.
    fn request(committed: u64, entry: Option<u64>) -> AppendEntriesRequest<TypeConfig> {
        let term = 1;
        let node_id = 1;
        let leader_id = LeaderId { term, node_id };
        let id = |index| LogId::new(leader_id, index);
        let entry = entry.map(|index| Entry {
            log_id: id(index),
            payload: EntryPayload::Blank,
        });
        AppendEntriesRequest {
            vote: Vote {
                leader_id,
                committed: true,
            },
            prev_log_id: None,
            entries: entry.into_iter().collect(),
            leader_commit: Some(id(committed)),
        }
    }

    /// Returns the commit index and entry count of the next request, which must not be delayed.
    async fn next_request<S>(source: &mut Source<S>) -> Option<(u64, usize)>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        let next = tokio::time::timeout(LONG / 2, source.next()).await;
        let next = next.expect("request was delayed")?;
        Some((next.leader_commit.unwrap().index, next.entries.len()))
    }

    #[tokio::test]
    async fn commit_index_is_sent_with_next_entries() {
        let requests = [(4, Some(5)), (5, None), (5, Some(6)), (6, None), (7, None)];
        let input = stream::iter(requests.map(|(committed, entry)| request(committed, entry)));
        let mut source = Source::new(input, &AwaitedIndex::default(), LONG);
        assert_eq!(next_request(&mut source).await, Some((4, 1)));
        assert_eq!(next_request(&mut source).await, Some((5, 1)));
        assert_eq!(
            next_request(&mut source).await,
            Some((7, 0)),
            "the last request is sent although it is empty"
        );
        assert_eq!(next_request(&mut source).await, None);
    }

    #[tokio::test]
    async fn awaited_commit_is_not_delayed() {
        let awaited = AwaitedIndex::default();
        let input = stream::iter([request(5, None)]).chain(stream::pending());
        let mut source = Source::new(input, &awaited, LONG);
        awaited.record(5);
        assert_eq!(next_request(&mut source).await, Some((5, 0)));
        let input = stream::iter([request(6, None)]).chain(stream::pending());
        source.input = input.fuse();
        let (next_request, ()) =
            tokio::join!(next_request(&mut source), async { awaited.record(6) });
        assert_eq!(next_request, Some((6, 0)));
    }

    #[tokio::test]
    async fn empty_request_is_sent_after_delay() {
        let input = stream::iter([request(5, None)]).chain(stream::pending());
        let mut source = Source::new(input, &AwaitedIndex::default(), Duration::from_millis(1));
        assert_eq!(next_request(&mut source).await, Some((5, 0)));
    }
}
