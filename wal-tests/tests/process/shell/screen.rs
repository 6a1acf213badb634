//! What a person sees at a terminal: fitted results, plans, the pager and password prompts.

use std::process::Command;

use serde_json::json;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process::{binary, run};
use wal_tests::scratch;

use super::terminal::Terminal;
use super::transactions::assert_contains;
use super::{error, printed};
use crate::security::users::{UsersFile, harness_user, user};

const PROMPT: &str = "wallaby> ";

/// Returns the output for a line, without its echo and the next prompt.
#[track_caller]
fn result(terminal: &mut Terminal, line: &str) -> String {
    let shown = terminal.enter(line, PROMPT);
    shown.split_once('\n').unwrap().1.replace(PROMPT, "")
}

/// The tests use only ASCII and double-width characters.
fn width(line: &str) -> usize {
    line.chars().map(|c| if c.is_ascii() { 1 } else { 2 }).sum()
}

#[test]
fn results_fit_the_terminal_and_lose_nothing() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let address = cluster.address(0);
    let chinook = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../src/server/http/console/assets/chinook.sql.gz"
    );
    assert!(run(&["import", "-host", address, chinook]).status.success());
    for columns in [250, 140, 100, 80, 40] {
        let terminal = &mut Terminal::shell(address, &format!("stty rows 50 cols {columns}"));
        let mut fitted = |sql: &str| {
            let shown = result(terminal, sql);
            assert!(shown.lines().all(|line| width(line) <= columns), "{shown}");
            shown
        };
        let sql = "SELECT * FROM Track LIMIT 3;";
        let shown = fitted(sql);
        assert_eq!(shown.contains("-- row 3 of 3"), columns <= 100, "{shown}");
        let piped = printed(binary(), &["shell", "-header", "-host", address], sql).join(" ");
        for word in piped.split([' ', '|']) {
            assert_contains(&shown, word);
        }
        for length in [300, 70_000] {
            let sql = format!("SELECT 1 a, printf('%.*c', {length}, char(0x65e5)) b;");
            assert_eq!(fitted(&sql).matches('\u{65e5}').count(), length);
        }
        let shown = fitted("SELECT '#' || TrackId FROM Track ORDER BY TrackId;");
        assert_eq!(shown.matches("| #").count(), 3503);
        fitted(".tables");
    }
}

#[test]
fn values_are_unambiguous_and_cannot_control_the_terminal() {
    let (cluster, dir) = (
        ProcessCluster::start(1, &Formation::Expect, &[]),
        scratch::on_disk(),
    );
    let terminal = &mut Terminal::shell(cluster.address(0), "");
    let sql = "SELECT NULL a, 'NULL' b, '' c, x'41' d, 'X''41''' e, zeroblob(99) f;";
    let row = "| NULL | 'NULL' |   | X'41' | 'X''41''' | X'0000000000000000'... (99 bytes) |";
    assert_contains(&result(terminal, sql), row);
    let file = dir.path().join("out");
    result(terminal, &format!(".once {}", file.display()));
    result(terminal, sql);
    let row = format!("|   | NULL |   | A | X'41' | X'{}' |", "00".repeat(99));
    assert_contains(&std::fs::read_to_string(file).unwrap(), &row);

    result(
        terminal,
        "CREATE TABLE t AS SELECT char(27, 99, 155, 9, 8, 10, 0x202e) v;",
    );
    let shown = result(terminal, "SELECT v || char(0, 122) v FROM t;");
    assert_contains(
        &shown,
        "| \\u{1b}c\\u{9b}\\t\\u{8} |\n| \\u{202e}\\u{0}z       |",
    );
    let quoting_error = "SELECT json_extract('1', v) FROM t;";
    result(terminal, ".mode list");
    for line in ["SELECT v FROM t;", ".dump", quoting_error] {
        let shown = result(terminal, line);
        assert_contains(&shown, "\\u{9b}");
        assert!(shown.is_ascii() && !shown.contains('\x1b'), "{shown:?}");
    }
}

