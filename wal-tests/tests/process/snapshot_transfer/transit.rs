//! Corruption during a snapshot transfer: in frames, above the layer that QUIC protects, and in the
//! sender's database file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};

use serde_json::json;
use wal_tests::seed::{Random, seed};
use wal_tests::tap::{Direction, FrameAction, InterceptedFrame, SNAPSHOT};

use crate::snapshot_transfer::fixture::{Fixture, PAGE_BYTES, flip_bit};

/// Frame tags, the first byte of a frame; see `src/replication/consensus/peers/snapshot_frame.rs`.
const READY: u8 = 1;
const HASHES: u8 = 2;
/// The result of the installation.
pub(crate) const RESULT: u8 = 3;
const MANIFEST: u8 = 4;
const PAGES: u8 = 5;
const END: u8 = 6;

/// Whether `frame` carries pages.
pub(crate) fn is_pages(frame: &InterceptedFrame<'_>) -> bool {
    frame.kind == SNAPSHOT
        && frame.direction == Direction::In
        && frame.bytes.first() == Some(&PAGES)
}

/// A kind of frame and the byte range in which to flip a bit.
struct Target {
    what: &'static str,
    direction: Direction,
    tag: u8,
    from: usize,
    upto: usize,
}

impl Target {
    const fn new(
        what: &'static str,
        direction: Direction,
        tag: u8,
        from: usize,
        upto: usize,
    ) -> Self {
        Self {
            what,
            direction,
            tag,
            from,
            upto,
        }
    }

    /// Random pages are sent uncompressed: 128 per frame, after a 12-byte header and a table with 4
    /// bytes per page.
    fn all() -> Vec<Self> {
        const TABLE: usize = 12 + 128 * 4;
        vec![
            Self::new("version of the receiver", Direction::Out, READY, 1, 5),
            Self::new("manifest", Direction::In, MANIFEST, 1, usize::MAX),
            Self::new("first page of the hashes", Direction::Out, HASHES, 1, 5),
            Self::new("a hash", Direction::Out, HASHES, 5, 5 + 16 * 128),
            Self::new("header of pages", Direction::In, PAGES, 1, 12),
            Self::new("page numbers", Direction::In, PAGES, 12, TABLE),
            Self::new("page bytes", Direction::In, PAGES, TABLE, usize::MAX),
            Self::new("tag of pages", Direction::In, PAGES, 0, 1),
            Self::new("end", Direction::In, END, 0, 1),
        ]
    }

    fn corrupt(&self, random: &mut Random, frame: &mut InterceptedFrame<'_>) -> Option<String> {
        let is_match = frame.kind == SNAPSHOT
            && frame.direction == self.direction
            && frame.bytes.first() == Some(&self.tag)
            && frame.bytes.len() > self.from;
        if !is_match {
            return None;
        }
        let upto = self.upto.min(frame.bytes.len());
        let (byte, bit) = (self.from + random.below(upto - self.from), random.below(8));
        frame.bytes[byte] ^= 1 << bit;
        Some(format!("{}: bit {bit} of byte {byte}", self.what))
    }
}

/// Corrupts the targets in order, each in the first matching frame.
fn corrupt_all(
    mut random: Random,
    done: Sender<String>,
) -> impl FnMut(&mut InterceptedFrame<'_>) -> FrameAction {
    let mut targets = Target::all().into_iter().peekable();
    move |frame| {
        let hit = targets
            .peek()
            .and_then(|target| target.corrupt(&mut random, frame));
        if let Some(hit) = hit {
            targets.next();
            // The receiver of the channel is gone if the test has already failed.
            drop(done.send(hit));
        }
        FrameAction::Pass
    }
}

