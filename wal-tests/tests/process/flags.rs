//! Compatibility with rqlited's flags. As listed in `flags/rqlited.txt`, each flag is accepted in
//! every form, and either works or is logged as having no effect.

use std::fs;
use std::path::Path;
use std::process::Output;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::scratch;

struct Flag {
    name: String,
    default: Option<String>,
    class: String,
    sample: String,
}

impl Flag {
    fn is_switch(&self) -> bool {
        ["true", "false"].contains(&self.default.as_deref().unwrap_or_default())
    }
}

fn flags() -> Vec<Flag> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("flags/rqlited.txt");
    let text = fs::read_to_string(file).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let flags: Vec<Flag> = lines
        .map(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let [name, default, class, sample] = words[..] else {
                panic!("{line:?} does not have four fields")
            };
            Flag {
                name: name.to_owned(),
                default: (default != "-").then(|| default.to_owned()),
                class: class.to_owned(),
                sample: sample.to_owned(),
            }
        })
        .collect();
    assert!(flags.len() > 50, "too few flags were parsed");
    flags
}

fn of_class<'a>(flags: &'a [Flag], class: &str) -> Vec<&'a Flag> {
    let those: Vec<&Flag> = flags.iter().filter(|flag| flag.class == class).collect();
    assert!(!those.is_empty(), "no flag is {class}");
    those
}

/// Runs the binary with these flags, and asserts that it does not create the data directory.
fn run(arguments: &[&str]) -> Output {
    let dir = scratch::on_disk();
    let data = dir.path().join("data");
    let mut all = arguments.to_vec();
    all.push(data.to_str().unwrap());
    let output = process::run(&all);
    assert!(!data.exists(), "{arguments:?} touched the data directory");
    output
}

#[track_caller]
pub(super) fn assert_rejected(arguments: &[&str], expected: &str) {
    let output = run(arguments);
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{arguments:?}: {error}");
    assert!(error.contains(expected), "{arguments:?}: {error}");
}

#[test]
fn every_flag_is_accepted_in_every_form() {
    let version = process::run(&["version"]).stdout;
    for flag in &flags() {
        let Flag { name, sample, .. } = flag;
        let (one, two) = (format!("-{name}"), format!("--{name}"));
        let (one_with, two_with) = (format!("{one}={sample}"), format!("{two}={sample}"));
        let mut forms = vec![vec![one_with.as_str()], vec![two_with.as_str()]];
        if flag.is_switch() {
            forms.extend([vec![one.as_str()], vec![two.as_str()]]);
        } else {
            forms.extend([vec![one.as_str(), sample], vec![two.as_str(), sample]]);
        }
        for mut form in forms {
            form.push("-version");
            let output = run(&form);
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{form:?}: {error}");
            assert_eq!(output.stdout, version, "{form:?}");
        }
    }
}

#[test]
fn help_lists_every_flag_with_its_default() {
    let help = String::from_utf8(process::run(&["-help"]).stdout).unwrap();
    let serve = String::from_utf8(process::run(&["serve", "-help"]).stdout).unwrap();
    assert!(help.contains("serve"));
    // Descriptions are indented further, and can name other flags.
    let entries: Vec<&str> = serve.split("\n      --").collect();
    for flag in flags() {
        let named = format!("--{}", flag.name);
        let is_own = |entry: &&&str| entry.split([' ', '[', '\n']).next() == Some(&flag.name);
        let entry = entries.iter().find(is_own);
        let entry = entry.unwrap_or_else(|| panic!("the help lacks {named}"));
        let text = entry.split_whitespace().collect::<Vec<_>>().join(" ");
        let shown = text.split("[default: ").nth(1);
        let shown = shown.and_then(|rest| rest.split(']').next());
        // A switch that is off by default is shown as its name alone.
        let expected = flag.default.as_deref().filter(|value| *value != "false");
        assert_eq!(shown, expected, "{named}: {text}");
    }
}

#[test]
fn no_effect_flags_are_logged() {
    let flags = flags();
    let samples = of_class(&flags, "no-effect").into_iter();
    let arguments: Vec<String> = samples
        .map(|flag| format!("-{}={}", flag.name, flag.sample))
        .collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let cluster = ProcessCluster::start(1, &Formation::Join, &arguments);
    let log = cluster.log_text(0);
    for flag in &flags {
        let named = format!("flag=\"{}\"", flag.name);
        let lines = log.lines().filter(|line| line.contains(&named)).count();
        let expected = usize::from(flag.class == "no-effect");
        assert_eq!(lines, expected, "-{} in {log}", flag.name);
    }
}

#[test]
fn conflicting_flags_are_rejected_with_rqlite_messages() {
    for (arguments, expected) in CONTRADICTIONS {
        assert_rejected(arguments, expected);
    }
    assert_rejected(&["-archive-keep=0"], "must be positive");
    let bare = process::run(&["-node-id", "1"]);
    let error = String::from_utf8(bare.stderr).unwrap();
    assert_eq!(bare.status.code(), Some(2));
    assert!(error.contains("data directory path is required"), "{error}");
}

