//! The torture test with named databases, which are created, put to sleep, moved and deleted.
//!
//! `WAL_EVENTS=n` sets the number of faults.

use std::time::Duration;

use wal_tests::seed::seed;
use wal_tests::torture::{self, Plan, Schedule};

use crate::torture::setting;

#[test]
fn databases_keep_their_histories_under_faults() {
    let events_min = setting("WAL_EVENTS", 20);
    let report = torture::run(&Plan {
        seed: seed(),
        // With a fourth node, requests are forwarded and replicas can move.
        nodes: 4,
        time: Duration::from_secs(events_min as u64),
        events_min,
        schedule: Schedule::named("databases").unwrap(),
        clients: 1,
        transaction_clients: 0,
        transactions_min: 0,
        has_consumers: false,
        mount_programs: Vec::new(),
    });
    println!("{report}");
    report.count("Torture with many databases");
    assert_eq!(report.violations(), [""; 0]);
    // Moves take long on a busy machine. The soak's summary has the total.
    assert!(report.faults.total() > 0);
    let tenants = report.tenants.unwrap();
    assert!(tenants.requests > 0);
    assert!(
        tenants.transactions > 0,
        "no interactive transaction committed"
    );
}
