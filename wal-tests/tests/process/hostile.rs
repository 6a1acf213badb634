//! Sends hundreds of malicious inputs to running nodes.
//!
//! Each input is rejected or hits a limit, the node serves a write and a read right afterwards, and
//! nothing outside its data directory is touched. `wal-tests/hostile/README.md` describes the
//! inputs and the expected responses.

mod inputs;
mod load;
mod sandbox;

use std::io::Write;
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::{process, raw_socket};

use inputs::{Class, Input, Placeholders, Termination};
pub(crate) use sandbox::memory_peak;
use sandbox::{Sandbox, unexpected_files};

/// Small limits, so that small inputs reach them.
const FLAGS: [&str; 8] = [
    "-memory-limit=2GiB",
    "-max-spill-bytes=128MiB",
    "-db-max-heap",
    "268435456",
    "-http-max-response",
    "16777216",
    "-http-max-body",
    "8388608",
];

/// Covers SQLite's heap, the rows and JSON of a response, a parsed request body and an idle node.
const MEMORY_BYTES_MAX: u64 = 1 << 30;

/// How quickly a node must serve requests after an input.
const SERVED_WITHIN: Duration = Duration::from_secs(1);

/// Attempts to meet `SERVED_WITHIN`, which a busy machine may miss occasionally.
const ATTEMPTS: usize = 8;

/// Inputs that take longer are printed, to help keep the test short.
const SLOW: Duration = Duration::from_secs(3);

/// The timeout for one input. An input that takes longer is considered unlimited.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A node under attack, and its sandbox.
pub(crate) struct Target {
    pub(crate) cluster: ProcessCluster,
    sandbox: Sandbox,
    process: u32,
    /// The result of `STATE`, which no input may change.
    state: Value,
    /// Descriptions of unexpected responses.
    failures: Mutex<Vec<String>>,
}