#[test]
fn bit_flip_in_transit_never_reaches_the_database() {
    let random = Random::new(seed());
    let mut fixture = Fixture::build(4, &[]);
    let (lagging, _) = fixture.kill_follower();
    fixture.change_all();
    fixture.purge();
    let tap = fixture.tap(lagging);
    let (done, hits) = mpsc::channel();
    tap.set(corrupt_all(random, done));
    fixture.cluster.start_node(lagging);
    fixture.assert_caught_up();
    let hits: Vec<String> = hits.try_iter().collect();
    println!("{hits:#?}");
    assert_eq!(hits.len(), Target::all().len());
    assert_eq!(fixture.installed(lagging), 1);
    // A corrupt hash does not abort the transfer; it only causes an extra page to be sent.
    let aborted: usize = (0..3)
        .map(|node| fixture.cluster.log_text(node))
        .map(|log| {
            log.matches("failed to receive or install a snapshot")
                .count()
        })
        .sum();
    assert!(aborted >= 4, "{aborted} transfers were aborted");
}

/// The sender misses the result frame and resends a snapshot that is already installed.
#[test]
fn duplicate_snapshot_leaves_no_spool() {
    let mut fixture = Fixture::build(1, &[]);
    let (lagging, _) = fixture.kill_follower();
    fixture.change_all();
    fixture.purge();
    let tap = fixture.tap(lagging);
    let mut is_lost = false;
    tap.set(move |frame| {
        let is_result = frame.kind == SNAPSHOT
            && frame.direction == Direction::Out
            && frame.bytes.first() == Some(&RESULT);
        if is_result && !is_lost {
            is_lost = true;
            // An invalid frame tag.
            frame.bytes[0] = 0;
        }
        FrameAction::Pass
    });
    fixture.cluster.start_node(lagging);
    fixture.cluster.wait("the second transfer", |cluster| {
        let text = cluster.log_text(lagging);
        let count = text
            .matches("finished receiving and installing a snapshot")
            .count();
        (count > 1).then_some(()).ok_or_else(|| count.to_string())
    });
    fixture.assert_caught_up();
}

#[test]
fn sender_repairs_corrupt_page_before_sending() {
    let mut random = Random::new(seed());
    let mut fixture = Fixture::build(6, &["-scrub-rate", "0"]);
    let (lagging, _) = fixture.kill_follower();
    fixture.change_all();
    fixture.purge();
    let sender = fixture.cluster.wait_leader();
    let address = fixture.cluster.address(sender).to_owned();
    // Checkpoint, so that every page is in the database file.
    let response = fixture.client.post(&address, "/snapshot", "", b"").unwrap();
    assert!(response.status < 300, "{}", response.body);
    let tap = fixture.tap(lagging);
    let is_held = Arc::new(AtomicBool::new(false));
    let signal = Arc::clone(&is_held);
    tap.set(move |frame| {
        if !is_pages(frame) {
            return FrameAction::Pass;
        }
        signal.store(true, Ordering::Release);
        FrameAction::Hold
    });
    fixture.cluster.start_node(lagging);
    fixture.cluster.wait("the first pages", |_| {
        let is_held = is_held.load(Ordering::Acquire);
        is_held.then_some(()).ok_or_else(|| "none".to_owned())
    });
    // The sender reads a few frames ahead, so corrupt a page well beyond them.
    let file = fixture.cluster.data_dir(sender).join("db.sqlite");
    let good = std::fs::read(&file).unwrap();
    let pages = good.len() as u64 / PAGE_BYTES;
    let page = pages * 3 / 4 + random.number_below(pages / 8);
    let offset = page * PAGE_BYTES + random.number_below(PAGE_BYTES);
    flip_bit(&file, offset, random.below(8));
    tap.set(|_| FrameAction::Pass);
    fixture.assert_caught_up();
    assert_eq!(fixture.installed(lagging), 1);
    fixture
        .cluster
        .wait_log(sender, "checksum mismatch on page");
    let repair = fixture.status(sender)["repair"].clone();
    assert_eq!(repair["found"], 1, "{repair}");
    assert_eq!(repair["repaired"], 1, "{repair}");
    assert_eq!(repair["corrupt_pages"], json!([]));
    let now = std::fs::read(&file).unwrap();
    let offset = usize::try_from(page * PAGE_BYTES).unwrap();
    let page = offset..offset + usize::try_from(PAGE_BYTES).unwrap();
    assert!(now[page.clone()] == good[page], "page not repaired");
}
