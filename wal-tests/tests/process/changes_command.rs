//! `wallaby changes`, and the commands and the mirror program of its guide.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rusqlite::Connection;
use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::third_party::{NO_PROXIES, Setup, are_installed, command};
use wal_tests::{process, scratch};

use crate::runbook::{parse, printed};

const GUIDE: &str = include_str!("../../../src/manual/changes.md");
const TIMEOUT: Duration = Duration::from_secs(90);

/// A program that runs in the background, and is killed on drop.
struct Background {
    child: Child,
    /// The lines of stdout. The program blocks once the pipe is full of lines not yet received.
    lines: Receiver<String>,
    dir: scratch::Dir,
}

impl Background {
    fn start(mut command: Command) -> Self {
        let dir = scratch::on_disk();
        let stderr = File::create(dir.path().join("stderr")).unwrap();
        command.envs(NO_PROXIES).stdin(Stdio::null());
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::sync_channel(0);
        thread::spawn(move || {
            let mut lines = stdout.lines().map_while(Result::ok);
            lines.try_for_each(|line| sender.send(line))
        });
        Self { child, lines, dir }
    }

    fn changes(host: &str, flags: &[&str]) -> Self {
        let mut command = Command::new(process::binary());
        command.args(["changes", "-host", host]).args(flags);
        Self::start(command)
    }

    fn stderr(&self) -> String {
        fs::read_to_string(self.dir.path().join("stderr")).unwrap()
    }

    /// The next line, or `None` if the program has exited.
    fn line(&self) -> Option<String> {
        let line = self.lines.recv_timeout(TIMEOUT);
        assert_ne!(line, Err(RecvTimeoutError::Timeout), "{}", self.stderr());
        line.ok()
    }

    /// The next line, which must exist.
    fn expect_line(&self) -> String {
        self.line().unwrap_or_else(|| panic!("{}", self.stderr()))
    }

    /// Waits for the program to exit, and returns its status and its remaining lines.
    fn finish(&mut self) -> (Option<i32>, Vec<String>) {
        let lines = std::iter::from_fn(|| self.line()).collect();
        (self.child.wait().unwrap().code(), lines)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // Errors only mean that the program has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            println!("--- stderr of the program ---\n{}", self.stderr());
        }
    }
}

fn serving_address(cluster: &ProcessCluster) -> &str {
    let node = (0..cluster.size()).find(|&node| cluster.serving(node));
    cluster.address(node.unwrap())
}

/// Repeats a `wallaby` command until it succeeds, and returns its stdout.
fn run(cluster: &mut ProcessCluster, words: &[&str]) -> String {
    cluster.wait(&words.join(" "), |cluster| {
        let output = process::run(&[words, &["-host", serving_address(cluster)]].concat());
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(stdout).ok_or(stderr)
    })
}

/// Commits one transaction exactly once, even if the leader changes.
fn write(cluster: &mut ProcessCluster, statements: &[&str]) {
    static NEXT_KEY: AtomicU32 = AtomicU32::new(0);
    let key = format!("key-{}", NEXT_KEY.fetch_add(1, Ordering::Relaxed));
    let response = cluster.wait("a write", |cluster| {
        let url = format!("http://{}/db/execute?transaction", serving_address(cluster));
        let request = ureq::post(url).config().proxy(None).build();
        let response = request
            .header("Idempotency-Key", &key)
            .send_json(json!(statements));
        let body = response.and_then(|it| it.into_body().read_to_string());
        body.map_err(|error| error.to_string())
    });
    assert!(!response.contains("error"), "{statements:?}: {response}");
}

fn start_capturing(nodes: usize) -> ProcessCluster {
    let flags = ["-fk", "-raft-election-timeout", "2500ms"];
    let mut cluster = ProcessCluster::start(nodes, &Formation::Expect, &flags);
    run(&mut cluster, &["changes", "enable"]);
    cluster
}

/// Inserts rows with these IDs into `t`.
fn insert(cluster: &mut ProcessCluster, ids: &RangeInclusive<u64>) {
    let sql = format!(
        "WITH RECURSIVE n(id) AS (SELECT {} UNION ALL SELECT id + 1 FROM n WHERE id < {}) \
         INSERT INTO t(id) SELECT id FROM n",
        ids.start(),
        ids.end()
    );
    write(cluster, &[&sql]);
}