impl Target {
    pub(crate) fn new() -> Self {
        let sandbox = Sandbox::new();
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &FLAGS);
        cluster.set_sandbox_dir(sandbox.path());
        cluster.start_all(&Formation::Join);
        let address = cluster.address(0).to_owned();
        let created = cluster.client().execute(&address, &schema());
        let _ = created.expect_success();
        let mut target = Self {
            process: cluster.process_id(0),
            cluster,
            sandbox,
            state: Value::Null,
            failures: Mutex::default(),
        };
        target.state = target.probe_service().unwrap();
        target
    }

    fn address(&self) -> &str {
        self.cluster.address(0)
    }

    fn placeholders(&self) -> Placeholders {
        Placeholders {
            address: self.address().to_owned(),
            out: self.sandbox.out(),
            data: self.cluster.data_dir(0).display().to_string(),
        }
    }

    /// Performs a write and a read, and returns the result of `STATE`.
    fn probe_service(&self) -> Result<Value, String> {
        let count = json!(["UPDATE health SET n = n + 1"]);
        let written = self.cluster.client().execute(self.address(), &count);
        let wal_tests::client::Outcome::Completed(response) = written else {
            return Err(format!("{written:?}"));
        };
        if let Some(error) = response.error() {
            return Err(error.to_owned());
        }
        let client = self.cluster.client();
        let rows = client.query(self.address(), "weak", STATE)?;
        Ok(json!(rows))
    }

    /// Sends one input, checks the response, and asserts that the node still serves promptly.
    /// Returns the latency of the first write and read afterwards.
    pub(crate) fn send_and_check(&self, input: &Input) -> Duration {
        let begin = Instant::now();
        match input.termination {
            Termination::Disconnect => {
                let mut stream = raw_socket::connect(self.address(), TIMEOUT);
                stream.write_all(&input.bytes).unwrap();
                thread::sleep(Duration::from_millis(80));
            }
            _ => {
                let response = raw_socket::exchange(self.address(), &input.bytes, TIMEOUT);
                if let Err(problem) = check(input, &response) {
                    let body: String = response.body.chars().take(500).collect();
                    let status = response.status;
                    let failure = format!("{}: {problem}: {status:?} {body}", input.name);
                    self.failures.lock().unwrap().push(failure);
                }
            }
        }
        let elapsed = begin.elapsed();
        if elapsed > SLOW {
            println!("{elapsed:?} for {}", input.name);
        }
        let mut first = None;
        for attempt in 1..=ATTEMPTS {
            let start = Instant::now();
            let state = self.probe_service();
            let elapsed = start.elapsed();
            let first = *first.get_or_insert(elapsed);
            assert_eq!(
                state.as_ref(),
                Ok(&self.state),
                "after {}: the state changed",
                input.name
            );
            if elapsed <= SERVED_WITHIN {
                self.assert_no_unexpected_files(input);
                return first;
            }
            assert!(attempt < ATTEMPTS, "slow after {}: {elapsed:?}", input.name);
        }
        unreachable!("the last attempt has returned or failed")
    }

    #[track_caller]
    fn assert_no_unexpected_files(&self, input: &Input) {
        let log = self.cluster.data_dir(0).with_extension("log");
        let allowed = [
            log.as_path(),
            process::binary(),
            "/usr".as_ref(),
            "/lib".as_ref(),
        ];
        let unexpected = unexpected_files(self.process, self.cluster.data_dir(0), &allowed);
        assert!(
            unexpected.is_empty(),
            "after {}: {unexpected:?}",
            input.name
        );
    }

    /// Asserts that all responses were as expected, the process is alive and within its memory
    /// bound, and the sandbox is untouched.
    #[track_caller]
    pub(crate) fn assert_unharmed(&mut self) {
        let failures = self.failures.lock().unwrap().join("\n");
        assert!(failures.is_empty(), "{failures}");
        assert!(!self.cluster.has_ended(0));
        let peak = memory_peak(self.process);
        println!("{} MiB peak memory", peak >> 20);
        assert!(peak < MEMORY_BYTES_MAX, "{} MiB", peak >> 20);
        self.sandbox.assert_untouched();
        self.cluster.assert_healthy_logs();
    }
}

/// Summarizes the schema and data that must not change.
const STATE: &str = "SELECT (SELECT count(*) || ' ' || total(length(sql)) FROM sqlite_master), \
     (SELECT group_concat(v) FROM ten), (SELECT count(*) FROM scratch), \
     (SELECT count(*) FROM looping), (SELECT count(*) FROM r0) \
     FROM health WHERE n > 0";

fn schema() -> Value {
    let statements = [
        "CREATE TABLE health(n)".to_owned(),
        "INSERT INTO health VALUES(0)".to_owned(),
        "CREATE TABLE ten(v)".to_owned(),
        "INSERT INTO ten VALUES(0), (1), (2), (3), (4), (5), (6), (7), (8), (9)".to_owned(),
        "CREATE TABLE scratch(v)".to_owned(),
        "CREATE TABLE looping(v)".to_owned(),
        "CREATE TRIGGER loops AFTER INSERT ON looping BEGIN INSERT INTO scratch \
         SELECT count(*) FROM ten a, ten b, ten c, ten d, ten e, ten f, ten g, ten h, ten i, \
         ten j, ten k, ten l, ten m, ten n, ten o, ten p; END"
            .to_owned(),
        "CREATE TABLE r0(v)".to_owned(),
        "CREATE TRIGGER nests AFTER INSERT ON r0 BEGIN INSERT INTO r0 VALUES(new.v); END"
            .to_owned(),
    ];
    json!(statements)
}

/// Fragments of the error messages that limits produce.
const LIMITS: [&str; 20] = [
    "Expression tree is too large",
    "LIKE or GLOB pattern too complex",
    "Recursion limit",
    "at most 64 tables",
    "cannot store temporary data",
    "database or disk is full",
    "execute timeout",
    "malformed JSON",
    "out of memory",
    "parser stack overflow",
    "query timeout",
    "result too large",
    "too big",
    "too many arguments",
    "too many columns",
    "too many levels of trigger recursion",
    "too many terms",
    "would take too long",
    "triggers nested too deep",
    "variable number must be between",
];

