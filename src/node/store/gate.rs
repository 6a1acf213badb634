//! Where a commit waits for the quorum: called inside SQLite's xSync, on the owner thread.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use super::flight::{Discard, Fate, Flights, Signal};
use super::frontier::Frontier;
use super::hash_chain::HashChain;
use super::image::{Freezes, FrozenImage};
use super::need::Need;
use super::proposer::{Proposer, Ticket};
use super::receipts;
use super::stages::{Stage, Stages};
use super::traced::FlightTimes;
use mutants::{self, Bug};
use pages::{self, Captured, CommitVerdict, Gate, Image};
use wal::{
    ClusterId, DatabaseHash, DeltaHeader, DeltaWriter, Encoding, Fence, PageSize, Part, Position,
};

/// Why a transaction that needs so much room must not be proposed, if it must not. May block.
pub(crate) type Refuses = Box<dyn Fn(Need) -> Option<String> + Send + Sync>;

/// What became of the flights of one group.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Landed {
    /// Position of the last flight that was committed.
    pub(crate) committed: Option<Position>,
    /// Why a flight was discarded. A group stops at the first.
    pub(crate) discarded: Option<Discard>,
}

/// Who proposes, and since when.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) cluster: ClusterId,
    pub(crate) node: u64,
    /// Random for each start of the process: tells our own entries from those of an earlier life.
    pub(crate) epoch: u64,
}

/// Shared by the owner's loop and the gate that SQLite calls; both run on the owner thread.
pub(crate) struct Desk {
    pub(crate) origin: Origin,
    pub(crate) flights: Arc<Flights>,
    pub(crate) frontier: Arc<Frontier>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) stages: Arc<Stages>,
    /// What the log says of the database.
    pub(crate) hash_chain: Arc<HashChain>,
    refuses: Refuses,
    pub(crate) entry_bytes_max: usize,
    /// The images that were handed out.
    pub(crate) freezes: Arc<Freezes>,
    state: Mutex<DeskState>,
}

#[derive(Default)]
struct DeskState {
    sequence: u64,
    ticket: Option<Ticket>,
    /// When the group began; `None`: nobody wants to know.
    begun: Option<Instant>,
    /// The fate of the flight that SQLite is finishing.
    landing: Option<Landing>,
    landed: Landed,
    /// What the next delta says of its group.
    note: Vec<u8>,
    holds: Vec<oneshot::Sender<Option<FrozenImage>>>,
}

/// A flight that is decided, and its times if it is traced.
type Landing = (Fate, Option<FlightTimes>);

impl Desk {
    pub(crate) fn new(
        origin: Origin,
        frontier: Arc<Frontier>,
        proposer: Arc<Proposer>,
        stages: Arc<Stages>,
        hash_chain: Arc<HashChain>,
        refuses: Refuses,
        entry_bytes_max: usize,
    ) -> Arc<Self> {
        let state = Mutex::new(DeskState::default());
        Arc::new(Self {
            origin,
            flights: Arc::clone(&proposer.flights),
            frontier,
            proposer,
            stages,
            hash_chain,
            refuses,
            entry_bytes_max,
            freezes: Arc::default(),
            state,
        })
    }

    /// Commits from now on are proposed with this ticket; without one they are refused.
    pub(crate) fn open(&self, ticket: Ticket) {
        let mut state = self.state.lock();
        state.ticket = Some(ticket);
        state.begun = self.stages.traced.as_ref().map(|_| Instant::now());
        state.landed = Landed::default();
        state.note.clear();
    }

    /// Has the next commit carry a note.
    pub(crate) fn annotate(&self, note: Vec<u8>) {
        self.state.lock().note = note;
    }

    /// Whether there was no commit that could carry the note.
    pub(crate) fn has_note(&self) -> bool {
        !self.state.lock().note.is_empty()
    }

    /// Ends the group: SQLite is back in autocommit.
    pub(crate) fn close(&self) -> Landed {
        self.settle();
        let mut state = self.state.lock();
        state.ticket = None;
        std::mem::take(&mut state.landed)
    }

    /// When the group began whose note is set, if it is traced.
    fn traced_since(&self) -> Option<Instant> {
        self.stages.traced.as_ref()?;
        let state = self.state.lock();
        state.begun.filter(|_| receipts::is_traced(&state.note))
    }

    /// SQLite has finished the commit that was decided last: it has published its pages, or rolled
    /// back. The frontier moves only now, so nobody reads at an index that is not visible yet.
    fn settle(&self) {
        let Some((fate, times)) = self.state.lock().landing.take() else {
            return;
        };
        match fate {
            Fate::Release(position) => {
                self.stages.count(Stage::Applied);
                self.frontier.advance(|state| {
                    state.fence = Fence::at(Some(position), Some(position));
                });
                self.state.lock().landed.committed = Some(position);
                if let (Some(traced), Some(times)) = (&self.stages.traced, times) {
                    traced.landed(position, times);
                }
            }
            Fate::Discard(why) => self.state.lock().landed.discarded = Some(why),
        }
        self.flights.settle();
    }
}