/// Fills `t` in one transaction, whose events exceed all socket buffers because each repeats a long
/// column name. A consumer that stops reading is then in the middle of that transaction.
fn insert_wide_rows(cluster: &mut ProcessCluster) -> RangeInclusive<u64> {
    let column = "c".repeat(20_000);
    let create = format!("CREATE TABLE t(id INTEGER PRIMARY KEY, {column})");
    write(cluster, &[&create]);
    let ids = 1..=1000;
    insert(cluster, &ids);
    ids
}

/// The ID of the row that a JSON line inserts.
fn inserted_id(line: &str) -> Option<u64> {
    serde_json::from_str::<Value>(line).unwrap()["after"]["id"].as_u64()
}

/// Asserts that the next inserts have exactly these IDs.
fn expect_inserts(program: &Background, ids: RangeInclusive<u64>) {
    for id in ids {
        // Bounded, because heartbeats continue when an event is missing.
        let found = (0..30).find_map(|_| inserted_id(&program.expect_line()));
        assert_eq!(found, Some(id));
    }
}

#[test]
fn guide_output_matches_the_manual() {
    if !are_installed(&["curl"]) {
        return;
    }
    let blocks = GUIDE.split("```console\n").skip(1);
    let blocks: Vec<_> = blocks.map(|it| it.split("```").next().unwrap()).collect();
    let steps = parse(&blocks.join("\n"));
    assert!(steps.len() > 8, "too few steps were parsed");
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let dir = scratch::on_disk();
    std::os::unix::fs::symlink(process::binary(), dir.path().join("wallaby")).unwrap();
    let mut names = vec![("localhost:4001".to_owned(), cluster.address(0).to_owned())];
    // Indexes, times and positions vary between runs.
    let normalize = |text: &str| {
        let words = text.trim_end().split_inclusive([' ', '\n', '"', '`']);
        let words = words.map(|word| match word.trim_start_matches(':') {
            number if number.starts_with(|it: char| it.is_ascii_digit()) => "<number>",
            _ => word,
        });
        words.collect::<String>()
    };
    for step in steps {
        let command = format!(
            "PATH=.:$PATH WALLABY_HOST=localhost:4001 {} 2>&1",
            step.command
        );
        let output = printed(&command, &names, dir.path());
        assert_eq!(normalize(&output), normalize(&step.expected), "{output}");
        // Later commands pass the real positions in place of the documented ones.
        let words = step
            .expected
            .split([' ', '\n', '`'])
            .zip(output.split([' ', '\n', '`']));
        let positions = words.filter(|(word, _)| word.len() == 20 && word[1..].starts_with('.'));
        names.extend(positions.map(|(name, real)| (name.to_owned(), real.to_owned())));
    }
}

#[test]
fn readable_output_is_escaped_and_filtered() {
    let mut cluster = start_capturing(1);
    let statements = [
        "CREATE TABLE other(a)",
        "CREATE TABLE t(a,\nb)",
        "INSERT INTO other VALUES(1)",
        "INSERT INTO t VALUES(char(27, 91, 72, 10, 155, 8238, 39, 228), x'00ff')",
        "UPDATE t SET a = 9007199254740993, b = CAST(x'ff' AS TEXT)",
        "UPDATE t SET b = 1.0",
        "DELETE FROM t",
        "INSERT INTO t VALUES(NULL, hex(zeroblob(41)))",
    ];
    write(&mut cluster, &statements);
    let output = run(&mut cluster, &["changes", "-tables", "t"]);
    let changes = output
        .lines()
        .map(|line| line.splitn(3, ' ').nth(2).unwrap());
    let text = "'\\u{1b}[H\\n\\u{9b}\\u{202e}''\u{e4}'";
    let large = "9007199254740993";
    assert_eq!(
        changes.collect::<Vec<_>>(),
        [
            "CREATE TABLE t(a,\\nb)",
            &format!("INSERT t rowid=1 a={text} b=X'00ff'"),
            &format!("UPDATE t rowid=1 a={text}->{large} b=X'00ff'->CAST(X'ff' AS TEXT)"),
            "UPDATE t rowid=1 b=CAST(X'ff' AS TEXT)->1.0",
            &format!("DELETE t rowid=1 a={large} b=1.0"),
            &format!("INSERT t rowid=1 a=NULL b='{}'...", "0".repeat(80)),
        ]
    );
    let output = process::run(&["changes", "-tables", "T,typo", "-host", cluster.address(0)]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains("no such table: \"typo\"") && !stderr.contains("\"T\""),
        "{stderr}"
    );
}

