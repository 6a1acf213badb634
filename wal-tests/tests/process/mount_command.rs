//! `wallaby mount PATH -- COMMAND`: the lease, and the supervision of the command.

use std::fs;
use std::io::Write as _;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases;
use wal_tests::mount::{Mount, wait};
use wal_tests::process::{self, Process, Signal};
use wal_tests::sqlite_shell::SqliteShell;
use wal_tests::stalling_disk::{Calls, Stall, StallingDisk};
use wal_tests::third_party::{are_installed, command};

/// Records its start in the database, and has a descendant in another session that only SIGKILL
/// ends.
const SERVER: &str = r#"
    for signal in USR1 USR2; do trap "echo got $signal" $signal; done
    trap 'echo got TERM; on_term' TERM
    echo "found $(sql 'SELECT group_concat(v) FROM t')."
    sql "INSERT INTO t VALUES('$0')"
    setsid sh -c 'trap "" TERM INT IO; echo "serving $PPID $$"; exec sleep 600' &
    until wait; do :; done"#;

/// Starts a cluster with the table `t`. Returns `None` if the test must be skipped.
fn cluster(nodes: usize) -> Option<ProcessCluster> {
    (Mount::is_available() && are_installed(&["sqlite3"])).then(|| {
        let cluster = ProcessCluster::start(nodes, &Formation::Join, &[]);
        let sql = "CREATE TABLE t(v)";
        let _ = cluster
            .client()
            .execute_sql(cluster.address(0), sql)
            .expect_success();
        cluster
    })
}

/// Starts a mount whose command is [`SERVER`], which runs `on_term` when it gets SIGTERM.
fn host(cluster: &ProcessCluster, name: &str, on_term: &str) -> Mount {
    start(prepare(cluster, name, on_term, &[]))
}

fn prepare(cluster: &ProcessCluster, name: &str, on_term: &str, flags: &[&str]) -> Mount {
    let flags = [&["-name", name], flags].concat();
    let mut mount = Mount::prepare(&cluster.addresses(), &flags, &["sh", "-c"]);
    let script = format!(
        "sql() {{ sqlite3 -cmd '.timeout 60000' '{}' \"$1\"; }}; on_term() {{ {on_term}; }}{SERVER}",
        mount.database().display()
    );
    mount.command_line.extend([script, name.to_owned()]);
    mount
}

fn start(mut mount: Mount) -> Mount {
    mount.spawn();
    mount.wait_log("waiting for the lease");
    mount
}

/// Starts the holder `a` and the standby `b`.
fn pair(cluster: &ProcessCluster, on_term: &str) -> (Mount, Mount) {
    let holder = host(cluster, "a", on_term);
    holder.wait_log("serving");
    (holder, host(cluster, "b", "exit"))
}

/// Whether a process of the mount's first instance of [`SERVER`] is left.
fn is_running(mount: &Mount) -> bool {
    let log = mount.log_text();
    let ids = log.lines().find_map(|line| line.strip_prefix("serving "));
    let stat = |id| fs::read_to_string(format!("/proc/{id}/stat")).ok();
    let mut stats = ids.unwrap().split(' ').filter_map(stat);
    stats.any(|stat| !stat.contains(") Z "))
}

fn starts(mount: &Mount) -> usize {
    mount.log_text().matches("started the command").count()
}

fn wait_second_instance(mount: &Mount) {
    wait("the second instance", || {
        mount.log_text().matches("serving").count() == 2
    });
}

#[track_caller]
fn assert_rows(cluster: &mut ProcessCluster, expected: &str) {
    let snapshot = cluster.assert_identical();
    let sql = "SELECT group_concat(v) FROM t";
    let rows = cluster.open(&snapshot).query_row(sql, [], |row| row.get(0));
    assert_eq!(rows, Ok(expected.to_owned()));
}

