//! The sending half of an append stream: what Raft has for a peer, as far as the window allows.
//!
//! Raft tells its followers at once how far the log is committed, in a message of its own when
//! there are no entries to go with it. While clients write, the next entries follow within a
//! moment, and such messages would double the number of packets, wake-ups and answers of every
//! write. So they wait here for entries, a few milliseconds at most, and not at all once a follower
//! is known to need them: a linearizable read there waits for exactly this.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::append_frame;
use crate::api::counters::{Counters, NodeCounter};
use raft::{LeaderId, LogId, TypeConfig};
use transport::FrameWriter;

/// The highest log index that some follower waits to apply, as far as this leader knows.
#[derive(Clone, Default)]
pub(crate) struct Awaited(Arc<watch::Sender<u64>>);

impl Awaited {
    /// A follower was told that it needs this much.
    pub(crate) fn note(&self, index: u64) {
        self.0.send_if_modified(|awaited| {
            let is_more = index > *awaited;
            *awaited = index.max(*awaited);
            is_more
        });
    }
}

/// What a sent append holds of the window until it is acknowledged.
pub(crate) struct InFlight {
    pub(crate) bytes: usize,
    pub(crate) leader: LeaderId,
    /// The last entry that its receiver can acknowledge.
    pub(crate) last: Option<LogId>,
    pub(crate) sent: Instant,
    _permits: [OwnedSemaphorePermit; 2],
}

/// Where appends to one peer go.
pub(crate) struct AppendFeed {
    pub(crate) writer: FrameWriter,
    /// One for each append, in order.
    pub(crate) sent: mpsc::UnboundedSender<InFlight>,
    pub(crate) counters: Arc<Counters<NodeCounter>>,
    pub(crate) awaited: Awaited,
}

impl AppendFeed {
    /// Feeds the stream until either side ends it.
    pub(crate) async fn run<S>(mut self, input: S)
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        let requests = Arc::new(Semaphore::new(WINDOW_REQUESTS));
        let bytes = Arc::new(Semaphore::new(WINDOW_BYTES));
        let mut source = Source::new(input, &self.awaited, COMMIT_HELD);
        loop {
            // The window opens before the request is drawn, so that it carries the newest commit.
            let Ok(slot) = Arc::clone(&requests).acquire_owned().await else {
                return;
            };
            let Some(request) = source.next().await else {
                break;
            };
            let weight = append_frame::weight(&request).clamp(1, WINDOW_BYTES);
            let permits = u32::try_from(weight).expect("clamped to the window");
            let Ok(room) = Arc::clone(&bytes).acquire_many_owned(permits).await else {
                return;
            };
            let (head, payloads) = append_frame::encode(&request);
            let length = head.len() + payloads.iter().map(Bytes::len).sum::<usize>();
            self.counters
                .add(NodeCounter::AppendBytesSent, length as u64);
            let in_flight = InFlight {
                bytes: weight,
                leader: request.vote.leader_id,
                last: append_frame::last(&request),
                sent: Instant::now(),
                _permits: [slot, room],
            };
            if self.sent.send(in_flight).is_err()
                || self.writer.send(&head, &payloads).await.is_err()
            {
                return;
            }
        }
        // The other side may be gone already; then the reader sees it.
        self.writer.finish();
    }
}

/// Raft's requests, without those that the next one makes superfluous.
struct Source<S: Stream> {
    input: futures_util::stream::Fuse<S>,
    awaited: watch::Receiver<u64>,
    /// How long a request waits for the next one at most.
    held: Duration,
    /// The last commit index that was passed on.
    told: u64,
}

impl<S> Source<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    fn new(input: S, awaited: &Awaited, held: Duration) -> Self {
        Self {
            input: input.fuse(),
            awaited: awaited.0.subscribe(),
            held,
            told: 0,
        }
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        let mut request = self.input.next().await?;
        let latest = Instant::now() + self.held;
        while request.entries.is_empty() {
            let told = self.told;
            // Each of these may be given up without losing anything.
            tokio::select! {
                next = self.input.next() => match next {
                    // It carries a commit at least as new, and its acknowledgement covers both.
                    Some(next) => request = next,
                    None => break,
                },
                Ok(_) = self.awaited.wait_for(|awaited| *awaited > told) => break,
                () = tokio::time::sleep_until(latest.into()) => break,
            }
        }
        self.told = request.leader_commit.map_or(0, |id| id.index);
        Some(request)
    }
}

/// openraft's receiver buffers as many.
const WINDOW_REQUESTS: usize = 64;
/// Bandwidth times delay of 1 Gbit/s at 100 ms is 12.5 MB.
const WINDOW_BYTES: usize = 16 << 20;
/// As long as clients take to send their next writes, and little beside the time between
/// heartbeats.
const COMMIT_HELD: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use openraft::EntryPayload;

    use super::*;
    use raft::{Entry, LogId, Vote};

    /// Far longer than any test.
    const LONG: Duration = Duration::from_secs(3600);

    /// A request with this commit, and an entry or none.
    fn request(committed: u64, entry: Option<u64>) -> AppendEntriesRequest<TypeConfig> {
        let (term, node_id) = (1, 1);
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

    /// Commit and entries of the next request, which must be there at once.
    async fn drawn<S>(source: &mut Source<S>) -> Option<(u64, usize)>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        let next = tokio::time::timeout(LONG / 2, source.next()).await;
        let next = next.expect("nothing to wait for")?;
        Some((next.leader_commit.unwrap().index, next.entries.len()))
    }

    #[tokio::test]
    async fn what_is_committed_goes_with_the_next_entries() {
        let requests = [(4, Some(5)), (5, None), (5, Some(6)), (6, None), (7, None)];
        let input = stream::iter(requests.map(|(committed, entry)| request(committed, entry)));
        let mut source = Source::new(input, &Awaited::default(), LONG);
        assert_eq!(drawn(&mut source).await, Some((4, 1)));
        assert_eq!(drawn(&mut source).await, Some((5, 1)));
        assert_eq!(
            drawn(&mut source).await,
            Some((7, 0)),
            "the end has no entries"
        );
        assert_eq!(drawn(&mut source).await, None);
    }

    #[tokio::test]
    async fn what_a_follower_waits_for_is_not_held() {
        let awaited = Awaited::default();
        let input = stream::iter([request(5, None)]).chain(stream::pending());
        let mut source = Source::new(input, &awaited, LONG);
        awaited.note(5);
        assert_eq!(drawn(&mut source).await, Some((5, 0)));
        let input = stream::iter([request(6, None)]).chain(stream::pending());
        source.input = input.fuse();
        let (drawn, ()) = tokio::join!(drawn(&mut source), async { awaited.note(6) });
        assert_eq!(drawn, Some((6, 0)));
    }

    #[tokio::test]
    async fn without_entries_it_is_told_after_a_while() {
        let input = stream::iter([request(5, None)]).chain(stream::pending());
        let mut source = Source::new(input, &Awaited::default(), Duration::from_millis(1));
        assert_eq!(drawn(&mut source).await, Some((5, 0)));
    }
}
