//! Runs the everyday operator commands in `wal-tests/runbook` with curl against real nodes. The
//! README there describes the file format. `WAL_KEEP=1` keeps the data directories.

use std::path::Path;
use std::process::{Command, Stdio};

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::scratch;
use wal_tests::third_party::are_installed;

/// A command and its expected output.
#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct Step {
    /// The command's line number in the file.
    line: usize,
    pub(crate) command: String,
    pub(crate) expected: String,
}

/// Parses a runbook file. A command continues on the next line while a quote is open.
pub(crate) fn parse(text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut step: Option<Step> = None;
    for (line, content) in (1..).zip(text.lines()) {
        match &mut step {
            Some(_) if content.is_empty() => steps.extend(step.take()),
            Some(step) if quote_is_open(&step.command) => {
                step.command.push('\n');
                step.command.push_str(content);
            }
            Some(step) => {
                step.expected.push_str(content);
                step.expected.push('\n');
            }
            None => {
                if let Some(command) = content.strip_prefix("$ ") {
                    step = Some(Step {
                        line,
                        command: command.to_owned(),
                        expected: String::new(),
                    });
                } else {
                    let comment = content.is_empty() || content.starts_with('#');
                    assert!(
                        comment,
                        "line {line} is not a command or a comment: {content}"
                    );
                }
            }
        }
    }
    steps.extend(step);
    steps
}

/// Returns whether a shell command ends inside a quoted string.
fn quote_is_open(command: &str) -> bool {
    let mut open = None;
    let mut characters = command.chars();
    while let Some(character) = characters.next() {
        match (open, character) {
            (None | Some('"'), '\\') => {
                characters.next();
            }
            (None, '\'' | '"') => open = Some(character),
            (Some(quote), _) if quote == character => open = None,
            _ => {}
        }
    }
    open.is_some()
}

/// Returns whether `text` matches `pattern`, in which `<number>` and `<word>` are placeholders.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let number = |c: char| c.is_ascii_digit() || "+-.e".contains(c);
    let word = |c: char| !c.is_whitespace() && !"\",<>".contains(c);
    let kinds: [(&str, &dyn Fn(char) -> bool); 2] = [("<number>", &number), ("<word>", &word)];
    let found = kinds
        .into_iter()
        .filter_map(|(name, kind)| Some((pattern.find(name)?, name, kind)))
        .min_by_key(|(at, _, _)| *at);
    let Some((at, name, kind)) = found else {
        return pattern == text;
    };
    let Some(rest) = text.strip_prefix(&pattern[..at]) else {
        return false;
    };
    // Greedy matching suffices: no placeholder is followed by a character that it could match.
    let end = rest.find(|c| !kind(c)).unwrap_or(rest.len());
    end > 0 && matches_pattern(&pattern[at + name.len()..], &rest[end..])
}

/// Runs a runbook file against a cluster of `nodes` nodes.
#[track_caller]
fn run(file: &str, nodes: usize) {
    if !are_installed(&["curl"]) {
        return;
    }
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/runbook")).join(file);
    let steps = parse(&std::fs::read_to_string(path).unwrap());
    assert!(steps.len() > 10, "too few steps in {file}");
    let mut cluster = ProcessCluster::start(nodes, &Formation::Join, &[]);
    let leader = cluster.wait_leader();
    let mut names = vec![("localhost:$".to_owned(), "127.0.0.1:$".to_owned())];
    for position in 0..nodes {
        let address = cluster.address((leader + position) % nodes).to_owned();
        let status = cluster.client().json(&address, "/status").unwrap();
        let raft = status["store"]["addr"].as_str().unwrap().to_owned();
        let name = format!("localhost:{}", 4001 + 2 * position);
        // Map bare ports too, because a shell loop lists them separately from the host.
        let port = |text: &str| text.rsplit_once(':').unwrap().1.to_owned();
        names.push((port(&name), port(&address)));
        names.push((name, address));
        names.push((format!("localhost:{}", 4002 + 2 * position), raft));
    }
    let dir = scratch::on_disk();
    for step in steps {
        let printed = printed(&step.command, &names, dir.path());
        assert!(
            matches_pattern(step.expected.trim_end(), printed.trim_end()),
            "{file}:{}: {}\n--- expected\n{}--- printed\n{printed}",
            step.line,
            step.command,
            step.expected
        );
    }
    let _ = cluster.assert_identical();
    cluster.assert_healthy_logs();
}

/// Runs a command and returns its stdout, mapping documented addresses to real ones and back.
pub(crate) fn printed(command: &str, names: &[(String, String)], dir: &Path) -> String {
    let output = Command::new("sh")
        .args(["-c", &replaced(command, names)])
        .current_dir(dir)
        // This machine's proxy settings must not apply to loopback requests.
        .envs([("NO_PROXY", "*"), ("no_proxy", "*"), ("CURL_HOME", ".")])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let back: Vec<_> = names.iter().cloned().map(|(a, b)| (b, a)).collect();
    replaced(&String::from_utf8_lossy(&output.stdout), &back)
}

/// Replaces the first string of each pair with the second, except inside a longer number. Uses a
/// single pass, because a substituted port could contain another string to replace.
fn replaced(text: &str, names: &[(String, String)]) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let in_number = out.ends_with(|c: char| c.is_ascii_digit() || c == '.');
        let found = names.iter().find(|(from, _)| {
            let after = rest.strip_prefix(from.as_str());
            after.is_some_and(|after| !after.starts_with(|c: char| c.is_ascii_digit()))
        });
        if let (Some((from, to)), false) = (found, in_number) {
            out.push_str(to);
            rest = &rest[from.len()..];
        } else {
            out.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    out
}

#[test]
fn single_node_runbook() {
    run("single.txt", 1);
}

#[test]
fn cluster_runbook() {
    run("cluster.txt", 3);
}

#[test]
fn parser_handles_multiline_quotes() {
    let steps = parse("# One\n$ curl 'a\nb \"'\nx\ny\n\n$ true \\\"\n");
    let first = Step {
        line: 2,
        command: "curl 'a\nb \"'".to_owned(),
        expected: "x\ny\n".to_owned(),
    };
    let second = Step {
        line: 7,
        command: "true \\\"".to_owned(),
        ..Step::default()
    };
    assert_eq!(steps, [first, second]);
}

#[test]
fn addresses_are_replaced_whole_in_one_pass() {
    let names = [("4001", "40031"), ("4003", "9")].map(|(a, b)| (a.to_owned(), b.to_owned()));
    let text = "4001 x:4003, 40010 0.4003 14001";
    assert_eq!(replaced(text, &names), "40031 x:9, 40010 0.4003 14001");
}

#[test]
fn placeholders_match_only_their_kind() {
    assert!(matches_pattern("a <number>,<word>", "a -1.5e-7,x.y/z"));
    assert!(!matches_pattern("a <number>", "a "));
    assert!(!matches_pattern("a <number>", "a one"));
    assert!(!matches_pattern("a <number>!", "a 1"));
    assert!(!matches_pattern("a", "a b"));
    assert!(!matches_pattern("<word>", "a b"));
}
