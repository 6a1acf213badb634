//! Commands without a URL, which reach the archive through a node.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{create, delete, execute, query, token};
use wal_tests::process::{binary, run};
use wallaby_archive::timestamp;

use super::fixture::{
    Archive, assert_contains, flip_bit, insert, printed, rows, rows_in, timeline, wait_healthy,
    wait_problem,
};
use crate::security::raw::{connect, send};
use crate::security::users::{UsersFile, as_user, harness_user, user};

fn new_key(archive: &Archive) -> String {
    let key = archive.path("key").display().to_string();
    printed(&run(&["archive", "keygen", &key])).unwrap();
    key
}

/// Runs `wallaby` with the words of `line`, against `host`.
fn wallaby(host: &str, line: &str) -> Result<String, String> {
    printed(&run(&Vec::from_iter(
        line.split(' ').chain(["-host", host]),
    )))
}

/// Runs the command that `wallaby status` prints and that starts with `start`, in a shell.
#[track_caller]
pub(super) fn follow_remedy(cluster: &mut ProcessCluster, start: &str) -> Result<String, String> {
    let command = cluster.wait(start, |cluster| {
        let status = wallaby(cluster.address(0), "status").unwrap_or_else(|text| text);
        let remedies = status.lines().filter(|line| line.contains("Remedy: "));
        let mut quoted = remedies.flat_map(|line| line.split('`'));
        let found = quoted.find(|it| it.starts_with(start)).map(str::to_owned);
        found.ok_or(status.clone())
    });
    let line = format!("{}/{command}", binary().parent().unwrap().display());
    printed(&Command::new("sh").args(["-c", &line]).output().unwrap())
}

#[test]
fn tables_are_restored_without_url_or_key() {
    let archive = Archive::new();
    let key = new_key(&archive);
    let mut cluster = archive.start(1, &["-archive-key", &key]);
    let host = cluster.address(0).to_owned();
    // The archive alone cannot tell which of two databases with one name is meant.
    create(&host, "acme");
    wallaby(&host, "archive snapshot -database acme").unwrap();
    delete(&host, "acme");
    create(&host, "acme");
    for name in ["default", "acme"] {
        execute(&host, name, "CREATE TABLE t AS SELECT 1 AS v");
        let file = archive.path(name);
        let download = format!("restore -database {name} -output {}", file.display());
        cluster.wait("the table to be archived", |_| {
            drop(fs::remove_file(&file));
            let output = wallaby(&host, &download)?;
            (rows_in(&file, "t") == [1]).then_some(()).ok_or(output)
        });
        let before = super::fixture::now();
        execute(
            &host,
            name,
            "DROP TABLE t; CREATE TABLE later AS SELECT 2 AS v",
        );
        let restore = format!("restore -database {name} -at {before} -tables t");
        wallaby(&host, &restore).unwrap();
        let both = query(&host, name, "SELECT t.v, later.v FROM t, later");
        assert_eq!(both, json!([[1, 2]]));
    }
    assert_contains(&wallaby(&host, "verify").unwrap(), "Done for all");
    cluster.wait("the same list as with the URL", |_| {
        let direct = archive.run(&["restore", "-list", "-archive-key", &key])?;
        let relayed = wallaby(&host, "restore -list")?;
        (direct == relayed).then_some(()).ok_or(direct + &relayed)
    });
    for (line, error) in [
        ("restore -yes", "name a backup file"),
        ("restore -list -archive-key key", "needs the archive's URL"),
        ("restore -list -database ghost", "ghost; it has default, "),
        ("archive rename -cluster-name other", "the archive's URL"),
    ] {
        assert_contains(&wallaby(&host, line).unwrap_err(), error);
    }
    for line in [
        "verify",
        "archive acknowledge",
        "archive select -timeline 1",
    ] {
        let error = wallaby(&format!("{host}/d/ghost"), line).unwrap_err();
        assert_contains(&error, "no database named ghost");
    }

    let bare = ProcessCluster::start(1, &Formation::Join, &[]);
    let error = wallaby(bare.address(0), "verify").unwrap_err();
    assert_contains(&error, "has no --archive");
    wallaby(&format!("{},{host}", bare.address(0)), "restore -list").unwrap();
}

