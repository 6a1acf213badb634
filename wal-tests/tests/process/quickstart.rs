//! Runs the manual's quick start verbatim: one node, a program, three nodes and a failover.

use std::process::Command;

use wal_tests::scratch;
use wal_tests::third_party::are_installed;
use wal_tests::{ports, process};

use crate::runbook::{Step, parse, printed};

/// The directory of the nodes that the quick start launches. They are killed on drop.
struct Started(scratch::Dir);

impl Drop for Started {
    fn drop(&mut self) {
        for node in 1..=3 {
            let file = self.0.path().join(format!("{node}.pid"));
            let Ok(process) = std::fs::read_to_string(file) else {
                continue;
            };
            // The quick start has already killed one node.
            let kill = format!("kill -9 {process}");
            let _ = Command::new("sh").args(["-c", &kill]).output();
        }
    }
}

/// Parses the `console` code blocks of the page.
fn steps(page: &str) -> Vec<Step> {
    let examples = page.split("```console\n").skip(1);
    let examples = examples.map(|rest| rest.split("```").next().unwrap());
    // In a runbook an empty line ends the step, but here it can be part of the output.
    let text = examples.collect::<String>().replace("\n\n", "\n");
    parse(&text.replace("\n$ ", "\n\n$ "))
}

/// Removes the details that vary between runs: the leader, the version, times, sizes and widths.
fn normalize(text: &str) -> Vec<String> {
    let word = |word: &str| match word {
        "leader" | "voter" => "role".to_owned(),
        version if version.split('.').all(|part| part.parse::<u32>().is_ok()) => {
            if version.contains('.') {
                "version".to_owned()
            } else {
                version.to_owned()
            }
        }
        other => other.to_owned(),
    };
    let line = |line: &str| {
        let mut words: Vec<_> = line.split_whitespace().map(word).collect();
        let is_unit = |word: &String| word == "ms" || word.trim_end_matches(';').ends_with('B');
        while let Some(unit @ 1..) = words.iter().position(is_unit) {
            words.drain(unit - 1..=unit);
        }
        words.join(" ")
    };
    // A member may briefly be one entry behind.
    let lines = text.lines().map(line).filter(|line| !line.is_empty());
    let lines = lines.map(|line| line.replace(" 1 entry ", " 0 entries "));
    lines.collect()
}

#[test]
fn quickstart_output_matches_the_manual() {
    if !are_installed(&["python3"]) {
        return;
    }
    let page = include_str!("../../../src/manual/quickstart.md");
    let steps = steps(&page.replace("\\\n", ""));
    assert!(steps.len() > 10, "too few steps were parsed");
    let started = Started(scratch::on_disk());
    let dir = started.0.path();
    std::os::unix::fs::symlink(process::binary(), dir.join("wallaby")).unwrap();
    let (_, program) = page.split_once("```python\n").unwrap();
    std::fs::write(dir.join("app.py"), program.split("```").next().unwrap()).unwrap();
    let ports = (4001..).zip(ports::reserve(6));
    let names =
        ports.map(|(name, port)| (format!("localhost:{name}"), format!("127.0.0.1:{port}")));
    let names: Vec<_> = names.collect();
    // Each step runs in a new shell, so exports are repeated.
    let mut exported = String::from("export PATH=.:$PATH; ");
    for step in steps {
        if step.command.starts_with("export ") {
            exported.push_str(&step.command);
            exported.push_str("; ");
            continue;
        }
        let command = format!("{exported}{}", step.command);
        let expected = normalize(&step.expected);
        let output = normalize(&printed(&command, &names, dir));
        assert_eq!(output, expected, "{command}");
    }
    // The first of the next steps.
    let existing = rusqlite::Connection::open(dir.join("my.db")).unwrap();
    existing
        .execute_batch("CREATE TABLE t AS SELECT 7")
        .unwrap();
    let import = "wallaby import my.db >/dev/null 2>&1 && wallaby shell 'SELECT * FROM t'";
    assert_eq!(
        printed(&format!("{exported}{import}"), &names, dir).trim(),
        "7"
    );
}