/// The gate of the owner's database.
pub(crate) struct QuorumGate(pub(crate) Arc<Desk>);

impl Gate for QuorumGate {
    fn refusal(&mut self, pages: usize, page_size: PageSize) -> Option<String> {
        self.0.settle();
        let need = Need::of(pages as u64, page_size);
        (self.0.refuses)(need)
    }

    fn commit(&mut self, transaction: &Captured<'_>) -> CommitVerdict {
        let desk = &self.0;
        desk.settle();
        desk.stages.count(Stage::Executed);
        let (sequence, ticket) = {
            let mut state = desk.state.lock();
            state.sequence += 1;
            (state.sequence, state.ticket.clone())
        };
        let Some(ticket) = ticket else {
            let why = Discard::NotCommitted("no group is open".to_owned());
            desk.state.lock().landed.discarded = Some(why);
            return CommitVerdict::Discard;
        };
        let traced = desk.traced_since().map(|begun| (begun, Instant::now()));
        let signals = desk.flights.register(sequence, ticket.leader.term);
        let fate = desk.propose(transaction, sequence, ticket, &signals);
        let times = traced.map(|(begun, executed)| FlightTimes {
            begun,
            executed,
            decided: Instant::now(),
        });
        let verdict = match fate {
            Fate::Release(_) => CommitVerdict::Release,
            Fate::Discard(_) if mutants::is(Bug::RefusedPublished) => CommitVerdict::Release,
            Fate::Discard(_) => CommitVerdict::Discard,
        };
        desk.state.lock().landing = Some((fate, times));
        verdict
    }
}

impl Desk {
    /// Sends the transaction to Raft, in parts if it is large, and blocks until its fate is known.
    fn propose(
        &self,
        transaction: &Captured<'_>,
        sequence: u64,
        ticket: Ticket,
        signals: &Receiver<Signal>,
    ) -> Fate {
        let base = self.frontier.state().fence.last_data;
        if let Err(why) = self.hash_chain.check_own(base, transaction.hash_before()) {
            return Fate::Discard(Discard::NotCommitted(why));
        }
        // Whoever asked for an image before the flight was registered could not nudge it.
        self.serve_holds(|| transaction.image());
        let note = std::mem::take(&mut self.state.lock().note);
        let split = Split::new(transaction, self.entry_bytes_max, note);
        let header = self.header(transaction, sequence, base);
        if split.of == 1 {
            match transaction.patches(header, &split.note) {
                Ok(part) => {
                    self.stages.count(Stage::Appended);
                    self.proposer.propose_whole(sequence, ticket, part);
                }
                Err(error) => self.refuse_unread(sequence, &error),
            }
        } else if let Some(fate) = self.propose_parts(transaction, &split, &header, ticket, signals)
        {
            return fate;
        }
        let proposed = Instant::now();
        loop {
            match signals
                .recv()
                .expect("the flight stays registered until it is settled")
            {
                Signal::Decided(fate) => {
                    let waited = proposed.elapsed().as_secs_f64();
                    self.stages.commit_seconds.observe(waited);
                    return fate;
                }
                Signal::Hold => self.serve_holds(|| transaction.image()),
            }
        }
    }

    /// Proposes part by part, as the proposer has room; the fate if it is known before the end.
    fn propose_parts(
        &self,
        transaction: &Captured<'_>,
        split: &Split,
        whole: &DeltaHeader,
        ticket: Ticket,
        signals: &Receiver<Signal>,
    ) -> Option<Fate> {
        let sequence = whole.sequence;
        let parts = self.proposer.begin(sequence, ticket);
        for number in 1..=split.of {
            let header = split.header(whole, number);
            let part = match encode_part(transaction, split, header) {
                Ok(part) => part,
                Err(error) => {
                    self.refuse_unread(sequence, &error);
                    break;
                }
            };
            self.stages.count(Stage::Appended);
            match self.hand_over(part, &parts, transaction, signals) {
                Handed::Over => {}
                // The proposer gave up; it has decided the flight.
                Handed::Nowhere => break,
                Handed::TooLate(fate) => return Some(fate),
            }
        }
        None
    }

    fn refuse_unread(&self, sequence: u64, error: &io::Error) {
        let why = format!("reading the captured pages failed: {error}");
        drop(self.flights.discard(sequence, Discard::NotCommitted(why)));
    }

