//! `-archive`: the leader sends the log to an object store every second, and the pages from time to
//! time. Writes never wait for it.
//!
//! A leader goes on where the archive ends, whoever has written that. If its log does not go back
//! so far, because the store was away for longer than there was room, the archive has a hole there,
//! and begins anew with a copy of all pages.

mod session;
mod staged;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use archive::{Kind, Store};

use super::background::{Background, Pauses};
use crate::node::{Node, NodeCounter, Refusal};
use session::Session;

/// Where the archive is, and what is in it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ArchiveOptions {
    /// Of the store, as a URL.
    pub address: String,
    /// How far one can go back at least.
    pub keep: Duration,
    /// How often pages that changed are sent: a restore reads no more of the log than that.
    pub changes_interval: Duration,
    /// How often all pages are sent.
    pub whole_interval: Duration,
    /// How often a restore is tried; `None`: never.
    pub proof_interval: Option<Duration>,
}

/// Why something was not archived; tried again soon.
#[derive(Debug, thiserror::Error)]
enum ArchiveError {
    #[error("the archive is that of another cluster; give this one a path of its own")]
    Foreign,
    #[error(
        "the archive has entries that this cluster does not: was a data directory put back from an \
         older copy? Give the archive a path of its own"
    )]
    Diverged,
    #[error(transparent)]
    Node(#[from] Refusal),
    #[error("pages of an earlier attempt are still on their way")]
    Sending,
    #[error("the database cannot be copied beside itself: {0}")]
    Staging(std::io::Error),
    #[error(transparent)]
    Store(#[from] archive::Error),
}

/// Archives what a node does while it leads, until this is dropped. To be called on a runtime.
#[must_use]
pub fn archive(node: &Node, store: Store, options: ArchiveOptions) -> Background {
    let route = Route {
        node: node.clone(),
        store: Arc::new(store),
        runtime: tokio::runtime::Handle::current(),
        is_sending: Arc::default(),
        is_outrun: Arc::default(),
    };
    let work = Work {
        route,
        options,
        session: None,
        seen: 0,
        looked: None,
        checked: Instant::now(),
    };
    Background::start("archive", move |pauses| work.run(pauses)).with_patience(LAST_WORD)
}

/// Where everything comes from, and where it goes.
#[derive(Clone)]
struct Route {
    node: Node,
    store: Arc<Store>,
    runtime: tokio::runtime::Handle,
    /// Whether pages are on their way, maybe of a session that has ended: while they are, an image
    /// is frozen, and a store that fails again and again must not gather them.
    is_sending: Arc<AtomicBool>,
    /// Whether the WAL has grown too fast for the pages that were sent last.
    is_outrun: Arc<AtomicBool>,
}

struct Work {
    route: Route,
    options: ArchiveOptions,
    /// Only while this node leads.
    session: Option<Session>,
    /// How far the archive was when this node last looked without leading.
    seen: u64,
    looked: Option<Instant>,
    /// When the archive was last there.
    checked: Instant,
}

impl Work {
    fn run(mut self, pauses: &Pauses) {
        let mut failures = 0_u32;
        while pauses.wait(INTERVAL * 2_u32.pow(failures.min(DOUBLINGS_MAX))) {
            let node = &self.route.node;
            let result = if node.leads() && node.check_restored().is_ok() {
                self.lead()
            } else {
                self.session = None;
                self.look()
            };
            match result {
                Ok(()) => {
                    if failures >= WORTH_A_WORD {
                        tracing::info!("the archive goes on");
                    }
                    failures = 0;
                    self.route.node.note_archive(|status| status.failure = None);
                }
                Err(error) => {
                    // What the store has got of it is found out anew; but without the copy that is
                    // on its way there may be nothing yet to go on from.
                    self.session = self.session.take().filter(Session::is_sending);
                    failures = failures.saturating_add(1);
                    let counters = self.route.node.counters();
                    counters.count(NodeCounter::ArchiveFailures);
                    if failures == WORTH_A_WORD {
                        tracing::warn!(%error, "nothing is archived; it is tried again and again");
                    }
                    let failure = Some(error.to_string());
                    self.route
                        .node
                        .note_archive(|status| status.failure = failure);
                }
            }
        }
        // What was committed in the last second may have no other leader who sends it.
        if self.route.node.leads() {
            let session = self.session.map(Ok);
            let session = session.or_else(|| Session::resume(&self.route).transpose());
            if let Some(Ok(mut session)) = session {
                drop(session.send_log(&self.route, u64::MAX));
            }
        }
    }

    fn lead(&mut self) -> Result<(), ArchiveError> {
        self.check()?;
        let session = match self.session.take() {
            Some(session) => session,
            None => match Session::resume(&self.route)? {
                Some(session) => session,
                None => Session::begin(&self.route, self.options.keep)?,
            },
        };
        let mut session = self.session.insert(session);
        if !session.send_log(&self.route, u64::MAX)? {
            let why = "the log does not go back to where it ends";
            let after = session.state.index;
            self.session = None;
            self.note_hole(after, why);
            let begun = Session::begin(&self.route, self.options.keep)?;
            session = self.session.insert(begun);
        }
        let goes_on = session.send_pages(&self.route, &self.options)?;
        let (index, has_copy) = (session.state.index, session.has_copy());
        self.route.node.note_archive(|status| {
            status.index = index;
            if has_copy {
                status.complete_at = Some(SystemTime::now());
            }
        });
        if !goes_on {
            self.session = None;
        }
        Ok(())
    }

    /// Begins anew if somebody has removed the archive: what is sent would lead nowhere.
    fn check(&mut self) -> Result<(), ArchiveError> {
        let interval = self.options.changes_interval.min(CHECK_INTERVAL);
        let is_sending = self.route.is_sending.load(Ordering::Acquire);
        let Some(session) = &self.session else {
            return Ok(());
        };
        if is_sending || self.checked.elapsed() < interval {
            return Ok(());
        }
        let index = session.state.index;
        if self.route.store.list(Kind::Whole, 0..u64::MAX)?.is_empty() {
            self.note_hole(index, "its copies have been removed");
            self.session = None;
        }
        self.checked = Instant::now();
        Ok(())
    }

    fn note_hole(&self, after: u64, why: &str) {
        self.route.node.counters().count(NodeCounter::ArchiveHoles);
        self.route
            .node
            .note_archive(|status| status.hole_after = Some(after));
        tracing::error!(
            after,
            why,
            "the archive has a hole, and begins anew; no moment in between can be restored"
        );
    }

    /// Without leading: the log is kept as far as the archive does not have it, because this node
    /// may be the next leader.
    fn look(&mut self) -> Result<(), ArchiveError> {
        if self
            .looked
            .is_some_and(|looked| looked.elapsed() < LOOK_INTERVAL)
        {
            return Ok(());
        }
        let batches = self.route.store.list(Kind::Batch, self.seen..u64::MAX)?;
        self.seen = batches.last().map_or(0, |batch| batch.first);
        self.looked = Some(Instant::now());
        let seen = self.seen;
        self.route.node.note_archive(|status| {
            status.index = seen;
            // The leader knows that.
            (status.complete_at, status.proof) = (None, None);
        });
        Ok(())
    }
}

/// How long after a commit its delta is sent: a second, less the time for its way.
const INTERVAL: Duration = Duration::from_millis(850);
/// Up to a minute between two attempts.
const DOUBLINGS_MAX: u32 = 6;
/// A store that does not answer once is nothing to be told.
const WORTH_A_WORD: u32 = 3;
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// What a node that stops waits for its last commits to arrive.
const LAST_WORD: Duration = Duration::from_secs(2);
