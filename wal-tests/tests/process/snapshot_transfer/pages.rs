//! The amount of page data that a snapshot transfer sends.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use wal_tests::client::Client;
use wal_tests::tap::{FrameAction, Tap};

use crate::snapshot_transfer::fixture::{Fixture, PAGE_BYTES, Spooled, spooled};
use crate::snapshot_transfer::transit::is_pages;

/// The size of a frame of pages, rounded up.
const FRAME_BYTES: u64 = 513 << 10;

/// Background writes and reads on the leader.
struct Traffic {
    stop: Arc<AtomicBool>,
    slowest_ms: Arc<AtomicU64>,
    thread: std::thread::JoinHandle<u64>,
}

impl Traffic {
    fn start(fixture: &mut Fixture) -> Self {
        let leader = fixture.cluster.wait_leader();
        let address = fixture.cluster.address(leader).to_owned();
        let stop = Arc::new(AtomicBool::new(false));
        let slowest_ms = Arc::new(AtomicU64::new(0));
        let (stopped, slowest) = (Arc::clone(&stop), Arc::clone(&slowest_ms));
        let thread = std::thread::spawn(move || {
            let client = Client::new(Duration::from_secs(60));
            let mut written = 0;
            while !stopped.load(Ordering::Relaxed) {
                let begun = Instant::now();
                let sql = "INSERT INTO traffic(payload) VALUES(randomblob(50))";
                let _ = client.execute_sql(&address, sql).expect_success();
                let took = u64::try_from(begun.elapsed().as_millis()).unwrap();
                slowest.fetch_max(took, Ordering::Relaxed);
                written += 1;
                let sql = "SELECT count(*) FROM traffic";
                let rows = client.query(&address, "linearizable", sql).unwrap();
                assert_eq!(rows[0][0].as_u64(), Some(written));
            }
            written
        });
        Self {
            stop,
            slowest_ms,
            thread,
        }
    }
}

fn mebibytes() -> u64 {
    std::env::var("WAL_DATABASE_MIB").map_or(6, |text| text.parse().unwrap())
}

/// Returns the size in bytes of the spool of an interrupted transfer.
fn received(dir: &Path) -> u64 {
    match spooled(dir) {
        Spooled::Incoming(bytes) => bytes,
        _ => 0,
    }
}

#[test]
fn lagging_node_receives_only_changed_pages_under_load() {
    let mut fixture = Fixture::build(mebibytes(), &[]);
    let (lagging, before) = fixture.kill_follower();
    fixture.execute("UPDATE filler SET payload = randomblob(3900) WHERE id % 100 = 0");
    fixture.purge();
    let sent_before = fixture.sent("bytes_sent");
    let traffic = Traffic::start(&mut fixture);
    let begun = Instant::now();
    fixture.cluster.start_node(lagging);
    fixture
        .cluster
        .wait("the pages to be installed", |cluster| {
            let client = Client::new(Duration::from_secs(2));
            let vars = client.json(cluster.address(lagging), "/debug/vars?key=store")?;
            let installed = vars["store"]["num_restores"].as_u64();
            (installed > Some(0))
                .then_some(())
                .ok_or_else(|| "not yet".to_owned())
        });
    let took = begun.elapsed();
    traffic.stop.store(true, Ordering::Relaxed);
    let written = traffic.thread.join().unwrap();
    assert!(written > 0);
    let changed = fixture.changed_since(&before) * PAGE_BYTES;
    let sent = fixture.sent("bytes_sent") - sent_before;
    let leader = fixture.cluster.wait_leader();
    let status = fixture.status(leader);
    println!(
        "{} MiB: {changed} bytes changed, {sent} sent, installed {took:?} after the start; {written} \
         writes meanwhile, the slowest {} ms; on the leader: {} and {}",
        mebibytes(),
        traffic.slowest_ms.load(Ordering::Relaxed),
        status["snapshots"],
        status["checkpoint"],
    );
    assert!(sent > 0 && sent * 10 <= changed * 12, "{sent} of {changed}");
    assert!(fixture.snapshots(lagging, "bytes_received") * 10 <= changed * 12);
    assert!(fixture.sent("pages_skipped") * 10 > fixture.rows * 9);
    for text in ["sending snapshot to peer", "all snapshot pages sent"] {
        fixture.cluster.wait_log(leader, text);
    }
    fixture
        .cluster
        .wait_log(lagging, "finished receiving and installing a snapshot");
    fixture.cluster.assert_healthy_logs();
}