#[test]
fn unusable_command_fails_without_a_cluster() {
    for (words, status, message) in [
        ("-- no-such-program", 1, "cannot start no-such-program"),
        ("-- /dev/null", 1, "not an executable file"),
        ("sleep 1", 2, "wallaby mount PATH -- sleep"),
        ("-health-url localhost:80 -- true", 1, "needs a URL"),
        ("-ready-addr :80", 2, "COMMAND"),
        ("default=/other.db", 1, "has two paths"),
    ] {
        let line = format!("mount -host 127.0.0.1:1 /dev/null/db {words}");
        let output = process::run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn arguments_and_exit_status_pass_through() {
    let Some(cluster) = cluster(1) else { return };
    for (end, status) in [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", 137)] {
        let script = format!("echo \"[$* $WALLABY_USER$WALLABY_TOKEN$NOTIFY_SOCKET]\"; {end}");
        let words = ["sh", "-c", &script, "sh", "-json", "--", "-help"];
        let mut mount = Mount::prepare(&cluster.addresses(), &[], &words);
        let path = mount.dir().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let socket = format!("NOTIFY_SOCKET={}", path.display());
        let prefix = ["env", "WALLABY_USER=a:b", "WALLABY_TOKEN=c", &socket].map(str::to_owned);
        mount.command_line.splice(..0, prefix);
        mount.spawn();
        assert_eq!(mount.wait_end().code(), Some(status));
        assert!(mount.log_text().contains("[-json -- -help ]"));
        assert!(!mount.is_mounted());
        let mut message = [0; 7];
        systemd.recv(&mut message).unwrap();
        assert_eq!(&message, b"READY=1");
    }
}

#[test]
fn sigterm_hands_over_after_the_last_write() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let (mut a, b) = pair(&cluster, "sleep 1; sql 'INSERT INTO t VALUES(1)'; exit 3");
    for (signal, name) in [(Signal::USR1, "USR1"), (Signal::USR2, "USR2")] {
        b.signal(signal);
        a.signal(signal);
        a.wait_log(&format!("got {name}"));
    }
    assert_eq!(a.stop().code(), Some(3));
    wait("the group to end", || !is_running(&a));
    b.wait_log("found a,1.\n");
    b.wait_log("serving");
    assert_rows(&mut cluster, "a,1,b");
}

#[test]
fn standby_reads_but_cannot_write() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let (_a, mut b) = pair(&cluster, "exit");
    let mut shell = SqliteShell::open(&b.database()).unwrap();
    shell.run("INSERT INTO t VALUES('standby')");
    b.wait_log("does not hold the lease");
    assert_eq!(shell.run("SELECT v FROM t"), "a");
    drop(shell);
    let plain = Mount::start(&cluster.addresses(), &[]);
    let sql = "INSERT INTO t VALUES('plain')";
    plain.connect().execute_batch(sql).unwrap();
    b.signal(Signal::INT);
    assert!(b.wait_end().success());
    assert_eq!(starts(&b), 0);
    assert_rows(&mut cluster, "a,plain");
}

#[test]
fn standby_that_cannot_catch_up_leaves_the_lease_to_another() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let (mut a, b) = pair(&cluster, "exit");
    // A mount cannot apply commits while a local program has the write lock.
    let mut shell = SqliteShell::open(&b.database()).unwrap();
    let begin = "PRAGMA busy_timeout=60000; BEGIN IMMEDIATE";
    assert_eq!(shell.run(begin), "60000");
    // HTTP writes do not wait for mounts, so `b` may get the lease before it counts as late.
    let sql = "INSERT INTO t VALUES(1)";
    let outcome = cluster.client().execute_sql(cluster.address(0), sql);
    let _ = outcome.expect_success();
    a.stop();
    let c = host(&cluster, "c", "exit");
    c.wait_log("serving");
    assert_eq!(starts(&b), 0);
    assert_rows(&mut cluster, "a,1,c");
}

#[test]
fn killed_holder_takes_all_descendants_along() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let (a, b) = pair(&cluster, ":");
    assert!(is_running(&a));
    a.signal(Signal::KILL);
    wait("the group to end", || !is_running(&a));
    b.wait_log("serving");
    assert_rows(&mut cluster, "a,b");

    let id = b.process_id();
    let keeper = format!("grep -l '^PPid:.{id}$' /proc/*/status | cut -d/ -f3");
    b.run_script(&format!("kill -9 $({keeper})")).unwrap();
    wait("the descendants of a killed keeper to end", || {
        !is_running(&b)
    });
    cluster.wait_problem(0, "mount_lease", &["exited with status 137"]);
}

fn free_address() -> String {
    format!("127.0.0.1:{}", wal_tests::ports::reserve(1)[0])
}

fn is_ready(cluster: &ProcessCluster, address: &str) -> bool {
    cluster.client().get(address, "/").unwrap().status == 200
}