#[test]
fn repeated_lists_of_tables_are_combined() {
    let cluster = &mut start_capturing(1);
    let names = ["alpha", "beta", "gamma"];
    for name in names {
        write(cluster, &[&format!("CREATE TABLE {name}(v)")]);
    }
    let assert_selected = |text: &str| {
        let found = names.map(|name| text.contains(name));
        assert_eq!(found, [true, true, false], "{text}");
    };
    for path in ["/db/changes?from=start", "/db/backup?fmt=sql"] {
        let path = format!("{path}&tables=alpha&tables=beta");
        assert_selected(
            &cluster
                .client()
                .get(cluster.address(0), &path)
                .unwrap()
                .body,
        );
    }
    let [alpha, beta] = ["-tables=alpha", "-tables=beta"];
    assert_selected(&run(cluster, &["changes", alpha, beta]));
    assert_selected(&run(cluster, &["backup", alpha, beta, "-"]));

    let dir = scratch::on_disk();
    let backup = &format!("{}/backup.db", dir.path().display());
    run(cluster, &["backup", backup]);
    write(cluster, &["DROP TABLE gamma"]);
    for command in ["import", "restore"] {
        write(cluster, &["DROP TABLE alpha", "DROP TABLE beta"]);
        run(cluster, &[command, alpha, beta, backup]);
        assert_selected(&run(cluster, &["shell", ".tables"]));
    }
}

#[test]
fn follow_fails_when_capture_is_off_or_has_a_gap() {
    let mut cluster = start_capturing(1);
    let status = |cluster: &ProcessCluster| {
        let output = process::run(&["status", "-host", cluster.address(0)]);
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(status(&cluster).contains("\nChange data capture: on since index "));
    write(&mut cluster, &["CREATE TABLE t(id)"]);
    let output = run(&mut cluster, &["changes"]);
    let position = output.split(' ').nth(1).unwrap();
    let expect_failure = |cluster: &ProcessCluster, status: u16| {
        let path = format!("/db/changes?from={position}");
        let response = cluster.client().get(cluster.address(0), &path).unwrap();
        // A gap is reported in the last line if the response has already started.
        let body: Value = serde_json::from_str(response.body.lines().last().unwrap()).unwrap();
        assert!(
            response.status == status || body["status"] == status,
            "{body}"
        );
        let mut program = Background::changes(cluster.address(0), &["-follow", "-from", position]);
        assert_eq!(program.finish(), (Some(1), Vec::new()));
        assert!(program.stderr().contains(body["error"].as_str().unwrap()));
    };
    run(&mut cluster, &["changes", "disable"]);
    assert!(!status(&cluster).contains("Change data capture"));
    expect_failure(&cluster, 409);
    insert(&mut cluster, &(1..=1));
    run(&mut cluster, &["changes", "enable"]);
    expect_failure(&cluster, 410);
}

#[test]
fn truncated_feed_fails_and_closed_pipe_does_not() {
    let mut cluster = start_capturing(1);
    let ids = insert_wide_rows(&mut cluster);
    let mut program = Background::changes(cluster.address(0), &["-json", "-follow", "-from=start"]);
    expect_inserts(&program, 1..=1);
    // Dropping the receiver closes the pipe.
    program.lines = mpsc::channel().1;
    let status = cluster.wait("the command to exit", |_| {
        program.child.try_wait().unwrap().ok_or_else(String::new)
    });
    assert!(status.success() && !program.stderr().contains("pipe"));

    let mut program = Background::changes(cluster.address(0), &["-json"]);
    expect_inserts(&program, 1..=1);
    cluster.kill(0);
    let (status, lines) = program.finish();
    assert_eq!(status, Some(1));
    let stderr = program.stderr();
    let error: Value = serde_json::from_str(&stderr).unwrap();
    let (_, position) = error["error"]
        .as_str()
        .unwrap()
        .split_once("use --from ")
        .unwrap();
    cluster.start_node(0);
    cluster.wait_ready(0);
    let rest = run(&mut cluster, &["changes", "-json", "-from", position]);
    let lines = lines.iter().map(String::as_str).chain(rest.lines());
    let found: Vec<_> = lines.filter_map(inserted_id).collect();
    assert_eq!(found, ids.skip(1).collect::<Vec<_>>());
}

#[test]
fn follow_resumes_after_its_node_is_killed_or_silent() {
    let mut cluster = start_capturing(3);
    write(
        &mut cluster,
        &["CREATE TABLE old(id)", "INSERT INTO old VALUES(0)"],
    );
    // The command learns the addresses of the other members.
    let program = Background::changes(cluster.address(0), &["-json", "-follow"]);
    assert!(program.expect_line().contains("heartbeat"));
    let followed_node = |cluster: &ProcessCluster| {
        let stderr = program.stderr();
        let line = stderr.lines().rfind(|line| line.contains("Following"));
        let has_address = |node: &usize| line.unwrap().contains(cluster.address(*node));
        (0..3).find(has_address).unwrap()
    };
    let last = *insert_wide_rows(&mut cluster).end();
    expect_inserts(&program, 1..=1);
    let killed = followed_node(&cluster);
    cluster.kill(killed);
    insert(&mut cluster, &(last + 1..=last + 2));
    expect_inserts(&program, 2..=last + 2);

    cluster.start_node(killed);
    cluster.wait_ready(killed);
    cluster.pause(followed_node(&cluster));
    insert(&mut cluster, &(last + 3..=last + 4));
    expect_inserts(&program, last + 3..=last + 4);
}

/// The definitions of the ordinary tables and their indexes, and all rows with their rowids.
fn content(database: &Connection) -> rusqlite::Result<BTreeSet<String>> {
    let mut tables = database.prepare(
        "SELECT name, wr FROM pragma_table_list WHERE type = 'table' \
         AND name NOT LIKE 'sqlite%' AND name != '_mirror'",
    )?;
    let mut lines = BTreeSet::new();
    for table in tables.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))? {
        let (name, is_without_rowid): (String, bool) = table?;
        let rowid = if is_without_rowid { "" } else { "oid," };
        for sql in [
            format!("SELECT {rowid} * FROM \"{name}\""),
            format!("SELECT name FROM pragma_table_xinfo('{name}')"),
            format!("SELECT name FROM pragma_index_list('{name}')"),
        ] {
            let mut statement = database.prepare(&sql)?;
            let count = statement.column_count();
            let mut rows = statement.query([])?;
            while let Some(row) = rows.next()? {
                let values: Vec<_> = (0..count).map(|it| row.get_ref_unwrap(it)).collect();
                lines.insert(format!("{name}: {values:?}"));
            }
        }
    }
    Ok(lines)
}

