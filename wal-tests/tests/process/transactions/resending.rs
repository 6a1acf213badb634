//! A request that contains COMMIT can be sent again without running any statement twice.

use serde_json::json;

use super::{Connection, start};

#[test]
fn writes_after_a_resent_commit_do_not_run_again() {
    let cluster = start(2, &[]);
    let mut stream = Connection::new(&cluster, 1);
    stream.run(&["CREATE TABLE t(v)"]);
    let request = ["COMMIT", "INSERT INTO t VALUES('after')"];

    stream.run(&["BEGIN", "INSERT INTO t VALUES('inside')"]);
    let before_commit = stream.clone();
    assert_eq!(stream.codes(&request), ["ok", "ok"]);
    for node in 0..2 {
        let codes = before_commit
            .clone()
            .switch_to(&cluster, node)
            .codes(&request);
        assert_eq!(codes, ["ok", "OUTCOME_UNKNOWN"]);
    }

    // A transaction without writes leaves no log entry from which its outcome could be resolved.
    stream.run(&["BEGIN"]);
    let mut before_commit = stream.clone();
    assert_eq!(stream.codes(&request), ["ok", "ok"]);
    assert_ne!(before_commit.codes(&request)[1], "ok");

    let expected = json!([["inside"], ["after"], ["after"]]);
    assert_eq!(stream.rows("SELECT v FROM t"), expected);
    cluster.assert_healthy_logs();
}
