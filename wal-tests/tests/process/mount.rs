//! Unmodified SQLite on real `wallaby mount` processes.

mod access;
mod adoption;
mod binding;
mod cache;
mod cluster_features;
mod commits;
mod copies;
mod databases;
mod files;
mod fixture;
mod namespaces;
mod random;
mod reads;
mod relay;

use fixture::{COUNTER, Fixture, INCREMENT, assert_rejected, shell, wait_for};
use relay::Direction;

#[test]
fn stale_commit_is_rejected() {
    let Some(mut fixture) = Fixture::start(1, &fixture::SHORT_IDLE_TIMEOUT) else {
        return;
    };
    let mount = fixture.mount();
    let mut program = shell(&mount);
    for (round, level) in (1..).zip(["OFF", "NORMAL", "FULL", "EXTRA"]) {
        let begin = format!("PRAGMA synchronous = {level}; BEGIN; UPDATE counter SET n = -1");
        assert_eq!(program.run(&begin), "");
        fixture.write(INCREMENT);
        assert_rejected(&mount, &mut program, "COMMIT", "");
        assert_ne!(program.run(COUNTER), "-1");
        assert_eq!(program.run(INCREMENT), "");
        fixture.assert_state(2 * round, &[&mount]);
    }
}

#[test]
fn resent_commit_applies_once() {
    let Some((mut fixture, relay)) = Fixture::behind_relay(&fixture::SHORT_IDLE_TIMEOUT) else {
        return;
    };
    let mount = relay.mount();
    let mut program = shell(&mount);
    // In the second round, the commit is no longer the newest when the mount resends it.
    for (committed, last) in [(1, 1), (2, 3)] {
        assert_eq!(program.run(&format!("BEGIN; {INCREMENT}")), "");
        relay.discard(Direction::FromNode);
        program.send("COMMIT");
        fixture.wait_counter(committed);
        if last > committed {
            fixture.write(INCREMENT);
        }
        relay.disconnect();
        assert_eq!(program.receive().unwrap(), "");
        wait_for(&mut program, COUNTER, &last.to_string());
        fixture.assert_state(last, &[&mount]);
    }
    assert!(!mount.log_text().contains("commit rejected"));
}