/// Checks a response against the class of its input.
fn check(input: &Input, response: &raw_socket::SocketResponse) -> Result<(), String> {
    let parsed: Value = serde_json::from_str(&response.body).unwrap_or_default();
    let results = parsed["results"].as_array();
    let mut failed = results.into_iter().flatten();
    let error = parsed["error"]
        .as_str()
        .or_else(|| failed.find_map(|result| result["error"].as_str()));
    let is_right = match input.class {
        Class::Closed => matches!(response.status, None | Some(400)),
        Class::Harmless => response.status == Some(200) && results.is_some() && error.is_none(),
        Class::Limited => {
            let known = |error: &str| LIMITS.iter().any(|limit| error.contains(limit));
            response.status == Some(200) && error.is_some_and(known)
        }
        Class::Rejected => match response.status {
            Some(200) => error.is_some(),
            status => status == Some(400),
        },
        Class::Status(expected) => response.status == Some(expected),
    };
    is_right
        .then_some(())
        .ok_or_else(|| format!("{:?} was expected", input.class))
}

/// Holds connections open by trickling bytes of a header or body (a slowloris attack). Returns the
/// number still open at the end.
fn hold_slow_connections(address: &str, is_over: &AtomicBool) -> usize {
    let body =
        format!("POST /db/execute HTTP/1.1\r\nHost: {address}\r\nContent-Length: 99999\r\n\r\n[");
    let begin = |number: usize| {
        let mut stream = raw_socket::connect(address, TIMEOUT);
        let start = if number.is_multiple_of(2) {
            "GET /status HTTP/1.1\r\nA: "
        } else {
            &body
        };
        stream.write_all(start.as_bytes()).unwrap();
        stream
    };
    let mut streams: Vec<TcpStream> = (0..200).map(begin).collect();
    while !is_over.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(500));
        // The node may have timed out some connections.
        streams.retain_mut(|stream| stream.write_all(b"1").is_ok());
    }
    streams.len()
}

#[test]
fn hostile_inputs_are_rejected_or_limited() {
    let mut targets: Vec<Target> = (0..3).map(|_| Target::new()).collect();
    let inputs: Vec<Vec<Input>> = targets
        .iter()
        .map(|target| inputs::all(&target.placeholders()))
        .collect();
    let count = inputs[0].len();
    assert!(count >= 500, "{count} inputs");
    let is_over = AtomicBool::new(false);
    let mut latencies: Vec<Duration> = thread::scope(|scope| {
        let slow = scope.spawn(|| hold_slow_connections(targets[0].address(), &is_over));
        let target_count = targets.len();
        let working: Vec<_> = targets
            .iter()
            .zip(&inputs)
            .enumerate()
            .map(|(number, (target, inputs))| {
                let mine = inputs.iter().skip(number).step_by(target_count);
                scope.spawn(move || {
                    mine.map(|input| target.send_and_check(input))
                        .collect::<Vec<_>>()
                })
            })
            .collect();
        let joined: Vec<_> = working
            .into_iter()
            .map(thread::ScopedJoinHandle::join)
            .collect();
        is_over.store(true, Ordering::Relaxed);
        println!("{} slow connections were still open", slow.join().unwrap());
        joined
            .into_iter()
            .flat_map(|latencies| latencies.expect("reported above"))
            .collect()
    });
    latencies.sort_unstable();
    println!(
        "{count} inputs; latency of a write and a read afterwards: median {:?}, maximum {:?}",
        latencies[count / 2],
        latencies[count - 1]
    );
    let failures: Vec<String> = targets
        .iter()
        .flat_map(|target| std::mem::take(&mut *target.failures.lock().unwrap()))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for target in &mut targets {
        target.assert_unharmed();
    }
}
