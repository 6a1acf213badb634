//! Runs the manual's quick start verbatim: three nodes, a table and a leader failure.

use std::process::Command;

use wal_tests::scratch;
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
    let line = |line: &str| match line.split_once(" at http://") {
        Some(_) => "a node at its address".to_owned(),
        None => {
            let mut words: Vec<_> = line.split_whitespace().map(word).collect();
            let is_unit = |word: &String| word == "ms" || word.trim_end_matches(';').ends_with('B');
            while let Some(unit @ 1..) = words.iter().position(is_unit) {
                words.drain(unit - 1..=unit);
            }
            // The client asks the first node that listens, and they start concurrently.
            if line.starts_with("Data directory of node ") {
                words.remove(4);
            }
            words.join(" ")
        }
    };
    // A member may briefly be one entry behind.
    let lines = text.lines().map(line).filter(|line| !line.is_empty());
    let lines = lines.map(|line| line.replace(" 1 entry ", " 0 entries "));
    lines.collect()
}

#[test]
fn quickstart_output_matches_the_manual() {
    let steps = steps(include_str!("../../../src/manual/quickstart.md"));
    assert!(steps.len() > 10, "too few steps were parsed");
    let started = Started(scratch::on_disk());
    let dir = started.0.path();
    let program = process::binary();
    let mut archive = Command::new("tar");
    archive.arg("-cf").arg(dir.join("wallaby.tar.gz"));
    archive
        .arg("-C")
        .arg(program.parent().unwrap())
        .arg("wallaby");
    assert!(archive.status().unwrap().success());
    let ports = (4001..).zip(ports::reserve(6));
    let names =
        ports.map(|(name, port)| (format!("localhost:{name}"), format!("127.0.0.1:{port}")));
    let names: Vec<_> = names.collect();
    // Each step runs in a new shell, so exports are repeated.
    let mut exported = String::new();
    for step in steps {
        if step.command.starts_with("export ") {
            exported.push_str(&step.command);
            exported.push_str("; ");
            continue;
        }
        let printed = printed(&format!("{exported}{}", step.command), &names, dir);
        assert_eq!(
            normalize(&printed),
            normalize(&step.expected),
            "{}",
            step.command
        );
    }
}
