//! Encryption with age.

use std::fs;
use std::path::Path;
use std::process::Command;

use wal_tests::process::run;
use wal_tests::third_party::Setup;

use super::fixture::{Archive, assert_contains, insert, printed, start, wait_problem};

#[test]
fn age_decrypts_archive_across_key_rotation() {
    if !Setup::new("age").has(&[&["age", "--version"]]) {
        return;
    }
    let archive = Archive::new();
    let [key, new, identities] =
        ["key", "new", "identities"].map(|it| archive.path(it).display().to_string());
    printed(&run(&["archive", "keygen", &key])).unwrap();
    printed(&run(&["archive", "keygen", &new])).unwrap();
    let flags = ["-archive-key", &key];
    let mut cluster = archive.start(1, &flags);
    insert(&mut cluster, 1);
    archive.wait_rows(&mut cluster, &flags, &[1]);
    assert_contains(&archive.restore(&[]).unwrap_err(), "--archive-key");

    // A node with only the new key must not start an unrelated timeline.
    let [old_text, new_text] = [&key, &new].map(|file| fs::read_to_string(file).unwrap());
    cluster.kill(0);
    fs::write(&key, &new_text).unwrap();
    start(&mut cluster);
    wait_problem(&mut cluster, "archive", "different key");
    assert_contains(&archive.restore(&flags).unwrap_err(), "earlier keys");

    cluster.kill(0);
    fs::write(&key, new_text + &old_text).unwrap();
    start(&mut cluster);
    insert(&mut cluster, 2);
    archive.wait_rows(&mut cluster, &flags, &[1, 2]);
    fs::write(&identities, run(&["archive", "identity", &key]).stdout).unwrap();
    let decrypt = |identity: &str, object: &Path| {
        let output = Command::new("age")
            .args(["-d", "-i", identity])
            .arg(object)
            .output();
        printed(&output.unwrap()).unwrap()
    };
    assert!(decrypt(&identities, &archive.objects("ltx/9")[0]).starts_with("LTX1"));
    assert_contains(
        &decrypt(&new, &archive.log_objects().pop().unwrap()),
        "WALAR",
    );
}
