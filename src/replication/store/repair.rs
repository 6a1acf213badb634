//! Repairs corrupt pages by fetching a valid copy of each.
//!
//! All nodes have identical pages at the same applied index, and each node knows the expected hash
//! of every page. A copy is therefore requested by hash, and may come from this node's main file,
//! WAL or log, or from a peer at any index. If no copy exists, either the peers have since changed
//! the page and the log will deliver the new version, or they are behind. In both cases the node
//! retries.

mod page_history;
pub mod scrub_files;
pub mod task;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::apply::applied_state::AppliedStateTracker;
use crate::apply::members::MembershipView;
use crate::repair::page_history::{Images, logged_images};
use crate::snapshot::{REPAIR_POLL_INTERVAL, REPAIR_WAIT_TIMEOUT};
use wallaby_pages::{
    CorruptPage, PageCheck, PageHashes, PageLocation, RepairState, ScrubProgress, StartLock,
};
use wallaby_raft_log::log::Log;
use wallaby_runtime::config::DatabaseConfig;
use wallaby_runtime::peers::call::{Blob, CallError, call};
use wallaby_runtime::request;
use wallaby_runtime::requests::RequestError;
use wallaby_runtime::status::RepairStatus;
use wallaby_runtime::tasks::blocking::blocking;
use wallaby_transport::Endpoint;
use wallaby_wal::{PageHash, PageNumber, PageSize};

/// Fetches and serves copies of corrupt pages. Usable before the database is open.
pub struct Repairs {
    pub(crate) endpoint: Endpoint,
    pub(crate) raft_id: u64,
    view: MembershipView,
    pub(crate) applied_state: Arc<AppliedStateTracker>,
    pub(crate) log: Log,
    runtime: tokio::runtime::Handle,
    /// Set once the database is open.
    page_check: OnceLock<Arc<PageCheck>>,
    /// Notified when a corrupt page is found, and when the database has been opened.
    pub(crate) corruption_found: Arc<Notify>,
    scrub: Mutex<ScrubState>,
    member_list_wanted: Notify,
}

/// The progress of the background scrub, which periodically verifies every page.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubState {
    /// How far the current pass has come.
    pub at: ScrubProgress,
    /// When a pass last left the replica intact.
    pub completed: Option<SystemTime>,
}

/// Requests the peer's applied index.
#[derive(Debug, Deserialize, Serialize)]
pub struct AppliedIndexRequest;
request!(AppliedIndex, Data, AppliedIndexRequest => u64);

/// Requests the numbers of those (page number, hash) pairs that the peer does not have.
#[derive(Debug, Deserialize, Serialize)]
pub struct MissingPagesRequest(Vec<(u32, u128)>);
request!(MissingPages, Data, MissingPagesRequest => Vec<u32>);

/// Requests the number and image of each page that matches one of these pairs, up to a size limit.
#[derive(Debug, Deserialize, Serialize)]
pub struct PagesRequest(Vec<(u32, u128)>);
request!(Pages, Data, PagesRequest => Vec<(u32, Blob)>);

impl Repairs {
    pub(crate) fn new(
        endpoint: Endpoint,
        raft_id: u64,
        view: MembershipView,
        applied_state: Arc<AppliedStateTracker>,
        log: Log,
    ) -> Arc<Self> {
        Arc::new(Self {
            endpoint,
            raft_id,
            view,
            applied_state,
            log,
            runtime: tokio::runtime::Handle::current(),
            page_check: OnceLock::new(),
            corruption_found: Arc::default(),
            scrub: Mutex::default(),
            member_list_wanted: Notify::new(),
        })
    }

    /// Creates the page check for a database that is about to be opened, and marks the pages in
    /// `corrupted` as corrupt.
    pub(crate) fn page_check_of(
        &self,
        path: &Path,
        hashes: &PageHashes,
        corrupted: &[PageNumber],
    ) -> Arc<PageCheck> {
        let corruption_found = Arc::clone(&self.corruption_found);
        let notice = Box::new(move || corruption_found.notify_one());
        let page_check = Arc::new(PageCheck::new(path.to_owned(), hashes, notice));
        for page in corrupted {
            if let Some(expected) = hashes.get(*page) {
                let location = PageLocation::Main(*page);
                page_check.report_corrupt(CorruptPage { location, expected });
            }
        }
        page_check
    }

