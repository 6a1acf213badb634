//! Forwarding of write batches and membership operations to the leader, with the caller's
//! credentials.

use std::sync::Arc;
use std::time::Duration;

use wal_tests::in_process::{InProcessCluster, request};
use wal_tests::subprocess::simulated;
use wallaby_runtime::auth::{CredentialStore, Credentials, PasswordCheck, Permission};
use wallaby_runtime::requests::{Level, RequestError};
use wallaby_sql::{RequestKind, Value};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Has one user, who may only write. Any node may join.
#[derive(Debug)]
struct WritersOnly;

impl CredentialStore for WritersOnly {
    fn check(&self, caller: &Credentials) -> PasswordCheck {
        if self.permits(Some(caller), &[Permission::Execute]) {
            PasswordCheck::Correct
        } else {
            PasswordCheck::Wrong
        }
    }

    fn permits(&self, caller: Option<&Credentials>, all: &[Permission]) -> bool {
        let is_writer =
            caller.is_some_and(|caller| caller.username == "writer" && caller.password == "w");
        all.iter().all(|permission| match permission {
            Permission::Execute => is_writer,
            // The nodes must be able to form a cluster.
            Permission::Join => true,
            _ => false,
        })
    }
}

fn caller(password: &str) -> Credentials {
    Credentials {
        username: "writer".to_owned(),
        password: password.to_owned(),
    }
}

#[test]
fn leader_authorizes_forwarded_requests() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |options| {
            options.credential_store = Some(Arc::new(WritersOnly));
        });
        let leader = cluster.wait_leader();
        cluster.commit(leader, &["CREATE TABLE t(v)"]);
        let follower = cluster.node((leader + 1) % 3);
        let batch = || {
            vec![(
                request(&["INSERT INTO t VALUES(1)"], RequestKind::Execute),
                None,
            )]
        };
        let node = follower.clone();
        let outcomes = cluster.join(cluster.spawn(async move {
            [
                node.execute_all(batch(), TIMEOUT, None).await,
                node.execute_all(batch(), TIMEOUT, Some(caller("x"))).await,
                node.execute_all(batch(), TIMEOUT, Some(caller("w"))).await,
            ]
        }));
        let rejected = Err(RequestError::NotPermitted("Execute".to_owned()));
        assert_eq!(outcomes[0], rejected);
        assert_eq!(outcomes[1], rejected);
        let summary = outcomes[2].as_ref().unwrap()[0].as_ref().unwrap();
        assert_eq!((summary.failed, summary.error.as_ref()), (0, None));
        let (removed, transferred) = cluster.join(cluster.spawn(async move {
            let writer = || Some(caller("w"));
            let name = "node1".to_owned();
            (
                follower
                    .admin()
                    .remove_member(name, false, TIMEOUT, writer())
                    .await,
                follower
                    .admin()
                    .step_down(None, true, TIMEOUT, writer())
                    .await,
            )
        }));
        let rejected = |what: &str| Err(RequestError::NotPermitted(what.to_owned()));
        assert_eq!(removed, rejected("remove node"));
        assert_eq!(transferred, rejected("stepdown"));
        assert_eq!(
            transferred.unwrap_err().to_string(),
            "remote stepdown not authorized"
        );
        assert_eq!(
            cluster.leader(),
            Some(leader),
            "the leader must be unchanged"
        );
    });
}

#[test]
fn batched_writes_are_independent_and_ordered() {
    simulated(|| {
        let cluster = InProcessCluster::start(3, 0, |_| {});
        let leader = cluster.wait_leader();
        cluster.commit(
            leader,
            &["CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE)"],
        );
        let batch: Vec<_> = [
            &["INSERT INTO t(v) VALUES('a')"][..],
            &[
                "INSERT INTO t(v) VALUES('a')",
                "INSERT INTO t(v) VALUES('b')",
            ],
            &["PRAGMA journal_mode=DELETE", "INSERT INTO t(v) VALUES('c')"],
            &["VACUUM"],
            &["INSERT INTO missing VALUES(1)", "nonsense"],
            &["INSERT INTO t(v) VALUES('d')"],
        ]
        .into_iter()
        .map(|sql| (request(sql, RequestKind::Execute), None))
        .collect();
        for node in [(leader + 1) % 3, leader] {
            cluster.commit(leader, &["DELETE FROM t"]);
            let (node, batch) = (cluster.node(node), batch.clone());
            let run = cluster.spawn(async move { node.execute_all(batch, TIMEOUT, None).await });
            let summaries: Vec<_> = cluster
                .join(run)
                .unwrap()
                .into_iter()
                .map(|summary| summary.map(|summary| (summary.rejected, summary.failed)))
                .collect();
            let expected = [
                (false, 0),
                (false, 1),
                (true, 0),
                (false, 0),
                (false, 2),
                (false, 0),
            ];
            assert_eq!(summaries, expected.map(Ok));
            let select = "SELECT group_concat(v, '') FROM (SELECT v FROM t ORDER BY id)";
            let response = cluster
                .query(leader, Level::Strong, select, TIMEOUT)
                .unwrap();
            let wallaby_sql::StatementResult::Rows(rows) = &response.reply.outcomes[0].result
            else {
                panic!("{response:?}");
            };
            assert_eq!(rows.values, [[Value::Text(b"abd".to_vec())]]);
        }
        let _ = cluster.assert_identical();
    });
}