#[test]
fn both_restore_commands_take_all_options() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    let host = cluster.address(0).to_owned();
    archive.extend(&mut cluster, 1);
    let at = format!("-at={}", super::fixture::now());
    archive.extend(&mut cluster, 2);

    let whole = format!("restore {at}");
    assert_contains(&wallaby(&host, &whole).unwrap_err(), "add --yes");
    assert_eq!(rows(&mut cluster), [1, 2]);
    let output = wallaby(&host, &format!("{whole} -yes")).unwrap();
    assert_eq!(rows(&mut cluster), [1]);
    let position = output.split_whitespace().last().unwrap();
    wallaby(&host, &format!("restore -position {position} -yes")).unwrap();
    assert_eq!(rows(&mut cluster), [1, 2]);

    let too_early = run(&["restore", "-yes", "-at", "2 days ago", "-host", &host]);
    let then = timestamp::text(timestamp::of(
        SystemTime::now() - Duration::from_secs(48 * 3600),
    ));
    assert_contains(&printed(&too_early).unwrap_err(), &then[..10]);

    create(&host, "acme");
    let error = wallaby(&host, &format!("{whole} -yes")).unwrap_err();
    assert_contains(&error, "several databases");
    let error = wallaby(&host, &whole).unwrap_err();
    assert_contains(&error, "add --yes");
    assert_contains(&error, "also add --database");
    let error = wallaby(&host, &format!("{whole} -tables orders")).unwrap_err();
    assert_contains(&error, r#"database "default" has no table orders"#);
    let table = format!("database restore default -tables t {at}");
    let unconfirmed = run(&Vec::from_iter(table.split(' ').chain(["-host", &host])));
    let error = printed(&unconfirmed).unwrap_err();
    assert_contains(&error, "add --yes");
    assert_contains(&error, "TO REMOVE");
    assert_eq!(rows(&mut cluster), [1, 2]);
    wallaby(&format!("{host}/d/acme"), &format!("{table} -yes")).unwrap();
    assert_eq!(rows(&mut cluster), [1]);
}

#[test]
fn remedies_work_as_printed_on_an_encrypted_archive() {
    let archive = Archive::new();
    let key = new_key(&archive);
    let flags = ["-archive-key", &key];
    let mut cluster = archive.start(1, &flags);
    let host = cluster.address(0).to_owned();
    for last in 1..=3 {
        insert(&mut cluster, last);
        archive.wait_rows(&mut cluster, &flags, &Vec::from_iter(1..=last));
    }
    let mut clone = archive.start(1, &flags);
    insert(&mut clone, 100);
    let rival = timeline(&mut clone);
    let of_rival = ["-archive-key", &key, "-timeline", &rival];
    archive.wait_rows(&mut clone, &of_rival, &[1, 2, 3, 100]);
    drop(clone);
    insert(&mut cluster, 4);
    follow_remedy(&mut cluster, "wallaby archive select").unwrap();
    archive.wait_rows(&mut cluster, &flags, &[1, 2, 3, 4]);
    wait_healthy(&mut cluster);

    wallaby(&host, "archive snapshot").unwrap();
    let objects = archive.log_objects();
    let damaged = &objects[objects.len() / 2];
    flip_bit(damaged, fs::read(damaged).unwrap().len() - 1);
    let error = wallaby(&host, "verify").unwrap_err();
    assert_contains(&error, &format!("{} is corrupt", damaged.display()));
    wait_problem(&mut cluster, "archive_verification", "failed verification");
    follow_remedy(&mut cluster, "wallaby verify").unwrap_err();
    follow_remedy(&mut cluster, "wallaby archive acknowledge").unwrap();
    wallaby(&host, "verify").unwrap();
    wait_healthy(&mut cluster);
    assert_eq!(rows(&mut cluster), [1, 2, 3, 4]);
    let other = format!("restore -timeline {rival} -database default -yes");
    wallaby(&host, &other).unwrap();
    assert_eq!(rows(&mut cluster), [1, 2, 3, 100]);
}

