//! `wallaby setup`: the cluster that its files start, and what later runs keep.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rcgen::{CertificateParams, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustix::process::Signal;
use serde_json::Value;
use wal_tests::certificates::CertificateAuthority;
use wal_tests::mount::wait;
use wal_tests::process::{Process, binary};
use wal_tests::third_party::are_installed;
use wal_tests::{ports, scratch};

/// Runs `wallaby` in `dir`. Returns its output, and on failure also its error.
fn run(dir: &Path, line: &str) -> Result<String, String> {
    let mut command = Command::new(binary());
    command
        .args(line.split(' '))
        .current_dir(dir)
        .stdin(Stdio::null());
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    if output.status.success() {
        return Ok(text);
    }
    Err(text + &String::from_utf8(output.stderr).unwrap())
}

fn setup(dir: &Path, arguments: &str) -> Value {
    let line = format!("setup -json -out prod {arguments}");
    serde_json::from_str(&run(dir, line.trim_end()).unwrap()).unwrap()
}

/// The content of each file below `dir`, by its relative path.
fn files(dir: &Path) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            let inner = files(&entry.path()).into_iter();
            found.extend(inner.map(|(inner, text)| (format!("{name}/{inner}"), text)));
        } else {
            found.insert(name, fs::read_to_string(entry.path()).unwrap());
        }
    }
    found
}

/// Copies the folder of `host`, an entry of setup's result, to a "machine" of its own.
fn deploy(dir: &Path, host: &Value) -> std::path::PathBuf {
    let id = host["id"].as_str().unwrap();
    let machine = dir.join(id);
    fs::create_dir_all(&machine).unwrap();
    for name in files(&dir.join("prod").join(id)).keys() {
        fs::copy(dir.join("prod").join(id).join(name), machine.join(name)).unwrap();
    }
    machine
}

fn start(dir: &Path, host: &Value) -> Process {
    let machine = deploy(dir, host);
    let mut command = Command::new(binary());
    command
        .args(["serve", "-config", "wallaby.toml", "data"])
        .current_dir(&machine);
    Process::spawn(command, &machine.join("log"))
}

#[test]
fn keys_use_the_curve_with_cheap_handshakes() {
    let scratch = scratch::on_disk();
    setup(scratch.path(), "--archive s3://bucket/prod db1.internal");
    let files = files(&scratch.path().join("prod"));
    for name in ["ca.key", "db1.internal/http.key"] {
        let key = KeyPair::from_pem(&files[name]).unwrap();
        assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256, "{name}");
    }
}

#[test]
fn files_start_a_secure_cluster_that_later_runs_extend() {
    let scratch = scratch::on_disk();
    let (dir, prod) = (scratch.path(), &scratch.path().join("prod"));
    let [a, b, c, d] = ["127.0.0.1", "127.0.0.1", "127.0.0.1", "127.0.0.1"]
        .map(|name| format!("{name}:{}", ports::reserve_consecutive(2)));
    let first = setup(
        dir,
        &format!("-archive file://{}/archive {a} {b} {c}", dir.display()),
    );
    let mut nodes = Vec::from_iter((0..3).map(|node| start(dir, &first["hosts"][node])));
    run(dir, "init -config prod/admin.toml").unwrap();
    let sql = "CREATE/**/TABLE/**/t(v);INSERT/**/INTO/**/t/**/VALUES(4242)";
    run(dir, &format!("shell -config prod/app.toml {sql}")).unwrap();
    for line in [
        "backup b.db -config prod/app.toml",
        &format!("members -host {a} -ca-cert prod/ca.crt"),
    ] {
        let error = run(dir, line).unwrap_err();
        assert!(
            error.contains("--user") || error.contains("permission"),
            "{error}"
        );
    }

    let before = files(prod);
    let second = setup(dir, &d);
    let after = files(prod);
    for (name, text) in &before {
        if name.ends_with("http.crt") || name == "haproxy.cfg" {
            assert_ne!(after[name], *text, "{name}");
        } else if !name.ends_with(".toml") {
            assert_eq!(after[name], *text, "{name}");
        }
    }
    for name in after.keys().filter(|name| *name != "ca.crt") {
        let mode = prod.join(name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
        assert!(name == "ca.key" || after[name] != after["ca.key"], "{name}");
    }

    // Only the first node gets its renewed certificate.
    nodes.push(start(dir, &second["hosts"][3]));
    let log = deploy(dir, &second["hosts"][0]).join("log");
    wait("the renewed certificate", || {
        fs::read_to_string(&log)
            .unwrap()
            .contains("reloaded the HTTP certificate")
    });
    let select = format!("shell -config prod/app.toml -host https://{d} SELECT*FROM/**/t");
    wait("the new node", || {
        run(dir, &select).is_ok_and(|rows| rows.contains("4242"))
    });
    let status = run(dir, "status -wait -json -config prod/admin.toml").unwrap();
    let status: Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 4, "{status}");
    if are_installed(&["curl"]) {
        let url = format!(
            "{}/db/query?q=SELECT*FROM+t",
            first["url"].as_str().unwrap()
        );
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--cacert", "ca.crt", &url])
            .current_dir(prod);
        let output = curl.output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("4242"),
            "{output:?}"
        );
    }
}

