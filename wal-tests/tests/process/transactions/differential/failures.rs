//! A failed statement leaves what it leaves in plain SQLite, on both APIs and in every kind of
//! transaction.
//!
//! Clients take turns. After each turn, a snapshot of the leader must equal the oracle, and pass
//! the same integrity check. Between turns, the test loads backups and moves the leader. Change
//! capture is on for the second half, in which a mirror of the feed must equal the snapshot too.
//!
//! `WAL_REQUESTS=20000` sets the number of turns.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};
use wal_tests::client::Snapshot;
use wal_tests::cluster::ProcessCluster;
use wal_tests::scratch;
use wal_tests::seed::{Random, seed};

use super::feed::Feed;
use super::rqlite_api::Request;
use super::{Session, requests};
use crate::transactions::oracle::{Oracle, observed};
use crate::transactions::{client, listed, start, workload};

/// A cluster, and the file that models it. No connection to that file outlives a turn.
struct Trial {
    cluster: ProcessCluster,
    leader: usize,
    dir: scratch::Dir,
    random: Random,
    /// An earlier backup of the cluster, and the oracle's file at that time.
    backup: (Vec<u8>, Vec<u8>),
    /// `None` while capture is off.
    feed: Option<Feed>,
}

impl Trial {
    fn start(random: Random) -> Self {
        let mut trial = Self {
            cluster: start(2, &["-fk", "-write-queue-timeout", "1ms"]),
            leader: 0,
            dir: scratch::in_memory(),
            random,
            backup: (Vec::new(), Vec::new()),
            feed: None,
        };
        let schema = workload::schema(&mut trial.random);
        trial.send_in_session(&schema);
        // Most failures need rows, also after a load.
        let writes = [(); 60].map(|()| workload::fallible_write(&mut trial.random));
        trial.send_in_session(&writes);
        trial.check_content();
        trial.take_backup();
        trial
    }

    fn oracle_path(&self) -> PathBuf {
        self.dir.path().join("oracle.db")
    }

    fn any_address(&mut self) -> String {
        let node = self.random.below(self.cluster.size());
        self.cluster.address(node).to_owned()
    }

    fn take_turn(&mut self) {
        match self.random.below(100) {
            0..22 => self.run_session(),
            22..32 => self.run_concurrent_transaction(),
            32..52 => {
                let writes = [(); 3].map(|()| workload::fallible_write(&mut self.random));
                self.send(&writes);
            }
            52..85 => {
                let length = self.random.pick(&[1, 1, 2, 3, 6]);
                let statements = (0..length).map(|_| workload::rqlite_write(&mut self.random));
                let statements: Vec<String> = statements.collect();
                self.send_to_rqlite_api(&statements);
            }
            85..88 => self.take_backup(),
            88..90 => self.move_leader(),
            _ => self.change_schema_twice(),
        }
    }

    /// Runs a new session until it is outside a transaction. After a request with a failure, the
    /// session reads the whole database, including what it has not committed.
    fn run_session(&mut self) {
        let mut session = Session::open(&self.oracle_path());
        loop {
            let pipeline = session.pipeline(&mut self.random);
            session.check(&self.any_address(), pipeline);
            if session.oracle.take_failure() {
                session.check_content(&self.any_address());
            }
            if session.oracle.is_autocommit() && self.random.chance(50) {
                return;
            }
        }
    }

    /// Without a conflict, a concurrent transaction equals an ordinary one. The difference is that
    /// it hides some rowids.
    fn run_concurrent_transaction(&mut self) {
        let mut session = Session::open(&self.oracle_path());
        session.oracle.execute("BEGIN").unwrap();
        let address = self.any_address();
        println!("  BEGIN CONCURRENT");
        let begun = session.stream.execute(&address, "BEGIN CONCURRENT");
        begun.unwrap();
        let mut has_ended = false;
        while !has_ended {
            let sql = match self.random.below(100) {
                0..20 => "COMMIT".to_owned(),
                20..23 => "ROLLBACK".to_owned(),
                _ => workload::write_without_counters(&mut self.random),
            };
            // The transaction survives this, unless it has fallen back to the lock.
            if self.random.chance(10) && listed(&self.cluster, self.leader, &[]).is_empty() {
                self.move_leader();
            }
            let (request, expected) = session.execute(&sql);
            let response = session.stream.request(&self.any_address(), &request);
            let (observed, mut expected) = (observed(response), expected);
            if observed.get("rowid") == Some(&Value::Null) {
                expected["rowid"] = Value::Null;
            }
            println!("  {sql}\n    {observed}");
            assert!(observed == expected, "SQLite returns\n    {expected}");
            has_ended = sql == "COMMIT" || session.oracle.is_autocommit();
        }
        // A transaction that has fallen back to the lock outlives a failed COMMIT.
        session.stream.close(&address).unwrap();
    }