#[test]
fn lease_moves_to_the_named_standby_with_the_endpoint() {
    let Some(mut cluster) = cluster(2) else {
        return;
    };
    let addresses = [(); 3].map(|()| free_address());
    let host = |name, index: usize| {
        start(prepare(
            &cluster,
            name,
            ":",
            &["-stop-timeout=1s", "-ready-addr", &addresses[index]],
        ))
    };
    let ready = || {
        addresses
            .each_ref()
            .map(|address| is_ready(&cluster, address))
    };
    let move_to =
        |name| process::run(&["lease", "move", name, "-json", "-host", cluster.address(1)]);
    let a = host("a", 0);
    a.wait_log("serving");
    let [b, c] = [host("b", 1), host("c", 2)];
    c.wait_log("held by a");
    wait("the holder to be ready", || ready() == [true, false, false]);
    let refused = move_to("d");
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("lease of database default"));

    let moved: serde_json::Value = serde_json::from_slice(&move_to("c").stdout).unwrap();
    assert_eq!(moved["holder"], "c");
    assert!(!is_running(&a));
    a.wait_log("-stop-timeout has passed");
    c.wait_log("serving");
    wait("the new holder to be ready", || {
        ready() == [false, false, true]
    });
    assert!(move_to("a").status.success());
    wait_second_instance(&a);
    assert_eq!(starts(&b), 0);
    assert_rows(&mut cluster, "a,c,a");
}

#[test]
fn hung_command_gives_up_the_lease() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let mut server = ProcessCluster::start(1, &Formation::Join, &[]);
    let (url, address) = (
        format!("http://{}/health", server.address(0)),
        free_address(),
    );
    let flags = [
        "-health-url",
        &url,
        "-health-timeout=8s",
        "-ready-addr",
        &address,
    ];
    let a = start(prepare(&cluster, "a", "exit", &flags));
    a.wait_log("serving");
    wait("the holder to be ready", || is_ready(&cluster, &address));
    let b = host(&cluster, "b", "exit");
    server.pause(0);
    cluster.wait_problem(0, "mount_lease", &["-health-url", "no response within"]);
    assert!(!is_ready(&cluster, &address));
    b.wait_log("serving");
    assert!(!is_running(&a));
    assert_rows(&mut cluster, "a,b");
}

#[test]
fn load_fences_and_restarts_the_command() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let a = host(&cluster, "a", "sql 'INSERT INTO t VALUES(0)'; exit 1");
    a.wait_log("serving");
    a.run_script("sqlite3 new.db 'CREATE TABLE t AS SELECT 7 AS v'")
        .unwrap();
    let file = a.dir().join("new.db").display().to_string();
    let output = process::run(&["import", "-replace", "-host", cluster.address(0), &file]);
    assert!(output.status.success(), "{output:?}");
    wait_second_instance(&a);
    assert!(!is_running(&a));
    assert_rows(&mut cluster, "7,a");
}

#[test]
fn command_outlasts_a_stalled_disk_but_not_a_failing_one() {
    let (Some(mut cluster), disk @ Some(_)) = (cluster(1), StallingDisk::start()) else {
        return;
    };
    let mut a = prepare(&cluster, "a", "exit", &[]);
    a.disk = disk;
    let a = start(a);
    a.wait_log("serving");
    let (b, disk) = (host(&cluster, "b", "exit"), a.disk.as_ref().unwrap());
    let mut shell = SqliteShell::open(&a.database()).unwrap();
    disk.add(Stall {
        calls: Calls::Writes,
        path: a.cache(),
        delay: None,
    });
    shell.send(".timeout 60000\nVACUUM");
    cluster.wait_problem(0, "mount_lease", &["does not respond"]);
    // Together with the wait above, this is longer than the lease.
    std::thread::sleep(Duration::from_secs(4));
    disk.set(None);
    assert_eq!(shell.receive().unwrap(), "");
    assert!(is_running(&a));
    assert_eq!((starts(&a), starts(&b)), (1, 0));

    disk.fail_writes(a.cache());
    assert!(shell.run("INSERT INTO t VALUES(0)").contains("error"));
    b.wait_log("serving");
    assert!(!is_running(&a));
    cluster.wait_problem(0, "mount_lease", &["standby a could not take over"]);
    assert_rows(&mut cluster, "a,b");
}

