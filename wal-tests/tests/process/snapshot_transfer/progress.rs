//! Progress and rate of a snapshot transfer, as reported in the logs of both nodes and in `/nodes`.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::snapshot_transfer::fixture::{Fixture, TIMEOUT};
use crate::snapshot_transfer::pages::let_pages_pass;

const LINE: &str = "snapshot transfer in progress";
/// Enough for one frame of pages but not for two.
const FRAME_BYTES: u64 = 800 << 10;

/// Returns the number after `name=` in a log line.
fn number(line: &str, name: &str) -> u64 {
    let name = format!("{name}=");
    let word = line.split(' ').find_map(|word| word.strip_prefix(&name));
    let number = word.and_then(|word| word.parse().ok());
    number.unwrap_or_else(|| panic!("{name} in {line:?}"))
}

/// Returns the latest progress line between 1 and 99 percent. An interrupted transfer restarts at
/// zero.
fn logged(fixture: &Fixture, node: usize) -> Option<String> {
    let log = fixture.cluster.log_text(node);
    let is_in_progress =
        |line: &&str| line.contains(LINE) && (1..100).contains(&number(line, "percent"));
    log.lines().rfind(is_in_progress).map(str::to_owned)
}

/// Returns the receiver's own `catch_up` object in `/nodes`.
fn shown(fixture: &Fixture, node: usize) -> Option<Value> {
    let address = fixture.cluster.address(node);
    let nodes = fixture
        .client
        .json(address, "/nodes?ver=2&timeout=1s")
        .ok()?;
    let catch_up = &nodes["nodes"][node]["wallaby"]["catch_up"];
    catch_up.is_object().then(|| catch_up.clone())
}

#[test]
fn slow_transfer_reports_progress_and_rate() {
    let mut fixture = Fixture::build(16, &[]);
    let (lagging, _) = fixture.kill_follower();
    fixture.change_all();
    fixture.purge();
    let leader = fixture.cluster.wait_leader();
    let tap = fixture.tap(lagging);
    drop(let_pages_pass(&tap, FRAME_BYTES));
    fixture.cluster.start_node(lagging);
    let begun = Instant::now();
    let mut percents = Vec::new();
    while [leader, lagging]
        .iter()
        .any(|&node| logged(&fixture, node).is_none())
    {
        assert!(begun.elapsed() < TIMEOUT, "no progress line; {percents:?}");
        std::thread::sleep(Duration::from_secs(1));
        drop(let_pages_pass(&tap, FRAME_BYTES));
        percents.extend(shown(&fixture, lagging).and_then(|shown| shown["percent"].as_u64()));
    }
    for node in [leader, lagging] {
        let line = logged(&fixture, node).unwrap();
        // The rate reflects one frame per second, not the unthrottled speed.
        let rate = number(&line, "bytes_per_second");
        assert!((1..4 * FRAME_BYTES).contains(&rate), "{line}");
        assert!(number(&line, "bytes") > 0, "{line}");
    }
    assert!(
        percents.iter().min() < percents.iter().max(),
        "{percents:?}"
    );
    tap.set(|_| wal_tests::tap::FrameAction::Pass);
    fixture.assert_caught_up();
    assert_eq!(shown(&fixture, lagging), None);
}