    /// Attempts a schema change, and then changes the schema without the leader's write connection.
    /// Both changes give the schema the same cookie, even if the first has failed.
    fn change_schema_twice(&mut self) {
        let attempt = [workload::fallible_schema_change(&mut self.random)];
        self.send(&attempt);
        if self.random.chance(50) {
            self.load_backup();
        } else {
            self.move_leader();
            self.send_in_session(&["CREATE VIEW other AS SELECT 1".to_owned()]);
            self.move_leader();
        }
        self.check_content();
        // A connection with a wrong schema would store these rows with the wrong columns.
        let mut rewrites = Oracle::open(&self.oracle_path()).rewrites();
        rewrites.push("DROP VIEW IF EXISTS other".to_owned());
        self.send_in_session(&rewrites);
    }

    fn send(&mut self, statements: &[String]) {
        if self.random.chance(50) {
            self.send_in_session(statements);
        } else {
            self.send_to_rqlite_api(statements);
        }
    }

    fn send_in_session(&mut self, statements: &[String]) {
        let mut session = Session::open(&self.oracle_path());
        let pipeline = statements.iter().map(|sql| session.execute(sql)).collect();
        session.check(&self.any_address(), pipeline);
    }

    fn send_to_rqlite_api(&mut self, statements: &[String]) {
        let oracle = Oracle::open(&self.oracle_path());
        Request::random(&oracle, &mut self.random, statements).check(&self.any_address());
    }

    fn take_backup(&mut self) {
        println!("  take a backup");
        let backup = client().download(&self.any_address(), "/db/backup");
        let backup = backup.unwrap();
        assert_eq!(backup.status, 200);
        self.backup = (backup.bytes, fs::read(self.oracle_path()).unwrap());
    }

    fn load_backup(&mut self) {
        println!("  load the backup");
        let (address, kind) = (self.any_address(), "application/octet-stream");
        let response = client().post(&address, "/db/load", kind, &self.backup.0);
        let response = response.unwrap().expect_json();
        assert!(!response.to_string().contains("error"), "{response}");
        fs::write(self.oracle_path(), &self.backup.1).unwrap();
    }

    /// Makes the other node the leader.
    fn move_leader(&mut self) {
        let (old, new) = (self.leader, 1 - self.leader);
        println!("  move the leader to node {new}");
        let body = json!({"id": self.cluster.flag(new, "-node-id")});
        self.cluster.wait("the leader to move", |cluster| {
            let response = client().send("POST", cluster.address(old), "/leader?wait", &[], &body);
            let has_moved = cluster.leader() == Some(new);
            has_moved.then_some(()).ok_or(format!("{response:?}"))
        });
        self.cluster.wait_all_ready();
        self.leader = new;
    }

    fn enable_capture(&mut self) {
        let (address, path) = (self.any_address(), "/db/changes/enable");
        let response = client().send("POST", &address, path, &[], &Value::Null);
        assert_eq!(response.unwrap().status, 200);
        self.feed = Some(Feed::new(&self.snapshot()));
    }

    fn snapshot(&self) -> Snapshot {
        let address = self.cluster.address(self.leader);
        client().snapshot(address).unwrap()
    }

    /// Compares the leader's pages, as plain SQLite reads them, with the oracle and the mirror.
    fn check_content(&mut self) {
        let snapshot = self.snapshot();
        let path = self.dir.path().join("snapshot.db");
        fs::write(&path, &snapshot.bytes).unwrap();
        Oracle::open(&self.oracle_path()).assert_equal(&Oracle::open(&path));
        if let Some(feed) = &mut self.feed {
            feed.check(self.cluster.address(self.leader), &snapshot);
        }
    }
}

#[test]
fn random_failures_match_sqlite() {
    let mut trial = Trial::start(Random::new(seed()));
    let turns = requests();
    for number in 0..turns {
        println!("turn {number}");
        if number == turns / 2 {
            trial.enable_capture();
        }
        trial.take_turn();
        trial.check_content();
    }
    trial.send_in_session(&workload::CLEANUP.map(str::to_owned));
    trial.cluster.assert_identical();
    trial.cluster.assert_healthy_logs();
}
