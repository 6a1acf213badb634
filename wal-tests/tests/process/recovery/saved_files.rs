//! An operator's files, saved again as editors save them.

use std::fs;
use std::path::Path;

use serde_json::json;
use wal_tests::certificates::CertificateAuthority;
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::query;
use wal_tests::process::run;

use super::fixture::{self, Archive, assert_contains, printed, start, wait_healthy};
use super::mistakes::command;

const BOM: &str = "\u{feff}";

/// The bytes of `text` from Notepad, from PowerShell, and with blank lines around it.
fn savings(text: &str) -> [Vec<u8>; 3] {
    let windows = format!("{BOM}{}", text.replace('\n', "\r\n"));
    let wide = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [windows.into(), wide, format!("\n \n{text}\n\n").into()]
}

fn wallaby(arguments: &[&str]) -> Result<String, String> {
    printed(&run(arguments))
}

fn text_of(path: &Path) -> String {
    path.display().to_string()
}

#[test]
fn settings_keys_and_certificates_are_accepted_or_name_their_encoding() {
    let archive = Archive::new();
    let path = |name: &str| text_of(&archive.path(name));
    wallaby(&["keygen", &path("cluster-key")]).unwrap();
    wallaby(&["archive", "keygen", &path("archive-key")]).unwrap();
    let authority = CertificateAuthority::new("ca");
    let issued = authority.issue("node");
    fs::write(path("http-cert"), issued.certificate).unwrap();
    fs::write(path("http-key"), issued.key).unwrap();
    let backup = json!({"version": 1, "type": "file", "interval": "1h",
                        "sub": {"dir": path(""), "name": "db"}});
    for (name, text) in [
        ("auth", r#"[{"username": "a", "password": "b"}]"#),
        ("auto-backup", &backup.to_string()),
        ("cdc-config", r#"{"endpoint": "stdout"}"#),
        ("config", "node-id = 'a'\n"),
    ] {
        fs::write(path(name), text).unwrap();
    }
    let names = "cluster-key archive-key http-cert http-key auth auto-backup cdc-config config";
    let flags = Vec::from_iter(names.split(' ').map(|it| format!("--{it}={}", path(it))));
    let data = path("data");
    let mut arguments = vec!["serve", "--check-config"];
    arguments.extend(flags.iter().map(String::as_str));
    arguments.push(&data);
    for name in names.split(' ') {
        let text = fs::read_to_string(path(name)).unwrap();
        for bytes in savings(&text) {
            fs::write(path(name), bytes).unwrap();
            wallaby(&arguments).unwrap();
        }
        // The bytes of this file are the key of an archive that 0.6.0 has written with it.
        if name != "archive-key" {
            fs::write(path(name), [b"# caf\xe9\n", text.as_bytes()].concat()).unwrap();
            assert_contains(&wallaby(&arguments).unwrap_err(), "save it as UTF-8");
        }
        fs::write(path(name), text).unwrap();
    }
}

#[test]
fn sql_and_the_file_of_auto_restore_give_the_same_rows() {
    let archive = Archive::new();
    let [script, config] = ["a.sql", "restore.json"].map(|name| text_of(&archive.path(name)));
    let cluster = ProcessCluster::start(1, &Formation::Join, &[]);
    let sql = "DROP TABLE IF EXISTS t;\nCREATE TABLE t AS\nSELECT 1 AS v, '\u{e9}' AS w;\n";
    for bytes in savings(sql) {
        fs::write(&script, bytes).unwrap();
        for arguments in [["import", &script], ["shell", &format!(".read {script}")]] {
            command(&cluster, &arguments);
            let rows = query(cluster.address(0), "default", "SELECT w FROM t");
            assert_eq!(rows, json!([["\u{e9}"]]));
            command(&cluster, &["shell", "DELETE FROM t"]);
        }
    }
    let classic = text_of(&archive.path("cr.sql"));
    fs::write(&classic, "SELECT 1;\r-- note\rDROP TABLE t;\r").unwrap();
    let error = wallaby(&["import", "-host", cluster.address(0), &classic]);
    assert_contains(&error.unwrap_err(), "a CR alone");
    let file = json!({"version": 1, "type": "file",
                      "sub": {"dir": archive.path(""), "name": "a.sql"}});
    for bytes in savings(&file.to_string()) {
        fs::write(&config, bytes).unwrap();
        let mut copy = ProcessCluster::start(1, &Formation::Join, &["-auto-restore", &config]);
        assert_eq!(fixture::rows(&mut copy), [1]);
    }
}

#[test]
fn new_archive_takes_the_identity_from_any_saving_and_no_plain_secret() {
    let archive = Archive::new();
    let [key, safe, data] = ["key", "safe", "data"].map(|name| text_of(&archive.path(name)));
    wallaby(&["keygen", &key]).unwrap();
    let error = wallaby(&[
        "serve",
        "-archive",
        &archive.url,
        "-archive-key",
        &key,
        &data,
    ]);
    assert_contains(&error.unwrap_err(), "no age identity");

    wallaby(&["archive", "keygen", &safe]).unwrap();
    let text = fs::read_to_string(&safe).unwrap();
    let mut cluster = archive.prepare(1, &["-archive-key", &key]);
    for (bytes, row) in savings(&text).into_iter().zip(1..) {
        fs::write(&key, bytes).unwrap();
        start(&mut cluster);
        fixture::insert(&mut cluster, row);
        archive.wait_rows(
            &mut cluster,
            &["-archive-key", &safe],
            &Vec::from_iter(1..=row),
        );
        assert_eq!(fixture::problems(&cluster).unwrap(), []);
        cluster.stop(0);
    }
}

#[test]
fn archive_keeps_the_key_that_was_derived_from_the_bytes_of_its_file() {
    let archive = Archive::new();
    let [key, derived] = ["key", "derived"].map(|name| text_of(&archive.path(name)));
    wallaby(&["archive", "keygen", &key]).unwrap();
    let marked = format!("{BOM}{}", fs::read_to_string(&key).unwrap());
    fs::write(&key, marked).unwrap();
    // The last identity is the only one that 0.6.0 takes from a file of one line.
    let identities = wallaby(&["archive", "identity", &key]).unwrap();
    fs::write(&derived, identities.lines().last().unwrap()).unwrap();
    let mut cluster = archive.start(1, &["-archive-key", &derived]);
    fixture::insert(&mut cluster, 1);
    archive.wait_rows(&mut cluster, &["-archive-key", &key], &[1]);
    cluster.stop(0);
    crate::health::set_flag(&mut cluster, 0, "-archive-key", Some(&key));
    start(&mut cluster);
    fixture::insert(&mut cluster, 2);
    archive.wait_rows(&mut cluster, &["-archive-key", &derived], &[1, 2]);
    cluster.wait_problem(0, "archive_key", &["no age identity"]);
    wait_healthy(&mut cluster);
}