#[test]
fn interrupted_transfer_does_not_resend_pages() {
    let mut fixture = Fixture::build(mebibytes(), &[]);
    let (lagging, before) = fixture.kill_follower();
    let every = if mebibytes() < 64 { 1 } else { 3 };
    fixture.execute(&format!(
        "UPDATE filler SET payload = randomblob(3900) WHERE id % {every} = 0"
    ));
    fixture.purge();
    let dir = fixture.cluster.data_dir(lagging).to_owned();
    let tap = fixture.tap(lagging);
    let third = fixture.rows / every * PAGE_BYTES / 3;
    for part in 1..=2 {
        let is_held = let_pages_pass(&tap, third);
        fixture.cluster.start_node(lagging);
        fixture.cluster.wait("a third to arrive", |_| {
            let received = received(&dir);
            let has_arrived = is_held.load(Ordering::Acquire) && received * 2 > third * part;
            has_arrived
                .then_some(())
                .ok_or_else(|| format!("{received} bytes"))
        });
        fixture.cluster.kill(lagging);
        println!("killed with {} bytes of thirds of {third}", received(&dir));
        // Change the database between attempts.
        fixture.execute("UPDATE filler SET payload = randomblob(3900) WHERE id % 100 = 1");
    }
    let (kept, sent_before) = (received(&dir), fixture.sent("bytes_sent"));
    tap.set(|_| FrameAction::Pass);
    fixture.cluster.start_node(lagging);
    let changed = fixture.changed_since(&before) * PAGE_BYTES;
    let rest = fixture.snapshots(lagging, "bytes_received");
    println!(
        "{} MiB, interrupted twice: {changed} bytes changed, {kept} kept, {rest} received later",
        mebibytes()
    );
    assert!((kept + rest) * 10 <= changed * 12);
    // Each attempt has had at most as much in flight as the tap let pass, and one more frame.
    let allowed = 2 * (2 * third + FRAME_BYTES);
    assert!(sent_before <= allowed, "{sent_before} of {changed}");
    assert!(fixture.sent("transfers_resumed") >= 2);
    fixture.assert_caught_up();
}

/// Passes `bytes` bytes of pages and holds the rest. The returned flag is set once a frame is held.
pub(crate) fn let_pages_pass(tap: &Tap, bytes: u64) -> Arc<AtomicBool> {
    let is_held = Arc::new(AtomicBool::new(false));
    let (signal, mut passed) = (Arc::clone(&is_held), 0);
    tap.set(move |frame| {
        if !is_pages(frame) {
            return FrameAction::Pass;
        }
        passed += frame.bytes.len() as u64;
        if passed <= bytes {
            return FrameAction::Pass;
        }
        signal.store(true, Ordering::Release);
        FrameAction::Hold
    });
    is_held
}

#[test]
fn transfer_resumes_at_newer_index_after_freeze_ends() {
    // With this limit, any large transaction releases the frozen state that is being sent.
    let mut fixture = Fixture::build(6, &["-snapshot-wal-max", "2097152"]);
    let (lagging, _) = fixture.kill_follower();
    fixture.change_all();
    fixture.purge();
    let tap = fixture.tap(lagging);
    let is_held = let_pages_pass(&tap, 1 << 20);
    let leader = fixture.cluster.wait_leader();
    fixture.cluster.start_node(lagging);
    fixture.cluster.wait("some pages to arrive", |_| {
        let is_held = is_held.load(Ordering::Acquire);
        is_held.then_some(()).ok_or_else(|| "none".to_owned())
    });
    fixture.change_all();
    tap.set(|_| FrameAction::Pass);
    fixture
        .cluster
        .wait_log(leader, "resuming snapshot transfer at a newer index");
    fixture.assert_caught_up();
    assert_eq!(fixture.installed(lagging), 1);
}

#[test]
fn shrunk_and_regrown_database_converges() {
    let mut fixture = Fixture::build(2, &[]);
    for sql in [
        "DELETE FROM filler WHERE id > 200; VACUUM",
        "DELETE FROM filler; VACUUM",
        "INSERT INTO filler WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE \
         i < 800) SELECT NULL, 0, randomblob(3000) FROM n",
    ] {
        let (lagging, _) = fixture.kill_follower();
        for sql in sql.split("; ") {
            fixture.execute(sql);
        }
        fixture.purge();
        fixture.cluster.start_node(lagging);
        fixture.assert_caught_up();
    }
}
