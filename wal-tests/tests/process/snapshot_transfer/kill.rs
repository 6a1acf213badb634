//! SIGKILL at each step of a snapshot transfer. The receiver restarts and converges, and an
//! external reader never sees a partly installed database.

use std::path::Path;

use rusqlite::{Connection, ErrorCode, OpenFlags};
use wal_tests::halt::{self, Halt};
use wal_tests::seed::{Random, seed};

use crate::snapshot_transfer::fixture::{Fixture, Spooled, spooled};

const MEBIBYTES: u64 = 3;
/// A frame holds 512 KiB of pages.
const FRAMES: usize = 6;

/// The expected spool in the data directory when the node halts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Expected {
    Incoming,
    Installing,
    Nothing,
    /// No spool, or an incoming spool.
    NotInstalling,
    /// Another thread saves the checkpoint record, and the spool is removed afterwards.
    Anything,
}

/// The halt points of a receiver that is killed at each in turn, up to a startup that finds a
/// complete spool and finishes the installation.
fn steps_to_a_restart(random: &mut Random) -> Vec<(Halt, Expected)> {
    use Expected::{Incoming, Installing, NotInstalling, Nothing};
    let frame = 1 + random.below(FRAMES / 2);
    // A startup writes only the pages that the one before has left.
    let pages = usize::try_from(MEBIBYTES << 20).unwrap() / 4096 / 2;
    let (page, other) = (1 + random.below(pages), 1 + random.below(pages));
    let at = Halt::at;
    vec![
        (at(1, "snapshot transfer requested by peer"), Nothing),
        (at(1, "all local page hashes sent"), NotInstalling),
        (at(frame, "snapshot pages written to the spool"), Incoming),
        (at(1, "all snapshot pages received"), Incoming),
        (at(1, "snapshot spool synced"), Incoming),
        (at(1, "snapshot verified"), Incoming),
        (
            at(1, "the received snapshot is ready to install"),
            Installing,
        ),
        (
            at(1, "resuming an interrupted snapshot installation"),
            Installing,
        ),
        (at(page, INSTALLING_PAGE), Installing),
        (at(other, INSTALLING_PAGE), Installing),
        (at(1, "covers the replayed entries"), Installing),
    ]
}

/// The halt points of an installation in a running node.
fn steps_of_an_installation(random: &mut Random) -> Vec<(Halt, Expected)> {
    let pages = usize::try_from(MEBIBYTES << 20).unwrap() / 4096;
    let at = Halt::at;
    vec![
        (
            at(1 + random.below(pages), INSTALLING_PAGE),
            Expected::Installing,
        ),
        (at(1, "covers the received snapshot"), Expected::Installing),
        (
            at(1, "finished receiving and installing a snapshot"),
            Expected::Anything,
        ),
    ]
}

const INSTALLING_PAGE: &str = "installing a received page";

/// The state of a node's database file as seen by an external SQLite reader.
#[derive(Debug, Eq, PartialEq)]
enum Observed {
    /// Every row has this value in its `age` column.
    Age(u64),
    /// A starting node has locked the file.
    Locked,
    /// A starting node was killed after it had begun to modify the file.
    NoDatabase,
}

fn inspect(dir: &Path) -> Observed {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
    let database = Connection::open_with_flags(dir.join("db.sqlite"), flags).unwrap();
    let all = "SELECT count(*), min(age), max(age), sum(length(payload)) FROM filler";
    let row = database.query_row(all, [], |row| {
        Ok((row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?))
    });
    let (rows, youngest, oldest, bytes): (i64, i64, i64, i64) = match row {
        Ok(row) => row,
        Err(error) => match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => return Observed::Locked,
            Some(ErrorCode::NotADatabase) => return Observed::NoDatabase,
            _ => panic!("{error}"),
        },
    };
    let all = i64::try_from(MEBIBYTES * (1 << 20) / 4096).unwrap();
    assert_eq!((rows, bytes), (all, all * 3900));
    assert_eq!(youngest, oldest, "the database mixes two states");
    let integrity = database.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0));
    assert_eq!(integrity.unwrap(), "ok");
    Observed::Age(youngest.unsigned_abs())
}