#[test]
fn plan_is_a_tree_only_at_a_terminal() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let terminal = &mut Terminal::shell(cluster.address(0), "");
    result(terminal, "CREATE TABLE t(a);");
    let sql = "explain query plan SELECT a FROM t UNION ALL SELECT a FROM t;";
    let tree = "QUERY PLAN
`--COMPOUND QUERY
   |--LEFT-MOST SUBQUERY
   |  `--SCAN t
   `--UNION ALL
      `--SCAN t
";
    assert_eq!(result(terminal, sql), tree);
    let piped = printed(binary(), &["shell", "-host", cluster.address(0)], sql);
    assert_contains(&piped[0], "|0|COMPOUND QUERY");
}

#[test]
fn long_output_is_paged_outside_transactions() {
    let cluster = ProcessCluster::start(1, &Formation::Expect, &[]);
    let with_pager = |pager: &str| {
        let setup = format!("stty rows 10 cols 80; export PAGER='{pager}'");
        Terminal::shell(cluster.address(0), &setup)
    };
    // More than a pipe holds.
    let long = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 9000) SELECT i FROM n;";
    let terminal = &mut with_pager("sed s/^/paged/");
    assert_contains(&result(terminal, long), "\npaged| 9000 |");
    assert_contains(&result(terminal, "SELECT 1;"), "\n| 1 |");
    assert_contains(
        &result(terminal, &format!("BEGIN; {long} END;")),
        "\n| 9000 |",
    );
    assert_contains(&result(&mut with_pager(""), long), "\n| 9000 |");
    assert_eq!(result(&mut with_pager("head -n 1"), long), "+------+\n");

    let shown = result(&mut with_pager("no-such-pager"), long);
    assert_contains(&shown, "\n| 9000 |");
    assert_contains(&shown, "set PAGER");

    let terminal = &mut with_pager("(echo waiting; exec sleep 100)");
    terminal.press(&format!("{long} CREATE TABLE t(a);\n"));
    terminal.read_until("waiting");
    terminal.press("\x03");
    assert_contains(&terminal.expect(PROMPT), "had already run");
    assert_eq!(result(terminal, ".tables"), "");
}

#[test]
fn password_is_read_without_echo() {
    let users = UsersFile::new(&json!([harness_user(), user("ann", &["all"])]));
    let mut cluster = ProcessCluster::start(1, &Formation::Expect, &["-auth", users.text()]);
    let (ann, secret) = ("Password for ann: ", "ann-secret\n");
    let (new, again) = (("Password: ", secret), "Repeat the password: ");
    for (command, dialogue, expected) in [
        (
            "echo 'SELECT 42;' | \"$W\" shell -user ann",
            &[(ann, secret)][..],
            "\n42\n",
        ),
        (
            "\"$W\" database list -host ann@$WALLABY_HOST",
            &[(ann, secret)],
            "status 0",
        ),
        ("\"$W\" status -user ann", &[(ann, "\x03")], "status 130"),
        ("\"$W\" hash-password", &[new, (again, secret)], "$argon2"),
        ("\"$W\" hash-password", &[new, (again, "typo\n")], "differ"),
    ] {
        let commands = format!("tty; {command}; echo status $?; stty -a; echo finished");
        let mut terminal = Terminal::open(cluster.address(0), &commands);
        let (device, mut shown) = (terminal.read_until("\n"), String::new());
        for (prompt, keys) in dialogue {
            shown += &terminal.read_until(prompt);
            cluster.wait("the echo to be off", |_| {
                let settings = Command::new("stty").args(["-aF", device.trim()]).output();
                let settings = String::from_utf8(settings.unwrap().stdout).unwrap();
                settings.contains(" -echo ").then_some(()).ok_or(settings)
            });
            terminal.press(keys);
        }
        shown += &terminal.read_until("finished");
        assert_contains(&shown, expected);
        assert!(
            !shown.contains("secret") && shown.contains(" echo "),
            "{shown}"
        );
    }
    for command in [&["top"][..], &["members"], &["mount", "unused"]] {
        let mut detached = Command::new("setsid");
        detached.arg("--wait").arg(binary()).args(command);
        let output = detached.env("WALLABY_USER", "ann").output().unwrap();
        assert_contains(&error(&output), "set WALLABY_USER=ann:PASSWORD");
    }
}
