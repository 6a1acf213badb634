//! `wallaby demo`: starts three node processes, loads a sample database, kills the leader, and
//! verifies that all copies of the database are identical byte for byte.

mod chinook;
mod compare;
mod nodes;
mod requests;
mod screen;

use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use compare::Difference;
use nodes::Cluster;
use requests::RequestError;
use screen::Screen;

use crate::cli::flags::DemoFlags;

/// The reason the demo ended early.
#[derive(Debug, thiserror::Error)]
enum DemoError {
    /// The databases of two nodes differ.
    #[error("THE DATABASES OF {} AND {} DIFFER: {difference}", nodes[0], nodes[1])]
    Diverged {
        nodes: [String; 2],
        difference: Difference,
    },
    /// An operation on a file, a process or a port failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation.
        what: String,
        source: std::io::Error,
    },
    /// The user pressed Ctrl-C.
    #[error("interrupted")]
    Interrupted,
    /// A node exited although the demo did not stop it.
    #[error("{node} exited unexpectedly ({status})")]
    NodeExited { node: String, status: ExitStatus },
    /// A request that should have succeeded failed.
    #[error("request to {address} failed: {source}")]
    Request {
        address: String,
        source: Box<RequestError>,
    },
    /// The cluster did not reach the expected state in time.
    #[error("timed out after {seconds} s waiting for {what}; last error: {last}")]
    TimedOut {
        /// The expected state.
        what: String,
        seconds: u64,
        /// The error of the last attempt.
        last: Box<RequestError>,
    },
}

impl DemoError {
    /// Returns a function for `map_err` that attaches the node's address to a failed request.
    fn request(address: &str) -> impl FnOnce(RequestError) -> Self {
        let address = address.to_owned();
        move |source| Self::Request {
            address,
            source: Box::new(source),
        }
    }
}