#[test]
fn node_exits_when_no_cluster_is_found() {
    let nowhere = "localhost:1";
    for (flags, expected) in [
        (
            &[
                "-join",
                nowhere,
                "-join-attempts",
                "2",
                "-join-interval=200ms",
            ][..],
            "no cluster member replied at localhost:1 within 400ms",
        ),
        (
            &[
                "-join",
                nowhere,
                "-bootstrap-expect=3",
                "-bootstrap-expect-timeout=300ms",
            ],
            "too few nodes replied at localhost:1 within 300ms",
        ),
    ] {
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, flags);
        cluster.start_node(0);
        let status = cluster.wait_end(0);
        let log = cluster.log_text(0);
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains(expected), "{log}");
    }
}

#[test]
fn raft_log_level_controls_openraft_logging() {
    for (flags, expected) in [(&[][..], false), (&["-raft-log-level=debug"], true)] {
        let cluster = ProcessCluster::start(1, &Formation::Join, flags);
        let log = cluster.log_text(0);
        let found = log.lines().any(|line| line.contains(" openraft"));
        assert_eq!(found, expected, "{flags:?}: {log}");
    }
}

/// Invalid arguments and their expected error messages.
const CONTRADICTIONS: &[(&[&str], &str)] = &[
    (
        &["-http-addr", "localhost:4002"],
        "HTTP and Raft addresses must differ",
    ),
    (
        &["-http-addr", "0.0.0.0:4001"],
        "advertised HTTP address is not routable (0.0.0.0), specify it via --http-addr or \
             --http-adv-addr",
    ),
    (
        &["-raft-addr", "0.0.0.0:4002", "-insecure-cluster"],
        "advertised Raft address is not routable (0.0.0.0), specify it via --raft-addr or \
             --raft-adv-addr",
    ),
    (
        &["-http-adv-addr", "https://localhost:4001"],
        "HTTP options should not include protocol (http:// or https://)",
    ),
    (&["-join", "x:"], "x: is an invalid join address"),
    (
        &["-disco-mode", "dns", "-join", "localhost:4102"],
        "disco mode cannot be used when also explicitly joining a cluster",
    ),
    (
        &[
            "-raft-non-voter",
            "-bootstrap-expect",
            "3",
            "-join",
            "localhost:4102",
        ],
        "bootstrapping only applicable to voting nodes",
    ),
    (
        &["-disco-mode", "dns"],
        "bootstrap-expect value required when using dns with a voting node",
    ),
    (
        &["-disco-mode", "dns-srv"],
        "bootstrap-expect value required when using dns-srv with a voting node",
    ),
    (
        &["-disco-mode", "consul-kv", "-bootstrap-expect", "3"],
        "bootstrapping not applicable when using consul-kv",
    ),
    (
        &["-disco-mode", "zeroconf"],
        "-disco-mode: invalid value `zeroconf`; expected one of consul-kv, dns, dns-srv, etcd-kv",
    ),
    (
        &["-raft-non-voter", "-cdc-config", "stdout"],
        "CDC cannot be enabled on non-voting nodes",
    ),
    (
        &["-auto-restore", "x.json", "-join", "localhost:4102"],
        "auto-restoring cannot be used when joining a cluster",
    ),
    (
        &["-raft-reap-node-timeout=-1h"],
        "must be greater than 0 if given",
    ),
    (
        &["-http-cert", "cert.pem"],
        "either both --http-cert and --http-key must be set, or neither",
    ),
    (
        &["-otlp-cert", "cert.pem"],
        "either both --otlp-cert and --otlp-key must be set, or neither",
    ),
    (&["-otlp-insecure"], "OTLP options require --otlp-endpoint"),
    (
        &["-otlp-endpoint", "http://localhost:4317"],
        "-otlp-endpoint must not include a protocol scheme",
    ),
    (
        &["-otlp-endpoint", "localhost:4317", "-otlp-interval", "0s"],
        "-otlp-interval must be greater than zero",
    ),
    (
        &[
            "-otlp-endpoint",
            "localhost:4317",
            "-otlp-insecure",
            "-otlp-no-verify",
        ],
        "-otlp-insecure cannot be used with other OTLP TLS options",
    ),
    (
        &["-raft-log-level=loud"],
        "-raft-log-level: invalid value `loud`",
    ),
    (&["-auto-vacuum-int=1ns"], "-auto-vacuum-int: must be at"),
    (&["-join-attempts=0"], "-join-attempts: must be between"),
    (
        &["-cdc-confg", "x"],
        "unknown flag --cdc-confg for `wallaby serve`; did you mean --cdc-config?",
    ),
    (&["-raft-snap"], "-raft-snap"),
    (&["data", "-fk"], "are not accepted"),
];