/// Tries to read what is not the archive's, and to change what is.
fn assert_confined(archive: &Archive, cluster: &ProcessCluster, admin: &str, key: &str) {
    let request = |method: &str, rest: &str| {
        let path = format!("/wallaby/archive{rest}");
        let response = cluster
            .client()
            .send(method, admin, &path, &[], &Value::Null);
        response.unwrap()
    };
    let secret = fs::read_to_string(key).unwrap();
    for stray in ["backup.db", "timelines/notes", "wallaby/notes"] {
        fs::write(archive.path("archive").join(stray), &secret).unwrap();
    }
    let absolute = format!("/{key}");
    let outside = [
        "../key",
        "timelines/../../key",
        "%252e%252e/key",
        &absolute,
        "",
    ];
    for key in outside
        .iter()
        .chain(&["backup.db", "timelines/notes", "wallaby/notes"])
    {
        for read in ["get", "head", "list", "children"] {
            assert_eq!(
                request("GET", &format!("?{read}={key}")).status,
                400,
                "{key}"
            );
        }
    }
    for listing in ["?children=timelines", "?list=wallaby"] {
        let listed = request("GET", listing).body;
        assert!(
            listed.contains("object") && !listed.contains("notes"),
            "{listed}"
        );
    }
    let snapshot = archive.objects("ltx/9").remove(0);
    let snapshot = snapshot.strip_prefix(archive.path("archive")).unwrap();
    let own = [
        "timelines/cluster-name",
        "timelines/1.history",
        "timelines/1-9-window_start.tag",
    ];
    for key in own
        .iter()
        .chain(&outside)
        .chain([&snapshot.to_str().unwrap()])
    {
        for method in ["PUT", "DELETE"] {
            assert_eq!(
                request(method, &format!("/mark?key={key}")).status,
                400,
                "{key}"
            );
        }
    }
    std::os::unix::fs::symlink(key, archive.path("archive/timelines/lost.1.mark")).unwrap();
    let linked = request("GET", "?get=timelines/lost.1.mark").body;
    assert!(
        linked.contains("failed") && !linked.contains(secret.trim()),
        "{linked}"
    );
}

#[test]
fn relay_serves_only_administrators_and_only_the_archive() {
    let archive = Archive::new();
    let key = new_key(&archive);
    let mut tenant = user("tenant", &["all"]);
    tenant["databases"] = json!(["acme", "default"]);
    let reader = user("reader", &["backup", "databases"]);
    let users = UsersFile::new(&json!([
        harness_user(),
        user("admin", &["all"]),
        tenant,
        reader
    ]));
    let flags = [
        "-archive-key",
        &key,
        "-auth",
        users.text(),
        "-cluster-name=own",
    ];
    let mut cluster = archive.start(1, &flags);
    let host = cluster.address(0).to_owned();
    let admin = format!("admin:admin-secret@{host}");
    create(&admin, "acme");
    wallaby(&admin, "archive snapshot").unwrap();

    let jwt = token(&admin, "acme");
    for header in [format!("Authorization: Bearer {jwt}"), as_user("tenant")] {
        for prefix in ["", "/d/acme", "/d/default"] {
            for (method, rest) in [("GET", "?children=timelines"), ("PUT", "/mark?key=name")] {
                let line = format!("{method} {prefix}/wallaby/archive{rest}");
                let status = send(&host, &line, &[&header]).status;
                assert!(matches!(status, 401 | 404), "{line}, {header}: {status}");
            }
        }
    }
    let reader = format!("reader:reader-secret@{host}");
    assert_contains(&wallaby(&reader, "verify").unwrap(), "cannot record");
    let error = wallaby(&reader, "archive select -timeline 1").unwrap_err();
    assert_contains(&error, "snapshot");

    assert_confined(&archive, &cluster, &admin, &key);
    cluster.wait_log(0, "PUT /wallaby/archive/mark key=timelines/");

    archive
        .run(&["archive", "rename", "-cluster-name=other"])
        .unwrap();
    cluster.wait(
        "the relay to reject another cluster's archive",
        |_| match wallaby(&admin, "restore -list") {
            Err(error) if error.contains("the cluster named other") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
}

#[test]
#[cfg(target_os = "linux")]
fn stalled_downloads_hold_little_memory() {
    const OBJECT_BYTES: usize = 32 << 20;
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    archive.extend(&mut cluster, 1);
    // The relay does not decode objects, and the cluster reads no database that it does not know.
    let folder = "databases/00000000-0000-0000-0000-000000000001/ltx/9";
    let key = format!("{folder}/0000000000000001-0000000000000001.ltx");
    fs::create_dir_all(archive.path("archive").join(folder)).unwrap();
    fs::write(archive.path("archive").join(&key), vec![1; OBJECT_BYTES]).unwrap();
    let resident_bytes = || {
        let status = fs::read_to_string(format!("/proc/{}/status", cluster.process_id(0))).unwrap();
        let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
        words.nth(1).unwrap().parse::<usize>().unwrap() << 10
    };
    let (host, before) = (cluster.address(0), resident_bytes());
    let start = |_| {
        let mut stream = connect(host);
        let head = format!("GET /wallaby/archive?get={key} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        stream.read_exact(&mut vec![0; 1 << 20]).unwrap();
        stream
    };
    let downloads = Vec::from_iter((0..7).map(start));
    wallaby(host, "restore -list").unwrap();
    assert!(resident_bytes() < before + OBJECT_BYTES);
    // Abandoned downloads must give their places to the next ones.
    drop(downloads);
    drop(Vec::from_iter((0..8).map(start)));
}