/// Starts the node and kills it at `halt`, inspecting its database before and after the kill.
fn kill_at(fixture: &mut Fixture, node: usize, halt: &Halt, expected: Expected, ages: [u64; 2]) {
    let dir = fixture.cluster.data_dir(node).to_owned();
    halt::start(&mut fixture.cluster, node, halt);
    let found = spooled(&dir);
    let halted = inspect(&dir);
    fixture.cluster.kill(node);
    let killed = inspect(&dir);
    println!("killed at {halt}: {found:?}, {halted:?}, {killed:?}");
    let is_expected = match expected {
        Expected::Incoming => matches!(found, Spooled::Incoming(_)),
        Expected::Installing => matches!(found, Spooled::Installing(_)),
        Expected::Nothing => found == Spooled::Nothing,
        Expected::Anything => true,
        Expected::NotInstalling => !matches!(found, Spooled::Installing(_)),
    };
    assert!(is_expected, "{found:?} is not {expected:?}");
    for seen in [&halted, &killed] {
        assert!(!matches!(seen, Observed::Age(age) if !ages.contains(age)));
    }
    // The file is never invalid while the node runs, and never locked after the node is killed.
    assert_ne!(halted, Observed::NoDatabase);
    assert_ne!(killed, Observed::Locked);
    let is_locked = halted == Observed::Locked;
    assert!(
        is_locked || killed == halted,
        "the kill changed the visible state"
    );
}

/// Kills a follower, changes every page and purges the log. Returns the follower and the ages of
/// the rows before and after the change.
fn fall_behind(fixture: &mut Fixture, age: &mut u64) -> (usize, [u64; 2]) {
    let (lagging, _) = fixture.kill_follower();
    let before = *age;
    fixture.change_all();
    *age += 1;
    fixture.purge();
    (lagging, [before, *age])
}

#[test]
fn receiver_killed_at_any_step_converges() {
    let mut random = Random::new(seed());
    let attempts = std::env::var("WAL_ATTEMPTS").map_or(1, |text| text.parse().unwrap());
    let mut fixture = Fixture::build_halting(MEBIBYTES);
    let mut age = 0;
    for _ in 0..attempts {
        let (lagging, ages) = fall_behind(&mut fixture, &mut age);
        for (halt, expected) in steps_to_a_restart(&mut random) {
            kill_at(&mut fixture, lagging, &halt, expected, ages);
        }
        fixture.cluster.start_node(lagging);
        fixture.assert_caught_up();
        for (halt, expected) in steps_of_an_installation(&mut random) {
            let (lagging, ages) = fall_behind(&mut fixture, &mut age);
            kill_at(&mut fixture, lagging, &halt, expected, ages);
            fixture.cluster.start_node(lagging);
            fixture.assert_caught_up();
        }
    }
}

#[test]
fn new_leader_takes_over_from_killed_sender() {
    let mut random = Random::new(seed());
    let mut fixture = Fixture::build_halting(MEBIBYTES);
    let (lagging, ages) = fall_behind(&mut fixture, &mut 0);
    let sender = fixture.cluster.wait_leader();
    let halt = Halt::at(1 + random.below(FRAMES / 2), "snapshot frame sent");
    halt::arm_running(&fixture.cluster, sender, &halt);
    fixture.cluster.start_node(lagging);
    halt::wait(&mut fixture.cluster, sender, &halt);
    fixture.cluster.kill(sender);
    let dir = fixture.cluster.data_dir(lagging).to_owned();
    assert!(!matches!(inspect(&dir), Observed::Age(age) if !ages.contains(&age)));
    let other = fixture.cluster.wait_leader_other_than(sender);
    assert_ne!(other, lagging, "the lagging node became leader");
    fixture.cluster.wait_all_ready();
    fixture.cluster.wait_converged();
    assert_eq!(inspect(&dir), Observed::Age(ages[1]));
    fixture.cluster.start_node(sender);
    fixture.assert_caught_up();
}