    /// Stores the page check of the opened database and wakes the repair task.
    pub(crate) fn set_page_check(&self, page_check: Arc<PageCheck>) {
        if self.page_check.set(page_check).is_err() {
            unreachable!("the database is opened once");
        }
        self.corruption_found.notify_one();
    }

    /// Verifies the pages and lists the corrupt ones. `None` until the database is open.
    pub fn page_check(&self) -> Option<&Arc<PageCheck>> {
        self.page_check.get()
    }

    /// The progress of the scrub.
    pub fn scrub_state(&self) -> ScrubState {
        *self.scrub.lock()
    }

    /// Publishes the progress of the scrub.
    pub fn set_scrub_progress(&self, at: ScrubProgress) {
        self.scrub.lock().at = at;
    }

    /// Publishes when a scrub last left the replica intact.
    pub fn set_scrubbed_at(&self, time: SystemTime) {
        self.scrub.lock().completed = Some(time);
    }

    /// Has the task that writes the file `members` write it again.
    pub fn request_member_list(&self) {
        self.member_list_wanted.notify_one();
    }

    /// Waits for [`Self::request_member_list`].
    pub async fn member_list_requested(&self) {
        self.member_list_wanted.notified().await;
    }

    /// The repair and scrub status for `/status`.
    pub fn status(&self, options: &DatabaseConfig) -> RepairStatus {
        let scrub = self.scrub_state();
        let mut status = RepairStatus {
            scrubbed_pages: scrub.at.next.saturating_sub(1),
            scrub_pages: scrub.at.pages,
            scrub_rate: options.scrub_rate,
            scrub_completed_at: scrub.completed,
            ..RepairStatus::default()
        };
        if let Some(page_check) = self.page_check.get() {
            let corrupted = page_check.corrupt_pages();
            let named = corrupted.iter().take(LISTED_PAGES_MAX);
            status.corrupt_pages = named
                .map(|corruption| page_check.describe(corruption.location))
                .collect();
            status.found = page_check.detected_count();
            status.repaired = page_check.repaired_count();
        }
        status
    }

    /// The Raft IDs and addresses of the other members, with the leader first.
    fn peers(&self) -> Vec<(u64, String)> {
        let state = self.applied_state.state();
        let leader = self.view.get().leader;
        let mut peers: Vec<_> = state
            .membership
            .membership()
            .nodes()
            .filter(|(id, _)| **id != self.raft_id)
            .map(|(id, member)| (*id, member.raft_addr.clone()))
            .collect();
        peers.sort_by_key(|(id, _)| Some(*id) != leader);
        peers
    }

    /// Whether this node is the only member.
    pub fn is_alone(&self) -> bool {
        self.peers().is_empty()
    }

    /// The error message for a client whose statement needs a corrupt page.
    pub(crate) fn explain(&self, corruption: CorruptPage) -> String {
        let what = self.page_check.get().map_or_else(
            || format!("page {}", corruption.location.page()),
            |page_check| page_check.describe(corruption.location),
        );
        let advice = self.advice();
        format!("{what} is corrupt on this node and is not served; {advice}")
    }

