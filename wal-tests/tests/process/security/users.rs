//! The users file: password formats, validation at startup, and reloading.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::process;
use wal_tests::scratch;

use crate::health::set_flag;
use crate::security::raw::{basic, connect, post, send};

/// A users file in its own temporary directory.
pub(crate) struct UsersFile {
    _dir: scratch::Dir,
    pub(crate) path: PathBuf,
}

impl UsersFile {
    pub(crate) fn new(users: &Value) -> Self {
        let dir = scratch::on_disk();
        let path = dir.path().join("users.json");
        fs::write(&path, users.to_string()).unwrap();
        Self { _dir: dir, path }
    }

    pub(crate) fn text(&self) -> &str {
        self.path.to_str().unwrap()
    }

    /// Replaces the file atomically.
    pub(crate) fn replace(&self, text: &str) {
        let new = self.path.with_extension("new");
        fs::write(&new, text).unwrap();
        fs::rename(&new, &self.path).unwrap();
    }
}

/// Returns a `*` entry with the permissions that the harness needs to monitor a node.
pub(crate) fn harness_user() -> Value {
    json!({"username": "*", "perms": ["ready", "status", "backup"]})
}

pub(crate) fn user(name: &str, perms: &[&str]) -> Value {
    json!({"username": name, "password": format!("{name}-secret"), "perms": perms})
}

/// Returns the `Authorization` header for a user created by [`user`].
pub(crate) fn as_user(name: &str) -> String {
    basic(name, &format!("{name}-secret"))
}

