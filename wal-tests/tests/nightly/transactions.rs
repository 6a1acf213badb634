//! Random interactive transactions over libSQL's protocol, checked for strict serializability while
//! real nodes are killed, paused and partitioned.
//!
//! `WAL_TRANSACTIONS=n` sets the number of transactions that must commit, and
//! `WAL_TRANSACTION_CLIENTS=n` the number of clients.

use std::time::Duration;

use wal_tests::seed::seed;
use wal_tests::torture::{self, Plan, Schedule};

use crate::torture::setting;

#[test]
fn transactions_are_strictly_serializable() {
    let plan = Plan {
        seed: seed(),
        nodes: 3,
        time: Duration::from_secs(1),
        events_min: 3,
        schedule: Schedule::named("failovers").unwrap(),
        clients: 1,
        transaction_clients: setting("WAL_TRANSACTION_CLIENTS", 8),
        transactions_min: setting("WAL_TRANSACTIONS", 200) as u64,
        has_consumers: false,
        mount_programs: Vec::new(),
    };
    let report = torture::run(&plan);
    println!("{report}");
    report.count("Serializability");
    assert_eq!(report.violations(), [""; 0]);
    assert!(report.transactions.resolved > 0, "no COMMIT was resent");
}
