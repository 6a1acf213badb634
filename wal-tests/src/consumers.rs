//! Checks of what leaves a cluster while it is under faults: the change feed and the archive. The
//! torture test, the power-cut test and the simulation share them.

mod http;
mod mirror;
mod restores;
mod subscriber;

pub use http::{Consumers, decode_event};
pub use mirror::Mirror;
pub use restores::Restores;
pub use subscriber::Subscriber;

/// How much of the feed and the archive was checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Checked {
    /// The events that were applied to a mirror which then equalled the database.
    pub events: u64,
    /// How often the mirror started again from a snapshot, because the log had been purged.
    pub resynchronizations: u64,
    /// The restores from the archive that equalled a state of the cluster.
    pub restores: u64,
}

impl Checked {
    /// Prints the counts for `cargo nightly`.
    pub fn count(&self, test: &str) {
        let count = |what: &str, value| crate::count(&format!("{test}: {what}"), value);
        count("change events checked", self.events);
        count("restores from the archive checked", self.restores);
    }
}