/// Runs the demo, stops its nodes, and reports the outcome.
pub(crate) fn run(flags: &DemoFlags) -> ExitCode {
    let mut screen = Screen::new(STEPS);
    let (dir, temporary) = match directory(flags.dir.as_deref()) {
        Ok(found) => found,
        Err(error) => {
            screen.fail(&format!("FAILED: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let mut cluster = None;
    let result = run_steps(flags, &dir, &mut screen, &mut cluster);
    let tails = cluster.as_ref().map(Cluster::log_tails).unwrap_or_default();
    if let Some(cluster) = cluster {
        cluster.stop();
    }
    match result {
        Ok(()) | Err(DemoError::Interrupted) => {
            if temporary && let Err(error) = std::fs::remove_dir_all(&dir) {
                screen.line(&format!("cannot remove {}: {error}", dir.display()));
            }
            if result.is_ok() {
                ExitCode::SUCCESS
            } else {
                ExitCode::from(130)
            }
        }
        Err(error) => {
            screen.fail(&format!("FAILED while {}: {error}", screen.current()));
            for (name, tail) in tails {
                screen.line(&format!("--- last lines of {name}'s log ---\n{tail}"));
            }
            screen.line(&format!(
                "The data and logs were kept in {}.",
                dir.display()
            ));
            ExitCode::FAILURE
        }
    }
}

/// Runs the steps. The cluster is stored in `slot` as soon as it exists, so that the caller can
/// show its logs if a step fails.
fn run_steps(
    flags: &DemoFlags,
    dir: &Path,
    screen: &mut Screen,
    slot: &mut Option<Cluster>,
) -> Result<(), DemoError> {
    screen.step("starting three nodes");
    let cluster = slot.insert(Cluster::prepare(dir, flags.port_base)?);
    cluster.start_all()?;
    let leader = cluster.wait_for_leader(NODES)?;
    for node in cluster.nodes() {
        let role = if node.name == leader {
            "leader"
        } else {
            "follower"
        };
        let log = node.log_file.display();
        screen.line(&format!(
            "{}: http://{} ({role}), log in {log}",
            node.name, node.http_addr
        ));
    }

    screen.step("loading the Chinook database through a follower");
    let follower = cluster.address_other_than(&leader);
    load(&follower, screen)?;

    screen.step("running example queries");
    run_queries(&follower, screen)?;

    screen.step("killing the leader (SIGKILL) and continuing to write");
    execute(&follower, &[EVENT_TABLE.to_owned()])?;
    let killed = Instant::now();
    cluster.kill(&leader)?;
    screen.line(&format!("killed {leader}"));
    let first = write_during_failover(cluster, killed)?;
    screen.line(&format!(
        "the next write was acknowledged {} ms later",
        first.as_millis()
    ));
    let successor = cluster.wait_for_leader(NODES - 1)?;
    screen.line(&format!(
        "{successor} is the new leader; {EVENTS} more writes were acknowledged"
    ));

    screen.step("restarting the killed node");
    cluster.start(&leader)?;
    cluster.wait_for_ready(&leader)?;
    screen.line(&format!("{leader} has caught up"));

    screen.step("comparing the databases byte for byte");
    for line in compare::verify_identical(cluster)? {
        screen.line(&line);
    }

    screen.step("done");
    let successor = cluster.address_of(&successor);
    screen.line(&format!(
        "Try it yourself, on any of the three nodes:\n{}",
        curl_lines(&successor)
    ));
    if flags.once {
        return Ok(());
    }
    screen.line("The cluster is still running. Press Ctrl-C to stop it.");
    loop {
        match cluster.pause(Duration::from_millis(100)) {
            Err(DemoError::Interrupted) => return Ok(()),
            other => other?,
        }
    }
}

/// Runs statements in one transaction.
fn execute(address: &str, statements: &[String]) -> Result<(), DemoError> {
    requests::execute(address, statements, Duration::from_secs(30))
        .map_err(DemoError::request(address))
}

/// Loads Chinook in transactions of about `BATCH_BYTES` each.
fn load(address: &str, screen: &Screen) -> Result<(), DemoError> {
    let batches = chinook::batches(&chinook::script(), BATCH_BYTES);
    let bar = screen.bar(batches.len());
    let started = Instant::now();
    for batch in &batches {
        execute(address, batch)?;
        bar.advance();
    }
    bar.finish();
    let milliseconds = started.elapsed().as_millis();
    let statements: usize = batches.iter().map(Vec::len).sum();
    let transactions = batches.len();
    screen.line(&format!(
        "{statements} statements in {transactions} transactions, {milliseconds} ms"
    ));
    Ok(())
}

/// Runs the example queries, and prints their results.
fn run_queries(address: &str, screen: &Screen) -> Result<(), DemoError> {
    for (caption, sql) in QUERIES {
        screen.line(caption);
        for row in requests::query(address, sql).map_err(DemoError::request(address))? {
            screen.line(&format!("    {}", row.join("  ")));
        }
    }
    Ok(())
}

/// Writes `EVENTS` rows through the surviving nodes, and returns the time from `killed` to the
/// first acknowledgement. A write whose outcome is unknown is sent again, which the primary key
/// makes harmless.
fn write_during_failover(cluster: &mut Cluster, killed: Instant) -> Result<Duration, DemoError> {
    let survivors: Vec<String> = cluster
        .nodes()
        .iter()
        .filter(|node| node.running())
        .map(|n| n.http_addr.clone())
        .collect();
    let mut first = None;
    for id in 0..EVENTS {
        let statement = [format!(
            "INSERT INTO event(id, note) VALUES({id}, 'after the crash') ON CONFLICT DO NOTHING"
        )];
        let mut turns = survivors.iter().cycle();
        cluster.wait("a surviving node to acknowledge a write", || {
            let address = turns.next().expect("two nodes survive");
            requests::execute(address, &statement, Duration::from_secs(2))
        })?;
        first.get_or_insert_with(|| killed.elapsed());
    }
    Ok(first.unwrap_or_default())
}

/// Creates the directory for the nodes. Also returns whether it is temporary.
fn directory(wanted: Option<&Path>) -> Result<(PathBuf, bool), DemoError> {
    use std::os::unix::fs::DirBuilderExt;
    let (dir, temporary) = match wanted {
        Some(dir) => (dir.to_owned(), false),
        None => (
            std::env::temp_dir().join(format!("wallaby-demo-{}", std::process::id())),
            true,
        ),
    };
    let failed = |source| DemoError::Io {
        what: format!("creating {}", dir.display()),
        source,
    };
    std::fs::DirBuilder::new()
        .recursive(!temporary)
        .mode(0o700)
        .create(&dir)
        .map_err(failed)?;
    let dir = dir.canonicalize().map_err(failed)?;
    Ok((dir, temporary))
}

/// Example commands to paste into another terminal.
fn curl_lines(address: &str) -> String {
    [
        format!("    http://{address}/console/ in a browser"),
        format!("    curl -sG 'http://{address}/db/query?pretty' \\"),
        "        --data-urlencode 'q=SELECT Name FROM Artist LIMIT 3'".to_owned(),
        format!("    curl -s 'http://{address}/db/execute?pretty' \\"),
        "        -H 'Content-Type: application/json' \\".to_owned(),
        "        -d '[[\"INSERT INTO event(note) VALUES(?)\", \"hello\"]]'".to_owned(),
    ]
    .join("\n")
}

/// The smallest cluster that survives the loss of one node.
const NODES: usize = 3;

/// The number of steps announced on the screen.
const STEPS: usize = 7;

/// The number of rows written while one node is down.
const EVENTS: usize = 50;

/// Bytes of SQL per transaction while loading; small enough to show progress.
const BATCH_BYTES: usize = 10_000;

/// The defaults are nondeterministic on purpose: only the leader executes SQL, so the nodes still
/// stay identical.
const EVENT_TABLE: &str = "CREATE TABLE IF NOT EXISTS event(id INTEGER PRIMARY KEY, note TEXT, \
    at TEXT DEFAULT CURRENT_TIMESTAMP, dice INTEGER DEFAULT (random()))";

/// The example queries, each with its caption.
const QUERIES: [(&str, &str); 2] = [
    (
        "Which artists earned the most?",
        "SELECT Artist.Name, printf('%.2f', sum(InvoiceLine.UnitPrice * Quantity)) \
         FROM InvoiceLine JOIN Track USING (TrackId) JOIN Album USING (AlbumId) \
         JOIN Artist USING (ArtistId) GROUP BY ArtistId \
         ORDER BY 0 + sum(InvoiceLine.UnitPrice * Quantity) DESC LIMIT 3",
    ),
    (
        "How many tracks, invoices and customers are there?",
        "SELECT (SELECT count(*) FROM Track), (SELECT count(*) FROM Invoice), \
         (SELECT count(*) FROM Customer)",
    ),
];
