//! `wallaby database` and `wallaby token`, and the other commands on a named database.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use wal_tests::cluster::{Formation, ProcessCluster};
use wal_tests::databases::{execute, holders, record};
use wal_tests::process::binary;
use wal_tests::scratch;

use super::tenants::{add, assert_rows, start, wait_replicated, wait_rows};

/// Runs commands against the first node, in a scratch directory.
struct Terminal {
    host: String,
    dir: scratch::Dir,
}

impl Terminal {
    fn new(cluster: &ProcessCluster) -> Self {
        Self {
            host: cluster.address(0).to_owned(),
            dir: scratch::on_disk(),
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.args(line.replace("HOST", &self.host).split(' '));
        command
            .current_dir(self.dir.path())
            .env("WALLABY_HOST", &self.host);
        command
    }

    /// Returns stdout if the command exits with `status` and prints `text`.
    fn attempt(&self, line: &str, status: i32, text: &str) -> Result<String, String> {
        let output = self.command(line).output().unwrap();
        let [out, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        if output.status.code() == Some(status) && (out.contains(text) || errors.contains(text)) {
            return Ok(out.trim().to_owned());
        }
        Err(format!("{line}: {output:?}"))
    }

    #[track_caller]
    fn expect(&self, line: &str, status: i32, text: &str) -> String {
        self.attempt(line, status, text).unwrap()
    }
}

#[test]
fn commands_create_limit_and_delete() {
    let cluster = start(1);
    let cli = Terminal::new(&cluster);
    let dump = "CREATE TABLE t(v); INSERT INTO t VALUES('loaded');";
    fs::write(cli.dir.path().join("good.sql"), dump).unwrap();
    fs::write(cli.dir.path().join("bad.sql"), format!("{dump} nonsense;")).unwrap();
    cli.expect("database create acme -from bad.sql", 1, "syntax error");
    assert_eq!(cli.expect("database list -json", 0, ""), "[]");
    assert_eq!(cli.expect("database list -deleted -json", 0, ""), "[]");
    for (line, status, text) in [
        ("database create acme -from good.sql", 0, "/d/acme/"),
        ("database create acme -from bad.sql", 1, "already exists"),
        ("database create b -at 2020-01-01T00:00", 2, "--fork"),
        ("database create b -purge", 2, "unknown flag --purge"),
        ("database create b -fork acme -size-limit 1MiB", 0, ""),
        ("database -host HOST show b", 0, "1.0 MiB"),
        ("database show b -host localhost:1", 1, "cannot reach"),
        ("database show b -host https://HOST", 1, "does not use TLS"),
        ("database limit b 1 -host a.invalid:1", 1, "cannot reach"),
        ("database delete default", 1, "cannot be deleted"),
        ("leader move", 1, "the only voter"),
        ("leader move ghost", 1, "not a member"),
        ("database limit b 0", 0, "none"),
        ("database delete acme", 1, "add --yes"),
        ("database delete acme?purge -yes", 1, "invalid database"),
        ("database delete acme -yes", 0, "deleted"),
        ("database show acme", 1, "not found"),
        ("database list -deleted", 0, "acme"),
        ("database undelete acme", 0, "acme"),
        ("shell -database b .dump", 0, "loaded"),
        ("database delete b -yes", 0, "deleted"),
        ("database delete b -purge", 1, "cannot be undone"),
        ("database delete b -purge -yes", 0, "destroyed"),
        ("database undelete b", 1, "not found"),
    ] {
        cli.expect(line, status, text);
    }
    assert_rows(&cluster, 0, "acme", &["loaded"]);
}

#[test]
fn commands_act_only_on_the_selected_database() {
    let cluster = start(1);
    let cli = Terminal::new(&cluster);
    add(&cluster, "acme");
    add(&cluster, "other");
    execute(&cli.host, "default", "CREATE TABLE t AS SELECT 'own' AS v");
    let token = cli.expect("token create acme -read-only -expires 1d", 0, "eyJ");
    for (line, status, text) in [
        ("shell -database default .dump", 0, "'own'"),
        ("shell -host localhost:1/d/acme/,HOST .dump", 0, "'acme'"),
        ("shell -host HOST/d/acme -database other .dump", 1, "both"),
        ("shell -database= .dump", 2, "--database"),
        ("shell -database .. .dump", 1, "invalid database"),
        ("shell -database missing .dump", 1, "not found"),
        ("backup -sql -", 0, "'own'"),
        ("backup own.db", 0, "any others with --database"),
        ("shell own.db", 1, "`wallaby import own.db`"),
        ("import own.db", 1, "also add --database"),
        ("restore own.db", 1, "also add --database"),
        ("restore own.db -tables x", 1, "own.db has no table x"),
        (
            "backup missing/a.db",
            1,
            "a.db: No such file or directory\n",
        ),
        ("backup -token TOKEN a.db", 0, "a.db"),
        ("import -token TOKEN -replace a.db", 1, "permission denied"),
        ("status -token TOKEN -wait", 1, "may not see"),
        ("restore -token TOKEN file:///archive", 1, "-database"),
        (
            "import -database other a.db",
            1,
            "before.db --database other",
        ),
        ("restore -database other a.db", 1, "/d/other"),
        ("restore -database other -yes a.db", 0, "?database=other"),
        ("changes enable -database acme", 0, "capture: on"),
        ("changes status", 0, "capture: off"),
        (
            "shell -database acme REPLACE\tINTO\tt\tVALUES('new')",
            0,
            "",
        ),
        ("changes -token TOKEN", 0, "new"),
        ("token revoke acme", 0, "Revoked"),
        ("shell -token TOKEN .dump", 1, "revoked"),
    ] {
        cli.expect(&line.replace("TOKEN", &token), status, text);
    }
    assert_rows(&cluster, 0, "default", &["own"]);
    assert_rows(&cluster, 0, "acme", &["acme", "new"]);
    assert_rows(&cluster, 0, "other", &["acme"]);
}

#[test]
fn limited_user_cannot_restore_the_default_archive_by_mistake() {
    let dir = scratch::on_disk();
    let users = r#"[{"username": "*", "perms": ["all"]},
        {"username": "a", "password": "b", "perms": ["all"], "databases": ["acme"]}]"#;
    fs::write(dir.path().join("users"), users).unwrap();
    let auth = format!("-auth={}/users", dir.path().display());
    let url = format!("file://{}/archive", dir.path().display());
    let mut cluster = ProcessCluster::start(1, &Formation::Join, &[&auth, "-archive", &url]);
    let cli = Terminal::new(&cluster);
    add(&cluster, "acme");
    let restore = format!("restore -user a:b -yes {url}");
    cluster.wait("the restore to be refused", |_| {
        cli.attempt(&restore, 1, "-database NAME")
    });
    assert_rows(&cluster, 0, "acme", &["acme"]);
}

#[test]
fn shell_keeps_its_database_and_status_leads_to_recovery() {
    let mut cluster = start(3);
    let mut cli = Terminal::new(&cluster);
    add(&cluster, "acme");
    wait_replicated(&mut cluster, &["acme"]);
    let mut shell = cli.command("shell");
    shell.env("WALLABY_DATABASE", "acme").stdin(Stdio::piped());
    let mut shell = shell.stdout(Stdio::piped()).spawn().unwrap();
    let mut input = shell.stdin.take().unwrap();
    let mut output = BufReader::new(shell.stdout.take().unwrap()).lines();
    writeln!(input, ".bail on\nSELECT v FROM t;").unwrap();
    assert_eq!(output.next().unwrap().unwrap(), "acme");
    cluster.kill(0);
    wait_rows(&mut cluster, 1, "acme", &["acme"]);
    writeln!(input, "SELECT v FROM t;").unwrap();
    drop(input);
    assert_eq!(output.next().unwrap().unwrap(), "acme");
    assert!(shell.wait().unwrap().success());

    let replica =
        wal_tests::databases::replica_dir(&cluster, 1, &record(cluster.address(1), "acme"));
    cluster.kill(1);
    fs::remove_dir_all(replica).unwrap();
    cluster.start_node(1);
    cluster.address(2).clone_into(&mut cli.host);
    cluster.wait("the problem", |_| {
        cli.attempt("status", 1, "Databases (1): acme")
    });
    cli.expect("recover -lost node1 acme", 1, "cannot be recovered");
    let recover = "recover -lost node1 -yes -json acme";
    cluster.wait("the recovery", |_| {
        cli.attempt(recover, 0, r#"{"recovered":["acme"]}"#)
    });
    wait_rows(&mut cluster, 1, "acme", &["acme"]);
}

#[test]
fn member_removal_moves_replicas_first() {
    let mut cluster = start(2);
    let cli = Terminal::new(&cluster);
    add(&cluster, "acme");
    cluster.wait("the summary", |_| {
        cli.attempt("status", 0, "Named databases: 1")
    });
    cli.expect("members remove node2 -yes -database acme", 1, "cluster");
    cli.expect("members remove node2 -yes", 0, "Moving the replicas");
    cluster.kill(1);
    assert_eq!(holders(&record(&cli.host, "acme")), [0]);
    wait_rows(&mut cluster, 0, "acme", &["acme"]);
}

#[test]
fn demotion_moves_replicas_first() {
    let mut cluster = start(2);
    let cli = Terminal::new(&cluster);
    add(&cluster, "acme");
    cli.expect("members demote node2", 0, "read replica");
    wait_rows(&mut cluster, 1, "acme", &["acme"]);
    cluster.kill(1);
    assert_eq!(holders(&record(&cli.host, "acme")), [0]);
    wait_rows(&mut cluster, 0, "acme", &["acme"]);
}