    /// Gives a part to the proposer as soon as it has room, and listens meanwhile: room may come
    /// only after an image was sent, or never, because the flight is decided.
    fn hand_over(
        &self,
        mut part: Bytes,
        parts: &mpsc::Sender<Bytes>,
        transaction: &Captured<'_>,
        signals: &Receiver<Signal>,
    ) -> Handed {
        loop {
            part = match parts.try_send(part) {
                Ok(()) => return Handed::Over,
                Err(TrySendError::Closed(_)) => return Handed::Nowhere,
                Err(TrySendError::Full(part)) => part,
            };
            match signals.recv_timeout(ROOM_POLL) {
                Ok(Signal::Decided(fate)) => return Handed::TooLate(fate),
                Ok(Signal::Hold) => self.serve_holds(|| transaction.image()),
                Err(_) => {}
            }
        }
    }

    /// Queues a request for a frozen image; the caller wakes the owner thread.
    pub(crate) fn request_hold(&self, done: oneshot::Sender<Option<FrozenImage>>) {
        self.state.lock().holds.push(done);
    }

    /// Answers all who asked for an image with the database as published now.
    pub(crate) fn serve_holds(&self, image: impl Fn() -> Result<Image, pages::Error>) {
        let holds = std::mem::take(&mut self.state.lock().holds);
        for done in holds {
            // Whoever asked may have given up.
            let _ = done.send(match self.freezes.hold(&image, self.frontier.state()) {
                Ok(held) => Some(held),
                Err(error) => {
                    tracing::error!(%error, "the database cannot be frozen");
                    None
                }
            });
        }
    }

    /// Answers all who asked for an image that there is no database yet.
    pub(crate) fn refuse_holds(&self) {
        for done in std::mem::take(&mut self.state.lock().holds) {
            let _ = done.send(None);
        }
    }

    /// Of the whole transaction.
    fn header(
        &self,
        transaction: &Captured<'_>,
        sequence: u64,
        base: Option<Position>,
    ) -> DeltaHeader {
        DeltaHeader {
            cluster: self.origin.cluster,
            origin: self.origin.node,
            epoch: self.origin.epoch,
            sequence,
            base,
            page_size: transaction.page_size(),
            page_count: transaction.page_count(),
            hash_before: transaction.hash_before(),
            hash_after: transaction.hash_after(),
            part: Part::WHOLE,
            time: self.frontier.clock.now(),
        }
    }
}

/// A part of a large transaction: whole pages, because not all of their versions before could be
/// kept in memory where it is applied.
fn encode_part(
    transaction: &Captured<'_>,
    split: &Split,
    header: DeltaHeader,
) -> io::Result<Bytes> {
    let mut writer = DeltaWriter::new(header, Encoding::Zstd);
    if header.part.is_last() {
        writer.annotate(&split.note);
    }
    let mut image = vec![0; transaction.page_size().len()];
    let pages = transaction.page_numbers();
    let first = (header.part.number as usize - 1) * split.pages_per_part;
    let last = (first + split.pages_per_part).min(pages.len());
    for (index, page) in pages.iter().enumerate().take(last).skip(first) {
        transaction.read(index, &mut image)?;
        writer.push(*page, &image);
    }
    Ok(writer.finish())
}

/// What became of a part.
enum Handed {
    Nowhere,
    Over,
    TooLate(Fate),
}

/// How a transaction is divided into parts.
struct Split {
    pages_per_part: usize,
    of: u32,
    /// Which the last part carries.
    note: Vec<u8>,
}

impl Split {
    fn new(transaction: &Captured<'_>, entry_bytes_max: usize, note: Vec<u8>) -> Self {
        let pages = transaction.page_numbers().len();
        let one = DeltaWriter::bytes_max_for(transaction.page_size(), 1);
        let two = DeltaWriter::bytes_max_for(transaction.page_size(), 2);
        let pages_per_part = (entry_bytes_max.saturating_sub(one) / (two - one) + 1).max(1);
        let of = u32::try_from(pages.div_ceil(pages_per_part)).expect("page numbers are 32 bits");
        Self {
            pages_per_part,
            of,
            note,
        }
    }

    /// What one part says of itself.
    fn header(&self, whole: &DeltaHeader, number: u32) -> DeltaHeader {
        let part = Part {
            number,
            of: self.of,
        };
        let carried = |hash, carries| {
            if carries {
                hash
            } else {
                DatabaseHash::default()
            }
        };
        DeltaHeader {
            hash_before: carried(whole.hash_before, part.is_first()),
            hash_after: carried(whole.hash_after, part.is_last()),
            part,
            ..*whole
        }
    }
}

/// How long to wait for room before looking again; a part takes some milliseconds anyway.
const ROOM_POLL: Duration = Duration::from_millis(2);