/// Returns the output of `wallaby hash-password` for `password`.
pub(crate) fn hashed(password: &str) -> String {
    let mut hashing = Command::new(process::binary())
        .arg("hash-password")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = hashing.stdin.take().unwrap();
    stdin.write_all(password.as_bytes()).unwrap();
    drop(stdin);
    let output = hashing.wait_with_output().unwrap();
    assert!(output.status.success());
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn hashed_and_plaintext_passwords_authenticate() {
    let hash = hashed("secret of ann\n");
    assert!(
        hash.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"),
        "{hash}"
    );
    let file = UsersFile::new(&json!([
        harness_user(),
        {"username": "ann", "password": hash, "perms": ["query"]},
        user("bob", &["query"]),
    ]));
    let cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", file.text()]);
    let address = cluster.address(0);
    let status_of = |header: &str| send(address, "GET /db/query?q=SELECT+1", &[header]).status;
    assert_eq!(status_of(&basic("ann", "secret of ann")), 200);
    assert_eq!(
        status_of(&basic("ann", "secret of ann")),
        200,
        "cached login"
    );
    assert_eq!(status_of(&as_user("bob")), 200);
    // The hash is not accepted as a password, and a cached login does not admit other passwords.
    assert_eq!(status_of(&basic("ann", &hash)), 401);
    assert_eq!(status_of(&basic("ann", "bob-secret")), 401);
    assert_eq!(status_of(&basic("bob", "ann-secret")), 401);
    assert_eq!(status_of(&basic("*", "")), 401);
    assert_eq!(status_of(&basic("", "")), 401);
    assert_eq!(status_of("Authorization: Bearer abc"), 401);
    assert_eq!(status_of(&basic("ann", "secret of ann")), 200);
    let log = cluster.log_text(0);
    let warned = |line: &&str| line.contains("plaintext passwords") && line.contains("users=1");
    assert_eq!(log.lines().filter(warned).count(), 1, "{log}");
    for secret in ["secret of ann", "bob-secret", "ann-secret", &hash] {
        assert!(!log.contains(secret), "{secret} in the log");
    }
    cluster.assert_healthy_logs();
}

#[test]
fn hash_password_rejects_empty_input() {
    let mut hashing = Command::new(process::binary());
    let hashing = hashing.arg("hash-password").stdin(Stdio::null());
    let output = hashing.output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(error.contains("the password is empty"), "{error}");
    assert!(output.stdout.is_empty());
}

#[test]
fn invalid_users_file_prevents_startup() {
    let dir = scratch::on_disk();
    let data = dir.path().join("data");
    let check = |path: &Path, expected: &str| {
        let arguments = [
            "serve",
            "-auth",
            path.to_str().unwrap(),
            data.to_str().unwrap(),
        ];
        let output = process::run(&arguments);
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains(expected), "{expected:?} is not in {error:?}");
        assert!(!error.contains("hunter2"), "{error}");
        assert!(!data.exists(), "the data directory must not be created");
    };
    check(&dir.path().join("none.json"), "none.json cannot be read: ");
    for (text, expected) in [
        ("", "is invalid at line 1, column 0: unexpected end of file"),
        (
            "[\n{\"username\" \"bob\"}]",
            "is invalid at line 2, column 13: invalid JSON",
        ),
        (
            "[\n\"hunter2\"]",
            "is invalid at line 2, column 9: expected an array of objects",
        ),
        (r#"{"username": "bob"}"#, "expected an array of objects"),
        (
            r#"[{"username": "bob", "password": 7}]"#,
            "expected an array of objects",
        ),
        (r#"[{"username": "a", "password": "b"}] x"#, "invalid JSON"),
        (
            r#"[{"username": "bob", "perms": ["all"]}]"#,
            "entry 1 (user \"bob\"): the user has no password",
        ),
        (
            r#"[{"username": "*"}, {"password": "hunter2"}]"#,
            "entry 2 (user \"\"): the username must not be empty",
        ),
        (
            r#"[{"username": "*", "time_limit": 5}]"#,
            "`time_limit` must be a duration with a unit",
        ),
        (r#"[{"libsql_level": "none"}]"#, "`libsql_level` must be"),
        (
            r#"[{"username": "a:b", "password": "hunter2"}]"#,
            "the username must not be empty or contain a colon",
        ),
        (
            r#"[{"username": "a", "password": "$argon2id$v=19$hunter2"}]"#,
            "entry 1 (user \"a\"): invalid password hash",
        ),
        (
            r#"[{"username": "a", "password": "$argon2i$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$x7cO0xR8XH0l3pZ9mMzq4Q"}]"#,
            "only argon2id is supported; create one with `wallaby hash-password`",
        ),
    ] {
        let path = dir.path().join("users.json");
        fs::write(&path, text).unwrap();
        check(&path, expected);
    }
    let many: Vec<Value> = (0..10_001).map(|n| user(&n.to_string(), &[])).collect();
    let path = dir.path().join("users.json");
    fs::write(&path, Value::from(many).to_string()).unwrap();
    check(&path, "has more than 10000 users");
    fs::write(&path, vec![b' '; (4 << 20) + 1]).unwrap();
    check(&path, "is larger than 4 MiB");
}

#[test]
fn users_file_reloads_unless_invalid() {
    let users = |bob: &[&str]| json!([harness_user(), user("bob", bob)]).to_string();
    let file = UsersFile::new(&json!([
        harness_user(),
        user("bob", &["query", "no-such-thing"])
    ]));
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", file.text()]);
    let address = cluster.address(0).to_owned();
    let create = || {
        let header = as_user("bob");
        post(
            &address,
            "/db/execute",
            &[&header],
            r#"["CREATE TABLE t(v)"]"#,
        )
        .status
    };
    assert!(cluster.log_text(0).contains("unknown permission"));
    assert_eq!(create(), 401);
    file.replace(&users(&["execute"]));
    cluster.wait("bob to be allowed to write", |_| match create() {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
    file.replace("[{");
    cluster.wait_log(0, "cannot reload the users file; keeping the current users");
    assert_eq!(create(), 200);
    let wait_health = |cluster: &mut ProcessCluster, is_failing| {
        cluster.wait("the check of the users file", |cluster| {
            let health = cluster.client().get(&address, "/status?key=health");
            let health = health.unwrap().body;
            let is_expected = health.contains("The users file is invalid") == is_failing;
            is_expected.then_some(()).ok_or(health)
        });
    };
    wait_health(&mut cluster, true);
    file.replace(&users(&[]));
    wait_health(&mut cluster, false);
    cluster.wait("bob to lose the permission", |_| match create() {
        401 => Ok(()),
        status => Err(status.to_string()),
    });
    let log = cluster.log_text(0);
    assert_eq!(log.matches("cannot reload").count(), 1, "{log}");
    cluster.assert_healthy_logs();
}

/// Sends a request on a keep-alive connection, and returns the status code.
fn request_on(stream: &mut TcpStream, host: &str, header: &str) -> u16 {
    let request = format!("GET /db/query?q=SELECT+1 HTTP/1.1\r\nHost: {host}\r\n{header}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    let head = String::from_utf8(head).unwrap().to_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).unwrap();
    head.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn removed_user_is_rejected_on_open_connection() {
    let users = |users: &[&str]| {
        let users = users.iter().map(|name| user(name, &["query"]));
        let all: Vec<Value> = std::iter::once(harness_user()).chain(users).collect();
        Value::from(all)
    };
    let file = UsersFile::new(&users(&["ann", "bob"]));
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &["-auth", file.text()]);
    let address = cluster.address(0).to_owned();
    let mut stream = connect(&address);
    let [ann, bob] = ["ann", "bob"].map(as_user);
    assert_eq!(request_on(&mut stream, &address, &ann), 200);
    assert_eq!(request_on(&mut stream, &address, &bob), 200);
    file.replace(&users(&["ann"]).to_string());
    cluster.wait("bob to be rejected", |_| {
        match request_on(&mut stream, &address, &bob) {
            401 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    assert_eq!(request_on(&mut stream, &address, &ann), 200);
    cluster.assert_healthy_logs();
}

#[test]
fn startup_warning_matches_security_settings() {
    let open = UsersFile::new(&json!([{"username": "*", "perms": ["all"]}]));
    let closed = UsersFile::new(&json!([harness_user(), user("bob", &["all"])]));
    for (file, expected) in [
        (&open, "HTTP is neither encrypted nor authenticated"),
        (
            &closed,
            "HTTP is not encrypted; passwords and data can be read",
        ),
    ] {
        let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &["-auth", file.text()]);
        let address = cluster.address(0).to_owned();
        let arguments = cluster.arguments(0);
        let flag = arguments
            .iter()
            .position(|flag| flag == "-http-addr")
            .unwrap();
        arguments[flag + 1] = address.replace("127.0.0.1", "0.0.0.0");
        arguments.splice(0..0, ["-http-adv-addr".to_owned(), address]);
        cluster.start_all(&Formation::Join);
        let log = cluster.log_text(0);
        let warnings: Vec<_> = log
            .lines()
            .filter(|line| line.contains(" HTTP is "))
            .collect();
        assert_eq!(warnings.len(), 1, "{log}");
        assert!(warnings[0].contains(expected), "{}", warnings[0]);
    }
}

#[test]
fn public_http_address_requires_users_or_opt_out() {
    let mut cluster = ProcessCluster::prepare(1, &Formation::Join, &[]);
    let address = cluster.address(0).to_owned();
    let public = address.replace("127.0.0.1", "0.0.0.0");
    set_flag(&mut cluster, 0, "-http-addr", Some(&public));
    set_flag(&mut cluster, 0, "-http-adv-addr", Some(&address));
    let arguments = cluster.arguments(0).clone();
    let mut check = Command::new(process::binary());
    let checked = check.arg("-check-config").args(arguments).output().unwrap();
    assert_eq!(checked.status.code(), Some(2));
    cluster.start_node(0);
    assert_eq!(cluster.wait_end(0).code(), Some(2));
    for error in [
        String::from_utf8(checked.stderr).unwrap(),
        cluster.log_text(0),
    ] {
        let ways = ["--auth FILE", "--auth off", "0.6.0 accepts both"];
        assert!(ways.iter().all(|way| error.contains(way)), "{error}");
    }
    assert!(!cluster.data_dir(0).exists());
    set_flag(&mut cluster, 0, "-auth", Some("off"));
    cluster.start_all(&Formation::Join);
}

#[test]
fn configuration_is_checked_beside_a_running_node() {
    let file = UsersFile::new(&json!([harness_user()]));
    let flags = ["-auth", file.text(), "-raft-heartbeat-timeout=1s"];
    let cluster = ProcessCluster::start(1, &Formation::Join, &flags);
    assert!(cluster.log_text(0).contains("raft-heartbeat-timeout"));
    let dir = cluster.data_dir(0).to_str().unwrap();
    let check = || process::run(&[&["serve", "-check-config"], &flags[..], &[dir]].concat());
    assert!(check().status.success());
    for flag in ["-cluster-key", "-extensions-path"] {
        let checked = process::run(&["serve", "-check-config", "-auth=off", flag, "/missing", dir]);
        assert!(!checked.status.success() && format!("{checked:?}").contains("/missing"));
    }
    let checked = process::run(&["serve", "-check-config", dir]);
    assert!(!checked.status.success() && format!("{checked:?}").contains("-auth is missing"));
    let mut bob = user("bob", &["all"]);
    bob["database"] = json!(["acme"]);
    file.replace(&json!([harness_user(), bob]).to_string());
    let hint = "the nearest known field is `databases`";
    let checked = check();
    assert!(
        !checked.status.success() && format!("{checked:?}").contains(hint),
        "{checked:?}"
    );
    cluster.wait_log(0, hint);
    assert_eq!(
        post(cluster.address(0), "/db/execute", &[&as_user("bob")], "[]").status,
        401
    );
}