/// The guide's mirror program.
struct Mirror {
    program: Background,
    file: PathBuf,
}

impl Mirror {
    fn start(cluster: &ProcessCluster, file: &Path) -> Self {
        let (_, source) = GUIDE.split_once("```python\n").unwrap();
        let mut python = command(&["python3", "-c", source.split("```").next().unwrap()]);
        let urls = cluster
            .addresses()
            .into_iter()
            .map(|it| format!("http://{it}"));
        python.arg(file).args(urls);
        Self {
            program: Background::start(python),
            file: file.to_owned(),
        }
    }

    /// Waits until the mirror equals the cluster.
    #[track_caller]
    fn wait_equal(&mut self, cluster: &mut ProcessCluster) {
        let snapshot = cluster.wait_converged().remove(0);
        let expected = content(&cluster.open(&snapshot)).unwrap();
        cluster.wait("the mirror to equal the cluster", |_| {
            assert_eq!(self.program.child.try_wait().unwrap(), None);
            let found = Connection::open(&self.file).and_then(|it| content(&it));
            let found = found.map_err(|error| error.to_string())?;
            let mut differences = expected.symmetric_difference(&found);
            differences.next().cloned().map_or(Ok(()), Err)
        });
    }

    /// Kills the program, and returns the number of backups that it has not reported before.
    fn kill(mut self) -> usize {
        self.program.child.kill().unwrap();
        self.program.finish().1.len()
    }
}

/// The schema and the rows that the mirror gets from its first backup.
const MIRROR_SCHEMA: [&str; 8] = [
    "CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE, twice AS (id * 2) STORED, half AS (id / 2))",
    "CREATE TABLE child(parent REFERENCES t ON DELETE CASCADE ON UPDATE CASCADE)",
    "CREATE TABLE audit(what)",
    "CREATE VIRTUAL TABLE search USING fts5(body)",
    "CREATE VIEW recent AS SELECT * FROM search",
    "CREATE TRIGGER added AFTER INSERT ON t BEGIN INSERT INTO child VALUES(new.id); END",
    "INSERT INTO t(v) VALUES('a'), ('b'), ('c')",
    "INSERT INTO search VALUES('omitted')",
];