#[test]
fn named_database_reports_all_of_its_problems_unless_it_is_deleted() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let address = cluster.address(0).to_owned();
    databases::create(&address, "acme");
    databases::execute(&address, "acme", "CREATE TABLE t(v, w REFERENCES missing)");
    let mut mount = Mount::prepare(&cluster.addresses(), &["-database=acme"], &["false"]);
    mount.spawn();
    assert!(!mount.wait_end().success());
    cluster.wait_problem(0, "mount_lease", &["acme"]);
    cluster.wait_problem(0, "dangling_keys", &["acme"]);
    cluster.wait_problem(0, "mount_lease", &["acme"]);
    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_problem(0, "mount_lease", &["acme"]);
    databases::delete(&address, "acme");
    let status = process::run(&["status", "-host", &address, "-wait-seconds=30"]);
    assert!(status.status.success(), "{status:?}");
    let marks = cluster.data_dir(0).join("databases/unsettled");
    wait("only the catalog to be dirty", || {
        marks.read_dir().unwrap().count() == 1
    });
    let _ = process::run(&["database", "undelete", "acme", "-host", &address]);
    cluster.wait_problem(0, "mount_lease", &["acme"]);
}

#[test]
fn standby_that_could_not_start_fails_the_status() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let a = host(&cluster, "a", "exit");
    a.wait_log("serving");
    a.run_script("ln -s /bin/sh sh; echo \"#!$PWD/sh\" > server; chmod +x server")
        .unwrap();
    let server = a.dir().join("server").display().to_string();
    let b = start(Mount::prepare(&cluster.addresses(), &[], &[&server]));
    a.run_script("rm sh").unwrap();
    cluster.wait_problem(0, "mount_lease", &["standby", "interpreter"]);
    b.pause();
    cluster.wait_problem(0, "mount_lease", &["standby", "stopped responding"]);
    b.resume();
    cluster.wait_problem(0, "mount_lease", &["standby", "interpreter"]);
    assert_rows(&mut cluster, "a");
}

#[test]
fn command_that_deletes_its_link_fails_the_status() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let mut mount = Mount::prepare(&cluster.addresses(), &[], &["sh", "-c"]);
    mount.command_line.push(format!(
        "cd '{}'; ln -s mnt/default.db app.db; sqlite3 app.db 'INSERT INTO t VALUES(1)'; rm app.db
        (echo 'PRAGMA journal_mode = WAL; CREATE TABLE local(x);'; sleep 600) | sqlite3 app.db",
        mount.dir().display()
    ));
    mount.spawn();
    cluster.wait_problem(0, "mount_commit", &["app.db, which is not replicated"]);
    assert_rows(&mut cluster, "1");
}

#[test]
fn command_that_leaves_the_mounted_database_fails_the_status() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let mut mount = Mount::prepare(&cluster.addresses(), &[], &["sh", "-c"]);
    mount.command_line.push(format!(
        "cd '{}'; ln -s mnt/default.db app.db
        sqlite3 app.db 'INSERT INTO t VALUES(1); PRAGMA locking_mode = EXCLUSIVE; DELETE FROM t'
        until [ -e go ]; do sleep 0.1; done
        mv app.db app.db.corrupt
        (echo 'PRAGMA journal_mode = WAL; CREATE TABLE local(x);'; sleep 600) | sqlite3 app.db",
        mount.dir().display()
    ));
    mount.spawn();
    cluster.wait_problem(0, "mount_commit", &["journal_mode=WAL"]);
    mount.run_script("touch go").unwrap();
    assert_eq!(mount.wait_end().code(), Some(1));
    cluster.wait_problem(0, "mount_lease", &["renamed a link", "app.db"]);
    assert_rows(&mut cluster, "1");
}

#[test]
fn replaced_link_in_the_given_path_ends_the_command() {
    let Some(cluster) = cluster(1) else {
        return;
    };
    let mut a = prepare(&cluster, "a", "exit", &[]);
    a.run_script("ln -s mnt current").unwrap();
    let path = a
        .command_line
        .iter_mut()
        .find(|word| word.ends_with("default.db"))
        .unwrap();
    *path = path.replace("mnt/default.db", "current/default.db");
    let mut a = start(a);
    a.wait_log("serving");
    a.run_script("ln -sfn . current").unwrap();
    assert_eq!(a.wait_end().code(), Some(1));
    assert!(!is_running(&a));
}