    pub(crate) fn advice(&self) -> &'static str {
        if self.is_alone() {
            SINGLE_NODE_ADVICE
        } else {
            "a valid copy is being fetched from the other nodes: retry the request, or send it \
             to another node"
        }
    }

    /// Finds valid images for up to `PAGES_PER_REQUEST_MAX` corrupt pages. Tries the local
    /// database, then the peers, then the local log.
    pub(crate) async fn images(
        &self,
        corrupted: &[CorruptPage],
        size: PageSize,
    ) -> Vec<(CorruptPage, Vec<u8>)> {
        let mut found = Vec::new();
        let mut missing = corrupted.to_vec();
        let collect_matches =
            |images: &Images, missing: &mut Vec<CorruptPage>, found: &mut Vec<_>| {
                missing.retain(|corruption| {
                    let image = images.get(&(corruption.location.page(), corruption.expected.0));
                    found.extend(image.map(|image| (*corruption, image.clone())));
                    image.is_none()
                });
            };
        if let Some(page_check) = self.page_check.get().cloned() {
            let wanted = missing.clone();
            let own = blocking(move || own_images(&page_check, &wanted)).await;
            collect_matches(&own, &mut missing, &mut found);
        }
        for (id, addr) in self.peers() {
            if missing.is_empty() {
                return found;
            }
            match self.request_pages((id, &addr), &missing, size).await {
                Ok(images) => {
                    let before = found.len();
                    collect_matches(&images, &mut missing, &mut found);
                    let pages = found.len() - before;
                    tracing::info!(peer = addr, pages, "fetched valid copies of corrupt pages");
                }
                Err(error) => tracing::debug!(peer = addr, %error, "page repair request failed"),
            }
        }
        if !missing.is_empty() {
            let log = self.log.clone();
            let wanted = missing.clone();
            let logged = blocking(move || logged_images(&log, &wanted)).await;
            collect_matches(&logged, &mut missing, &mut found);
        }
        found
    }

    async fn request_pages(
        &self,
        (id, addr): (u64, &str),
        missing: &[CorruptPage],
        size: PageSize,
    ) -> Result<Images, CallError> {
        let wanted = missing
            .iter()
            .map(|corruption| (corruption.location.page().number(), corruption.expected.0));
        let peer = self.endpoint.peer(addr, Some(id));
        let request = PagesRequest(wanted.collect());
        let mut images = Images::new();
        for (number, Blob(image)) in call(&peer, &request, REPAIR_REQUEST_TIMEOUT).await? {
            if let Some(page) = PageNumber::new(number).filter(|_| image.len() == size.len()) {
                images.insert((page, PageHash::of(page, &image).0), image);
            }
        }
        Ok(images)
    }

    /// Serves a peer's request. Blocks.
    pub fn missing_pages(&self, MissingPagesRequest(pages): MissingPagesRequest) -> Vec<u32> {
        let page = |(number, hash): &(u32, u128)| {
            let page = PageNumber::new(*number)?;
            Some((page, PageHash(*hash)))
        };
        let pages: Vec<_> = pages.iter().filter_map(page).collect();
        let lacking = self
            .page_check
            .get()
            .map_or_else(Vec::new, |page_check| page_check.missing(&pages));
        lacking.iter().map(|page| page.number()).collect()
    }

    /// Serves a peer's request. Blocks.
    pub fn matching_pages(&self, PagesRequest(pages): PagesRequest) -> Vec<(u32, Blob)> {
        let mut reply = Vec::new();
        let Some(page_check) = self.page_check.get() else {
            return reply;
        };
        for (number, hash) in pages.iter().take(PAGES_PER_REQUEST_MAX) {
            let Some(page) = PageNumber::new(*number) else {
                continue;
            };
            if (reply.len() + 1) * page_check.page_size().len() > REPLY_BYTES_MAX {
                break;
            }
            if let Some(image) = page_check.find(page, PageHash(*hash)) {
                reply.push((*number, Blob(image)));
            }
        }
        reply
    }

    /// Decides whether this node has diverged, after it failed to apply the entry at `index`.
    ///
    /// Returns `true` if a node other than the entry's `origin` has applied it, which makes two
    /// nodes against one. Otherwise the origin may be the node that diverged.
    pub(crate) async fn has_diverged(&self, index: u64, origin: u64) -> bool {
        let started = Instant::now();
        while started.elapsed() < REPAIR_REQUEST_TIMEOUT {
            for (id, addr) in self.peers().into_iter().filter(|(id, _)| *id != origin) {
                let peer = self.endpoint.peer(&addr, Some(id));
                let applied = call(&peer, &AppliedIndexRequest, REPAIR_REQUEST_TIMEOUT).await;
                if applied.is_ok_and(|applied| applied >= index) {
                    self.log_differences(id, &addr).await;
                    return true;
                }
            }
            tokio::time::sleep(BACKOFF_MIN).await;
        }
        false
    }

    /// Logs the pages that differ between this node and a peer.
    async fn log_differences(&self, id: u64, addr: &str) {
        let Some(page_check) = self.page_check.get() else {
            return;
        };
        let mut differing = Vec::new();
        for pages in page_check.current().chunks(HASHES_PER_REQUEST_MAX) {
            let pages = pages.iter().map(|(page, hash)| (page.number(), hash.0));
            let peer = self.endpoint.peer(addr, Some(id));
            let request = MissingPagesRequest(pages.collect());
            let Ok(numbers) = call(&peer, &request, REPAIR_REQUEST_TIMEOUT).await else {
                return;
            };
            differing.extend(numbers);
        }
        let count = differing.len();
        let named = differing.len().min(LISTED_PAGES_MAX);
        tracing::error!(
            peer = addr,
            count,
            pages = ?&differing[..named],
            "pages differ from a peer (the list may include pages changed since)"
        );
    }

    /// Repairs pages without the repair task, which does not run while the log is replayed, and
    /// without a time limit for the disk. Returns `false` if no node supplies one of them. Blocks,
    /// and must not be called from async code.
    pub(crate) fn repair_now(
        &self,
        corrupted: &[CorruptPage],
    ) -> Result<bool, wallaby_pages::Error> {
        let Some(page_check) = self.page_check.get() else {
            return Ok(false);
        };
        let size = page_check.page_size();
        for wanted in corrupted.chunks(PAGES_PER_REQUEST_MAX.min(REPLY_BYTES_MAX / size.len())) {
            for (corruption, image) in self.runtime.block_on(self.images(wanted, size)) {
                page_check.repair(corruption, &image)?;
            }
            if !wanted.iter().all(|page| page_check.recheck(page.location)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Repairs the corrupt pages that prevent the database from opening. Returns whether all were
    /// repaired. Blocks, and must not be called from async code.
    pub(crate) fn repair_before_open(
        &self,
        lock: &StartLock,
        hashes: &PageHashes,
        corrupted: &[CorruptPage],
    ) -> Result<bool, wallaby_runtime::error::Error> {
        let images = self
            .runtime
            .block_on(self.images(corrupted, hashes.page_size()));
        for (corruption, image) in &images {
            lock.repair_page(hashes.page_size(), corruption.location.page(), image)?;
            let page = corruption.location.page().number();
            tracing::info!(page, "repaired a page before opening the database");
        }
        Ok(images.len() == corrupted.len())
    }
}

/// Looks for valid copies in this node's WAL and main file.
fn own_images(page_check: &PageCheck, wanted: &[CorruptPage]) -> Images {
    let mut images = Images::new();
    for CorruptPage { location, expected } in wanted {
        if let Some(image) = page_check.find(location.page(), *expected) {
            images.insert((location.page(), expected.0), image);
        }
    }
    images
}

impl Repairs {
    /// Waits briefly for a page to be repaired, and fails with `Corrupt` if it is not.
    pub async fn wait_repaired(
        &self,
        corruption: CorruptPage,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let deadline = deadline.min(Instant::now() + REPAIR_WAIT_TIMEOUT);
        while let Some(page_check) = self.page_check() {
            match page_check.repair_state(corruption.location) {
                RepairState::Healthy => return Ok(()),
                RepairState::InProgress if Instant::now() < deadline => {
                    tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
                }
                _ => break,
            }
        }
        Err(RequestError::Corrupt(self.explain(corruption)))
    }
}

/// The blocking version of [`Repairs::wait_repaired`], for the writer thread. Returns whether the
/// page was repaired.
pub(crate) fn wait_for_repair(repairs: &Repairs, corruption: CorruptPage) -> bool {
    let started = Instant::now();
    let Some(page_check) = repairs.page_check() else {
        return false;
    };
    loop {
        match page_check.repair_state(corruption.location) {
            RepairState::Healthy => return true,
            RepairState::InProgress if started.elapsed() < REPAIR_WAIT_TIMEOUT => {
                std::thread::sleep(REPAIR_POLL_INTERVAL);
            }
            _ => return false,
        }
    }
}

/// Operator advice for a corrupt page in a single-node cluster.
const SINGLE_NODE_ADVICE: &str =
    "no other node has a copy: restore the database from a backup (POST it to /db/load)";

/// Maximum number of pages listed in `/status` or in a log message.
const LISTED_PAGES_MAX: usize = 100;
pub(crate) const PAGES_PER_REQUEST_MAX: usize = 1024;
const HASHES_PER_REQUEST_MAX: usize = 64 << 10;
/// Well below the maximum size of a transport frame.
const REPLY_BYTES_MAX: usize = 4 << 20;
pub(crate) const REPAIR_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(100);