/// Changes that the mirror gets from the feed.
const MIRROR_CHANGES: [&str; 19] = [
    "CREATE TRIGGER gone AFTER DELETE ON child BEGIN INSERT INTO audit VALUES(random()); END",
    "INSERT INTO t(v) VALUES(x'00ff'), (9e999), (1.0), (-9223372036854775807), (NULL)",
    "INSERT INTO t(v) VALUES(CAST(x'ff' AS TEXT)), (char(10, 0, 228))",
    "REPLACE INTO t(v) VALUES('a')",
    "UPDATE t SET id = -id WHERE v = 'b'",
    "DELETE FROM t WHERE v = 'c'",
    "CREATE TABLE \"two words\"(a, b, c, PRIMARY KEY(b, a)) WITHOUT ROWID",
    "INSERT INTO \"two words\" VALUES(1, x'01', 1), (2, CAST(x'fe' AS TEXT), 2), (3, 'x', 3)",
    "UPDATE \"two words\" SET a = a + 10",
    "CREATE TABLE copied AS SELECT id, v FROM t",
    "ALTER TABLE copied ADD COLUMN extra DEFAULT 7",
    "UPDATE copied SET id = 0 WHERE id > 5",
    "ALTER TABLE copied DROP COLUMN v",
    "ALTER TABLE copied RENAME TO renamed",
    "CREATE TABLE hidden(_rowid_, ROWID)",
    "INSERT INTO hidden VALUES(7, 8), (7, 8), ('a', 'b')",
    "UPDATE hidden SET _rowid_ = 9 WHERE oid = 2",
    "CREATE INDEX by_parent ON child(parent)",
    "INSERT INTO search VALUES('also omitted')",
];

#[test]
fn guide_mirror_stays_equal_through_faults() {
    let setup = Setup::new("the mirror example");
    let requirement = "import sqlite3; (db := sqlite3.connect(':memory:')).executescript(\
                       'CREATE VIRTUAL TABLE s USING fts5(a); CREATE TABLE t(a, b); \
                       ALTER TABLE t DROP COLUMN b')";
    if !setup.has(&[&["python3", "-c", requirement]]) {
        return;
    }
    let (file, backup) = (setup.path("mirror.db"), setup.path("backup.db"));
    let backup = backup.to_str().unwrap();
    let cluster = &mut start_capturing(3);
    write(cluster, &MIRROR_SCHEMA);
    let mut mirror = Mirror::start(cluster, &file);
    mirror.program.expect_line();
    let mut second = Mirror::start(cluster, &file).program;
    assert_eq!(second.finish().0, Some(1));
    assert!(second.stderr().contains("another process"));
    write(cluster, &MIRROR_CHANGES);
    mirror.wait_equal(cluster);
    run(cluster, &["backup", backup]);

    insert(cluster, &(1000..=1500));
    assert_eq!(mirror.kill(), 0, "the feed must suffice");
    write(
        cluster,
        &["DELETE FROM t WHERE id % 3 = 0", "DROP TABLE renamed"],
    );
    let mut mirror = Mirror::start(cluster, &file);
    mirror.wait_equal(cluster);
    // The program reads from the first node, unless that node has stalled.
    insert(cluster, &(2000..=2500));
    cluster.kill(0);
    write(cluster, &["DELETE FROM t WHERE id > 1100"]);
    mirror.wait_equal(cluster);
    assert_eq!(mirror.kill(), 0, "the feed must suffice");

    // A write without capture makes the stored position fail with 410.
    cluster.start_node(0);
    cluster.wait_ready(0);
    run(cluster, &["changes", "disable"]);
    insert(cluster, &(3000..=3001));
    run(cluster, &["changes", "enable"]);
    let mut mirror = Mirror::start(cluster, &file);
    mirror.program.expect_line();
    mirror.wait_equal(cluster);

    run(cluster, &["restore", "-yes", backup]);
    mirror.program.expect_line();
    insert(cluster, &(4000..=4001));
    mirror.wait_equal(cluster);
}
