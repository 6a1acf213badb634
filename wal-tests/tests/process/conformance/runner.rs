//! Runs the steps of one behaviour.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::conformance::expectation::Context;
use crate::conformance::fixture::{Fixture, POLL_INTERVAL, TIMEOUT};
use crate::conformance::pattern::{Pattern, Variables};
use crate::conformance::request::HttpRequest;
use crate::conformance::response::Response;
use crate::conformance::script::{Behaviour, Body, Request, Step, StepKind};

/// The step at which a behaviour failed, and the error.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    /// The index of the step, or `None` if the set-up failed.
    pub(crate) step: Option<usize>,
    pub(crate) text: String,
}

/// How the next request is sent.
#[derive(Clone, Copy, Debug)]
enum SendMode {
    Once,
    Times { times: usize, at_once: usize },
    Until,
}

struct Runner {
    fixture: Option<Fixture>,
    mode: SendMode,
    timeout: Duration,
    last: Response,
}

/// Much longer than a cluster takes to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter than `TIMEOUT`, because pending steps are expected to fail.
const PENDING_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs a behaviour until its last step or its first failure.
pub(crate) fn run(behaviour: &Behaviour) -> Result<(), Failure> {
    let fixture = catch_panic(|| Fixture::set_up(behaviour)).map_err(|error| Failure {
        step: None,
        text: format!("  set-up: {error}"),
    })?;
    let mut runner = Runner {
        fixture,
        mode: SendMode::Once,
        timeout: TIMEOUT,
        last: Response::default(),
    };
    let pending_from = behaviour.pending.as_ref().map(|pending| pending.from_step);
    for (number, step) in behaviour.steps.iter().enumerate() {
        if pending_from == Some(number) {
            runner.timeout = PENDING_TIMEOUT;
        }
        catch_panic(|| runner.step(step)).map_err(|error| Failure {
            step: Some(number),
            text: format!(
                "  {}:{}: {}",
                behaviour.file,
                step.line,
                error.replace('\n', "\n    ")
            ),
        })?;
    }
    Ok(())
}

/// Converts a panic into an error, because the harness panics when a wait times out.
fn catch_panic<T>(act: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let result = catch_unwind(AssertUnwindSafe(act));
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(text.unwrap_or("panic without a message").to_owned())
    })
}

impl Runner {
    fn step(&mut self, step: &Step) -> Result<(), String> {
        match &step.kind {
            StepKind::Action(action) => self
                .act(action)
                .map_err(|error| format!("{action}: {error}")),
            StepKind::Request(request) => self.request(request),
            StepKind::TestedBy(file, name) => tested_by(file, name),
        }
    }

    fn fixture(&mut self) -> Result<&mut Fixture, String> {
        self.fixture
            .as_mut()
            .ok_or_else(|| "this step needs nodes".to_owned())
    }

    fn act(&mut self, action: &str) -> Result<(), String> {
        let timeout = self.timeout;
        let (word, rest) = action.split_once(' ').unwrap_or((action, ""));
        let words: Vec<&str> = rest.split(' ').collect();
        match (word, words.as_slice()) {
            ("until", [""]) => self.mode = SendMode::Until,
            ("times", [times, "at", "once", at_once]) => {
                let (Ok(times), Ok(at_once)) = (times.parse(), at_once.parse()) else {
                    return Err("invalid count".to_owned());
                };
                self.mode = SendMode::Times { times, at_once };
            }
            ("keep", [name]) => {
                let body = self.last.body.clone();
                self.fixture()?.keep(name, body)?;
            }
            ("leader", [""]) => self.fixture()?.find_leader(timeout)?,
            ("identical", [""]) => self.fixture()?.identical(),
            ("restart", ["all"]) => self.fixture()?.restart_all(timeout)?,
            ("database", [name, ..]) => {
                let sql = rest[name.len()..].trim();
                let name = name.strip_suffix(':').ok_or("expected NAME: SQL")?;
                self.fixture()?.make_database(name, sql)?;
            }
            (_, [node, ..]) => {
                let rest = rest[node.len()..].trim();
                return self.act_on(word, node, rest);
            }
            _ => return Err("unknown action".to_owned()),
        }
        Ok(())
    }

    /// Runs an action on one node.
    fn act_on(&mut self, word: &str, node: &str, rest: &str) -> Result<(), String> {
        let timeout = self.timeout;
        let fixture = self.fixture()?;
        let node = fixture.node(node)?;
        let rest = Pattern::parse(rest)?.text(&fixture.variables)?;
        match word {
            "start" if rest.is_empty() => fixture.start(node, None),
            "start" => fixture.start(node, Some(rest.strip_prefix("with ").ok_or("with FLAGS")?)),
            "kill" => fixture.kill(node),
            "stop" => fixture.stop(node)?,
            "ready" => fixture.wait_ready(node, timeout)?,
            "move" => fixture.move_node(node),
            "ends" => {
                let text = rest
                    .strip_prefix("saying ")
                    .ok_or("expected: saying TEXT")?;
                fixture.wait_failure(node, text, timeout)?;
            }
            "exists" | "absent" => {
                let path = fixture.in_data_dir(node, &rest);
                if path.exists() != (word == "exists") {
                    return Err(format!("{} exists: {}", path.display(), path.exists()));
                }
            }
            "write" => {
                let (path, text) = rest.split_once(" | ").ok_or("PATH | text")?;
                let path = fixture.in_data_dir(node, path);
                let folder = path.parent().ok_or("the path has no parent directory")?;
                std::fs::create_dir_all(folder).map_err(|error| error.to_string())?;
                std::fs::write(path, text).map_err(|error| error.to_string())?;
            }
            _ => return Err("unknown action".to_owned()),
        }
        Ok(())
    }