#[test]
fn later_runs_keep_edits_and_lose_no_secret() {
    let scratch = scratch::on_disk();
    let (dir, prod) = (scratch.path(), &scratch.path().join("prod"));
    for line in [
        "",
        " a b,c",
        " a -archive bucket/path",
        " a -remove b",
        " a_1 a:1",
    ] {
        run(dir, &format!("setup -out prod{line}")).unwrap_err();
        assert!(!prod.exists(), "{line}");
    }
    setup(dir, "a b");
    let edited = format!("# Mine.\nfk = true\n{}", files(prod)["b/wallaby.toml"]);
    fs::write(prod.join("b/wallaby.toml"), edited).unwrap();
    run(dir, "user remove * -auth prod/users.json").unwrap();
    assert!(!files(prod)["a/users.json"].contains("ready"));
    setup(dir, "-remove a fd00::1 -archive s3://bucket/path");
    let good = files(prod);
    let config = &good["b/wallaby.toml"];
    assert!(config.starts_with("# Mine.\nfk = true\n"), "{config}");
    assert!(
        config.contains(r#"join = ["b:4002", "[fd00::1]:4002"]"#),
        "{config}"
    );
    assert!(config.contains("archive-key = "), "{config}");
    assert!(!good["admin.toml"].contains("//a:"));
    assert_eq!(good["b/users.json"], good["users.json"]);
    for host in ["b", "fd00__1"] {
        run(
            dir,
            &format!("serve -check-config -config prod/{host}/wallaby.toml data"),
        )
        .unwrap();
    }

    for (name, content, expected) in [
        ("cluster.key", None, "cluster.key is missing"),
        ("archive.key", None, "archive.key is missing"),
        ("users.json", None, "users.json is missing"),
        ("ca.key", None, "without ca.crt and ca.key"),
        ("ca.crt", None, "without ca.crt and ca.key"),
        (
            "ca.key",
            Some(&*good["b/http.key"]),
            "is not the CA of ca.key",
        ),
        ("users.json", Some("["), "is invalid"),
        ("b/users.json", Some("[]"), "differs from its original"),
        ("b/archive.key", Some("other"), "differs from its original"),
        (
            "b/wallaby.toml",
            Some("cluster-name = 'staging'"),
            "another cluster name",
        ),
    ] {
        match content {
            Some(content) => fs::write(prod.join(name), content).unwrap(),
            None => fs::remove_file(prod.join(name)).unwrap(),
        }
        let before = files(prod);
        let error = run(dir, "setup -out prod c").unwrap_err();
        assert!(error.contains(expected), "{name}: {error}");
        assert!(files(prod) == before, "{name}");
        fs::write(prod.join(name), &good[name]).unwrap();
    }
}

#[test]
fn own_certificates_are_kept() {
    let scratch = scratch::on_disk();
    let (dir, prod) = (scratch.path(), &scratch.path().join("prod"));
    let own = CertificateAuthority::new("company").issue("a");
    fs::create_dir_all(prod.join("a")).unwrap();
    fs::write(prod.join("a/http.crt"), &own.certificate).unwrap();
    fs::write(prod.join("a/http.key"), &own.key).unwrap();
    fs::write(prod.join("users.json"), "[]").unwrap();
    setup(dir, "a");
    let found = files(prod);
    assert_eq!(
        (&found["a/http.crt"], &found["a/http.key"]),
        (&own.certificate, &own.key)
    );
    assert!(!found.contains_key("ca.crt") && !found["admin.toml"].contains("ca-cert"));
    assert_eq!(found["a/users.json"], "[]");

    // The operator has used the generated CA to add the name of a load balancer.
    fs::remove_dir_all(prod).unwrap();
    setup(dir, "a");
    let found = files(prod);
    let [ca_key, key] = ["ca.key", "a/http.key"].map(|it| KeyPair::from_pem(&found[it]).unwrap());
    let issuer = Issuer::from_ca_cert_pem(&found["ca.crt"], ca_key).unwrap();
    let names = CertificateParams::new(["a".to_owned(), "balancer".to_owned()]).unwrap();
    let own = names.signed_by(&key, &issuer).unwrap().pem();
    fs::write(prod.join("a/http.crt"), &own).unwrap();
    setup(dir, "a");
    assert_eq!(files(prod)["a/http.crt"], own);
}

#[test]
fn later_run_keeps_the_other_sections_of_the_balancer() {
    let scratch = scratch::on_disk();
    let (dir, file) = (scratch.path(), scratch.path().join("prod/haproxy.cfg"));
    setup(dir, "a");
    let own = "listen web\n    bind :80\n    server app app:8000\n";
    fs::write(&file, fs::read_to_string(&file).unwrap() + own).unwrap();
    setup(dir, "-balancer db.example.com a b c");
    let text = fs::read_to_string(file).unwrap();
    assert!(text.ends_with(own), "{text}");
    assert_eq!(text.matches("server b ").count(), 2, "{text}");
}

fn local_hosts(count: usize) -> String {
    let host = |_| format!("127.0.0.1:{}", ports::reserve_consecutive(2));
    Vec::from_iter((0..count).map(host)).join(" ")
}

#[test]
fn removed_user_stays_removed_after_recovery() {
    let scratch = scratch::on_disk();
    let dir = scratch.path();
    let archive = format!("-archive file://{}/archive", dir.display());
    let planned = setup(dir, &format!("{archive} {}", local_hosts(1)));
    let host = &planned["hosts"][0];
    let admin = |line: &str| run(dir, &format!("{line} -config prod/admin.toml")).unwrap();
    let mut node = start(dir, host);
    admin("init");
    let as_app = || run(dir, "shell -config prod/app.toml SELECT(1)");
    as_app().unwrap();
    let added = admin("user add analyst -p orders:data_read -generate -json");
    let added: Value = serde_json::from_str(&added).unwrap();
    admin("user remove app");
    admin("init");
    as_app().unwrap_err();
    node.signal(Signal::TERM);
    assert!(node.wait(Duration::from_secs(60)).success());
    fs::remove_dir_all(dir.join(host["id"].as_str().unwrap())).unwrap();

    let _node = start(dir, host);
    admin("init -recover -yes");
    admin("status -wait");
    let login = format!("-user analyst:{}", added["password"].as_str().unwrap());
    admin(&format!("shell {login} SELECT(1)"));
    let error = as_app().unwrap_err();
    assert!(error.contains("password"), "{error}");
}

/// The procedures of `security.md`, for a machine that has left with its files.
#[test]
fn cluster_key_and_ca_can_be_replaced() {
    let scratch = scratch::on_disk();
    let (dir, prod) = (scratch.path(), &scratch.path().join("prod"));
    let planned = setup(dir, &local_hosts(3));
    let hosts = planned["hosts"].as_array().unwrap();
    let mut nodes = Vec::from_iter(hosts.iter().map(|host| start(dir, host)));
    run(dir, "init -config prod/admin.toml").unwrap();
    run(dir, "shell -config prod/app.toml CREATE/**/TABLE/**/t(v)").unwrap();

    let before = files(prod);
    for name in before.keys() {
        let replaced = ["cluster.key", "ca.key", ".crt"];
        if replaced.iter().any(|end| name.ends_with(end)) {
            fs::remove_file(prod.join(name)).unwrap();
        }
    }
    run(dir, "keygen prod/cluster.key").unwrap();
    setup(dir, "");
    assert_ne!(files(prod)["ca.crt"], before["ca.crt"]);
    for (node, host) in nodes.iter_mut().zip(hosts) {
        node.signal(Signal::TERM);
        assert!(node.wait(Duration::from_secs(60)).success());
        *node = start(dir, host);
    }
    run(dir, "status -wait -config prod/admin.toml").unwrap();
    run(
        dir,
        "shell -config prod/app.toml INSERT/**/INTO/**/t/**/VALUES(1)",
    )
    .unwrap();
}