#[test]
fn frozen_holder_cannot_write_and_becomes_a_standby() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let (a, mut b) = pair(&cluster, ":");
    // This writer is outside the process group, so only the cluster can stop it.
    let mut shell = SqliteShell::open(&a.database()).unwrap();
    let begin = "PRAGMA busy_timeout=60000; BEGIN; INSERT INTO t VALUES('open') RETURNING v";
    assert_eq!(shell.run(begin), "60000 open");
    a.pause();
    b.wait_log("serving");
    assert!(is_running(&a));
    a.resume();
    shell.run("COMMIT");
    a.wait_log("commit rejected");
    wait("the group to end", || !is_running(&a));
    wait("the mount to catch up", || {
        shell.run("SELECT v FROM t") == "a b"
    });
    shell.run("PRAGMA busy_timeout=200; INSERT INTO t VALUES('late')");
    b.stop();
    wait_second_instance(&a);
    assert_rows(&mut cluster, "a,b,a");
}

#[test]
fn command_stops_while_the_lease_cannot_be_renewed() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let a = host(&cluster, "a", ":");
    a.wait_log("serving");
    cluster.pause(0);
    wait("the group to end", || !is_running(&a));
    a.wait_log("cannot renew the lease");
    assert_eq!(starts(&a), 1);
    cluster.resume(0);
    wait_second_instance(&a);
    assert_rows(&mut cluster, "a,a");
}

#[test]
fn requested_stop_outlasts_a_lost_lease() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let mut a = host(&cluster, "a", ":");
    a.wait_log("serving");
    a.signal(Signal::TERM);
    a.wait_log("got TERM");
    cluster.kill(0);
    assert_eq!(a.wait_end().code(), Some(137));
    assert!(!a.is_mounted());
}

#[test]
fn elections_do_not_restart_the_command() {
    let Some(mut cluster) = cluster(3) else {
        return;
    };
    let (a, b) = pair(&cluster, "exit");
    let write = || a.connect().execute_batch("INSERT INTO t VALUES(1)");
    let killed = cluster.wait_leader();
    cluster.kill(killed);
    let frozen = cluster.wait_leader_other_than(killed);
    cluster.start_node(killed);
    cluster.wait_all_ready();
    write().unwrap();
    cluster.pause(frozen);
    // Longer than any lease that the frozen leader has granted.
    std::thread::sleep(Duration::from_secs(8));
    write().unwrap();
    cluster.resume(frozen);
    assert_rows(&mut cluster, "a,1,1");
    assert!(is_running(&a));
    assert_eq!((starts(&a), starts(&b)), (1, 0));
}

#[test]
fn lease_moves_although_the_schema_is_unreadable() {
    let Some(mut cluster) = cluster(1) else {
        return;
    };
    let (mut a, b) = pair(&cluster, "exit");
    let set_schema = |mount: &Mount, sql: &str| {
        let sql = format!("PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql='{sql}'");
        mount.connect().execute_batch(&sql).unwrap();
    };
    set_schema(&a, "CREATE TABLE t(v) FROM THE FUTURE");
    // The restart discards the schema that the node's connections have cached.
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_leader();
    a.stop();
    b.wait_log("malformed database schema");
    b.wait_log("serving");
    set_schema(&b, "CREATE TABLE t(v)");
    assert_rows(&mut cluster, "a");
}

#[test]
fn interactive_command_gets_the_terminal_and_returns_it() {
    let Some(mut cluster) = cluster(1).filter(|_| are_installed(&["script"])) else {
        return;
    };
    let mount = Mount::prepare(&cluster.addresses(), &[], &["sqlite3"]);
    let line = format!(
        "'{}' '{}'; echo status $?; read word; echo \"got $word\"",
        mount.command_line.join("' '"),
        mount.database().display()
    );
    let (input, mut keyboard) = std::io::pipe().unwrap();
    let mut script = command(&["script", "-qec", &line, "/dev/null"]);
    script.env("SHELL", "/bin/sh").env("HOME", mount.dir());
    script.stdin(input);
    let _terminal = Process::spawn(script, &mount.log_file());
    mount.wait_log("sqlite>");
    writeln!(
        keyboard,
        ".timeout 60000\nINSERT INTO t VALUES('typed');\n.quit"
    )
    .unwrap();
    mount.wait_log("status 0");
    writeln!(keyboard, "more").unwrap();
    mount.wait_log("got more");
    assert_rows(&mut cluster, "typed");
}