    fn request(&mut self, request: &Request) -> Result<(), String> {
        let mode = std::mem::replace(&mut self.mode, SendMode::Once);
        let deadline = Instant::now() + self.timeout;
        let fixture = self.fixture()?;
        let exchange = Exchange::new(fixture, request)?;
        let (response, captured) = match mode {
            SendMode::Once => exchange.once()?,
            SendMode::Times { times, at_once } => exchange.times(times, at_once)?,
            SendMode::Until => loop {
                match exchange.once() {
                    Ok(good) => break good,
                    Err(error) if Instant::now() > deadline => {
                        return Err(format!("timed out; last error: {error}"));
                    }
                    Err(_) => std::thread::sleep(POLL_INTERVAL),
                }
            },
        };
        fixture.variables.extend(captured);
        self.last = response;
        Ok(())
    }
}

/// A prepared request and its expected response.
struct Exchange<'a> {
    fixture: &'a Fixture,
    request: &'a Request,
    http_request: HttpRequest,
    node: usize,
}

impl<'a> Exchange<'a> {
    fn new(fixture: &'a Fixture, request: &'a Request) -> Result<Self, String> {
        let variables = &fixture.variables;
        let body = match &request.body {
            Body::None => None,
            Body::Text(text) => Some(text.text(variables)?.into_bytes()),
            Body::File(name) => {
                let file = fixture.files.get(name).ok_or("unknown file")?;
                Some(file.clone())
            }
        };
        let mut headers = Vec::new();
        for (name, value) in &request.headers {
            headers.push((name.clone(), value.text(variables)?));
        }
        let typed = headers
            .iter()
            .any(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        if !typed && matches!(request.body, Body::Text(_)) {
            headers.push(("Content-Type".to_owned(), "application/json".to_owned()));
        }
        let http_request = HttpRequest {
            method: request.method.clone(),
            target: request.target.text(variables)?,
            headers,
            body,
        };
        Ok(Self {
            node: fixture.node(&request.node)?,
            http_request: http_request.with_credentials(request.credentials.as_deref()),
            fixture,
            request,
        })
    }

    /// Sends the request, and retries while the node reports that there is no leader. Such a
    /// request had no effect, and a busy machine can lose its leader briefly.
    fn once(&self) -> Result<(Response, Variables), String> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        loop {
            match self.attempt() {
                Err((_, true)) if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                ended => return ended.map_err(|(error, _)| error),
            }
        }
    }

    /// Sends the request once. The flag in an error is set if the response was "leader not found".
    fn attempt(&self) -> Result<(Response, Variables), (String, bool)> {
        let address = self.fixture.address(self.node);
        let shown = format!("{} {}", self.http_request.method, self.http_request.target);
        let response = self.http_request.send(address);
        let response =
            response.map_err(|error| (format!("{shown}: no response: {error}"), false))?;
        let context = Context {
            variables: &self.fixture.variables,
            address,
            has_users: self.fixture.has_users(),
        };
        let compared = self.request.expected.compare(&response, &context);
        match compared {
            Ok(captured) => Ok((response, captured)),
            Err(error) => {
                let has_no_leader =
                    response.status == 503 && response.body == b"leader not found\n";
                Err((format!("{shown}\n{error}"), has_no_leader))
            }
        }
    }

    /// Sends the request `times` times from `at_once` threads. Every response must match.
    fn times(&self, times: usize, at_once: usize) -> Result<(Response, Variables), String> {
        let taken = AtomicUsize::new(0);
        let client = || {
            let mut last = Err("the request was never sent".to_owned());
            while taken.fetch_add(1, Ordering::Relaxed) < times {
                last = Ok(self.once()?);
            }
            last
        };
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..at_once).map(|_| scope.spawn(client)).collect();
            let ended = clients.into_iter().map(|client| {
                client
                    .join()
                    .unwrap_or_else(|_| Err("a client panicked".to_owned()))
            });
            let mut ended: Vec<_> = ended.collect::<Result<_, _>>()?;
            ended.pop().ok_or_else(|| "no client".to_owned())
        })
    }
}

/// Checks that the named test exists and is not ignored.
pub(crate) fn tested_by(file: &str, name: &str) -> Result<(), String> {
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let programs = std::fs::read_dir(programs).map_err(|error| error.to_string())?;
    let mut paths = programs
        .flatten()
        .map(|it| it.path().join(file).with_extension("rs"));
    let text = paths.find_map(|path| std::fs::read_to_string(path).ok());
    let text = text.ok_or_else(|| format!("no test binary has a module {file}"))?;
    is_test_in(&text, name).map_err(|error| format!("{file}: {error}"))
}

/// Checks that the source text defines an enabled test with this name.
pub(crate) fn is_test_in(text: &str, name: &str) -> Result<(), String> {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let declared = [format!("fn {name}("), format!("async fn {name}(")];
    let position = lines
        .iter()
        .position(|line| declared.iter().any(|start| line.starts_with(start)));
    let position = position.ok_or_else(|| format!("no function {name}"))?;
    let attributes = lines[..position].iter().rev();
    let attributes: Vec<_> = attributes
        .take_while(|line| line.starts_with("#[") || line.starts_with("///"))
        .collect();
    let is_test = |line: &&&&str| line.starts_with("#[test]") || line.starts_with("#[tokio::test");
    if !attributes.iter().any(|line| is_test(&line)) {
        return Err(format!("{name} is not a test"));
    }
    // An ignored test still runs in CI if its reason names that command.
    if attributes
        .iter()
        .any(|line| line.starts_with("#[ignore") && !line.contains("cargo test-all"))
    {
        return Err(format!("{name} is ignored"));
    }
    Ok(())
}
