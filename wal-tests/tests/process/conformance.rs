//! rqlite conformance tests: 88 behaviours that rqlite's clients and scripts rely on, run against
//! real `wallaby` processes. They are defined in `wal-tests/conformance/*.txt`, one file per
//! section.
//!
//! `cargo test-optimized --test process e_rejections` runs one section. `WAL_BEHAVIOUR=47` selects a single
//! behaviour and, if it is pending, prints the full reason. At most two behaviours run at a time.
//!
//! # Script format
//!
//! The prefix of a line determines its meaning. Empty lines and lines that begin with `#` are
//! ignored. A behaviour consists of a heading, a set-up, and steps that run in order:
//!
//! ```text
//! == 9* A failed statement does not undo the others
//! set-up: fixture F
//!
//! > POST /db/execute
//! | ["INSERT INTO foo(id) VALUES(1)"]
//! < 200 answer
//! = {"results":[{"error":"UNIQUE constraint failed: foo.id"}]}
//! ```
//!
//! | Line | Meaning |
//! |---|---|
//! | `== N title` | starts behaviour N; `N*` marks one of the 25 most important |
//! | `set-up: WHAT` | see below |
//! | `flags: ...`, `flags 2: ...` | extra flags for all nodes, or for node 2 |
//! | `file NAME`, then <code>\| ...</code> | creates a file; its path is `<<NAME>>` |
//! | `operator: user:password` | the runner's own credentials, if there is a users file |
//! | `pending: WHY` | the following steps are expected to fail; passing is an error |
//! | `differs: WHAT`, `because: WHY` | rqlite's response, and why Wallaby deviates |
//! | `tested by: FILE::TEST` | step: checks that the test is in `wal-tests/tests/*/FILE.rs` |
//! | `! ...` | step: an action, see below |
//! | `> METHOD /path?query [at NODE] [as USER:PASSWORD]` | step: a request |
//! | `> Name: value` | a request header |
//! | <code>\| text</code> | a line of the request body; the default content type is JSON |
//! | <code>\|file NAME</code> | sends the file as the request body |
//! | `< STATUS KIND` | the expected status and kind of response, see below |
//! | `< Name: value`, `<? Name: value` | a required or an optional response header |
//! | `= text` | a line of the expected body; lines are joined by a newline |
//! | `@ OFFSET hex` | the body has these bytes at this offset |
//! | `? SQL => JSON` | the body is a valid SQLite file in which the SQL returns these rows |
//! | `. a.b.c = JSON` | the body is JSON and has this value at this path |
//!
//! All response headers are compared, except `Date` and the framing headers. Headers common to all
//! responses need no line, and the kind implies more:
//!
//! | Kind | Headers | Body |
//! |---|---|---|
//! | `answer` | JSON; `X-Rqlite-Served-By`: HTTP address of the receiving node | as written |
//! | `json` | JSON | as written |
//! | `error` | plain text, `nosniff` | as written, plus a newline |
//! | `text` | plain text | as written |
//! | `octets`, `sql` | `application/octet-stream`, `application/sql` | as written |
//! | `untyped` | none | as written, plus a newline |
//! | `empty` | none | none |
//!
//! | Set-up | Meaning |
//! |---|---|
//! | `fresh`, `fixture F` | one node, empty or with the table `foo` and its two rows |
//! | `cluster`, `cluster, fixture F` | three nodes that bootstrapped together |
//! | `joined`, `joined, fixture F` | three nodes; nodes 2 and 3 joined node 1, the leader |
//! | `stopped N` | N nodes that are not running and have no `--join` flag |
//! | `none` | no nodes; for behaviours with only `tested by` steps |
//!
//! Nodes are named by number (`1`, `2`, ...) and by role: `L` is the leader, `S` and `T` are
//! followers. Requests without `at` go to `L`.
//!
//! | Action | Meaning |
//! |---|---|
//! | `! start N [with FLAGS]` | starts a node; the extra flags also apply to later starts |
//! | `! kill N`, `! stop N` | sends SIGKILL or SIGTERM, and waits for the node to exit |
//! | `! restart all` | stops all nodes, starts them and reassigns the roles |
//! | `! leader` | waits for a leader and reassigns the roles, running nodes first |
//! | `! ready N` | waits until the node is ready and has caught up |
//! | `! ends N saying TEXT` | waits until the node exits with an error, and checks its log |
//! | `! move N` | assigns new addresses to a stopped node |
//! | `! identical` | checks that the databases of all running nodes are identical and valid |
//! | `! until` | repeats the next request until the response matches |
//! | `! times N at once M` | sends the next request N times from M concurrent clients |
//! | `! keep NAME` | saves the body of the last response as the file NAME |
//! | `! database NAME: SQL` | creates the file NAME by running the SQL in plain SQLite |
//! | `! exists N PATH`, `! absent N PATH` | checks a path in the data directory of a node |
//! | <code>! write N PATH \| text</code> | writes a one-line file in the data directory |
//!
//! # Wildcards and variables
//!
//! In expected bodies and headers, `<<class>>` is a wildcard, `<<class:name>>` also captures the
//! match in a variable, and `<<class>name>>` requires a number greater than the variable. All other
//! text is compared byte for byte. The classes are `number` (positive), `integer`, `seconds`,
//! `span` (`33.1ms`), `version` and `text` (up to 500 characters, without quotes, braces or line
//! breaks).
//!
//! In both requests and expectations, `<<name>>` expands to a variable and `<<name+1>>` to its
//! value plus one. `<<L.http>>`, `<<L.raft>>` and `<<L.name>>` are the addresses and ID of a node,
//! and `<<NAME>>` is the path of a file. [`pattern`] requires a minimum of literal text per `text`
//! wildcard, so that no expectation matches everything.

mod behaviours;
mod expectation;
mod fixture;
mod pattern;
mod request;
mod response;
mod runner;
mod script;
mod self_test;

use behaviours::{run, section};

#[test]
fn every_behaviour_is_defined_exactly_once() {
    let mut numbers = Vec::new();
    let mut important = Vec::new();
    for (letter, range) in behaviours::SECTIONS {
        for behaviour in section(letter) {
            assert!(
                range.contains(&behaviour.number),
                "behaviour {} is in section {letter}",
                behaviour.number
            );
            assert!(
                !behaviour.steps.is_empty(),
                "behaviour {} has no steps",
                behaviour.number
            );
            numbers.push(behaviour.number);
            important.extend(behaviour.important.then_some(behaviour.number));
        }
    }
    assert_eq!(numbers, (1..=88).collect::<Vec<_>>());
    assert_eq!(important, behaviours::IMPORTANT);
}

#[test]
fn a_writing() {
    run("a");
}

#[test]
fn b_parameters_and_bodies() {
    run("b");
}

#[test]
fn c_reading_and_rendering() {
    run("c");
}

#[test]
fn d_unified_endpoint_and_returning() {
    run("d");
}

#[test]
fn e_rejections() {
    run("e");
}

#[test]
fn f_consistency_and_forwarding() {
    run("f");
}

#[test]
fn g_queue() {
    run("g");
}

#[test]
fn h_backup_load_boot() {
    run("h");
}

#[test]
fn i_administration_and_cluster() {
    run("i");
}

#[test]
fn j_security() {
    run("j");
}
