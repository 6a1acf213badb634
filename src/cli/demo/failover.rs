//! Kills the leader while the demo writes over HTTP and through the mount, and verifies the rows.

use std::thread;
use std::time::{Duration, Instant};

use rusqlite::{Connection, OpenFlags};

use super::mount::Mount;
use super::nodes::{Cluster, WAIT_TIMEOUT};
use super::screen::Screen;
use super::{DATABASES, DemoError, NODES, requests};

/// Kills the leader of the default database, and writes at once. Returns the killed node's name.
pub(super) fn run(
    cluster: &mut Cluster,
    mount: Option<&Mount>,
    screen: &Screen,
) -> Result<String, DemoError> {
    let connection = mount.map(open).transpose()?;
    let leader = cluster.wait_for_leader(NODES)?;
    let killed = Instant::now();
    cluster.kill(&leader)?;
    screen.line(&format!("killed {leader}"));
    let report = |writer: &str, first: Instant| {
        let delay = first.duration_since(killed).as_millis();
        screen.line(&format!(
            "{writer}: the next write was acknowledged {delay} ms later"
        ));
    };
    thread::scope(|scope| {
        let writer = connection.map(|connection| scope.spawn(move || write_to_file(&connection)));
        report("HTTP", write_over_http(cluster)?);
        if let Some(writer) = writer {
            report("mount", writer.join().expect("the writer does not panic")?);
        }
        Ok::<(), DemoError>(())
    })?;
    let successor = cluster.wait_for_leader(NODES - 1)?;
    screen.line(&format!("{successor} is the new leader"));
    Ok(leader)
}

/// Checks that every acknowledged row can be read over HTTP.
pub(super) fn verify_rows(
    address: &str,
    has_mount: bool,
    screen: &Screen,
) -> Result<(), DemoError> {
    let over_http = DATABASES.map(|database| (database, OVER_HTTP));
    let mounted = has_mount.then_some((DATABASES[0], THROUGH_MOUNT));
    for (database, note) in mounted.into_iter().chain(over_http) {
        let url = requests::url(address, database);
        let sql = format!("SELECT id FROM event WHERE note = '{note}'");
        let found = requests::query(&url, &sql)
            .map_err(DemoError::request(&url))?
            .len();
        let report = format!("{database}: found {found} of {EVENTS} rows {note}");
        if found != EVENTS {
            return Err(DemoError::LostRows(report));
        }
        screen.line(&report);
    }
    Ok(())
}

/// Writes to each database through the surviving nodes. Returns when the first row committed.
fn write_over_http(cluster: &mut Cluster) -> Result<Instant, DemoError> {
    let survivors = cluster.addresses();
    let mut turns = survivors.iter().cycle();
    let mut first = None;
    for id in 0..EVENTS {
        for database in DATABASES {
            cluster.wait("a surviving node to acknowledge a write", || {
                let url = requests::url(turns.next().expect("two nodes survive"), database);
                requests::execute(&url, &[insert(id, OVER_HTTP)], Duration::from_secs(2))
            })?;
            first.get_or_insert_with(Instant::now);
        }
    }
    Ok(first.expect("EVENTS is not zero"))
}

/// Opens the mounted file with plain SQLite, as any program would.
fn open(mount: &Mount) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags(mount.file(), OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.busy_timeout(WAIT_TIMEOUT)?;
    Ok(connection)
}

/// Writes through the mount. Returns when the first row committed.
fn write_to_file(connection: &Connection) -> rusqlite::Result<Instant> {
    let mut first = None;
    for id in EVENTS..2 * EVENTS {
        let write = || connection.execute(&insert(id, THROUGH_MOUNT), []);
        // A new leader rejects the open transaction if an HTTP write has overtaken it.
        write().or_else(|_| write())?;
        first.get_or_insert_with(Instant::now);
    }
    Ok(first.expect("EVENTS is not zero"))
}

/// The primary key makes it harmless to repeat a write whose outcome is unknown.
fn insert(id: usize, note: &str) -> String {
    format!("INSERT INTO event(id, note) VALUES({id}, '{note}') ON CONFLICT DO NOTHING")
}

/// The defaults are nondeterministic on purpose: each statement runs only once, so the nodes still
/// stay identical.
pub(super) const EVENT_TABLE: &str = "CREATE TABLE event(id INTEGER PRIMARY KEY, note TEXT, \
    at TEXT DEFAULT CURRENT_TIMESTAMP, dice INTEGER DEFAULT (random()))";

/// The number of rows that each writer inserts while one node is down.
const EVENTS: usize = 50;

const OVER_HTTP: &str = "written over HTTP";
const THROUGH_MOUNT: &str = "written through the mount";
