//! Decides where the backup that is about to be replaced is kept.
//!
//! Each day has a slot, and the slots are used in turn. Before a day's first backup, the old one is
//! copied to that day's slot. Nothing is listed or deleted, and no slot is written twice in a day,
//! so a copy lasts for as many days as there are slots, however many backups follow it.

use std::time::{SystemTime, UNIX_EPOCH};

use wallaby_archive::StoredBackup;

/// The slot of one day in UTC.
pub(super) struct Slot {
    /// The days since a Monday, so that seven slots have the numbers of the weekdays.
    day: u64,
    number: u64,
}

impl Slot {
    /// `None` if no generations are kept.
    pub(super) fn at(time: SystemTime, generations: u16) -> Option<Self> {
        let day = day_of(time);
        let number = day.checked_rem(generations.into())? + 1;
        Some(Self { day, number })
    }

    /// The file name prefix of the copy, for a backup that has `prefix`.
    pub(super) fn prefix(&self, prefix: &str) -> String {
        format!("day{}_{prefix}", self.number)
    }

    /// The label of the copy. Unlike the time of the object, it comes from the node's clock.
    pub(super) fn label(&self) -> String {
        format!("day={}", self.day)
    }

    /// Whether the slot's object was written on this day.
    pub(super) fn is_taken_by(&self, stored: &StoredBackup) -> bool {
        let label = stored.label.as_deref();
        let labelled = label.and_then(|label| label.strip_prefix("day=")?.parse().ok());
        labelled.unwrap_or_else(|| day_of(stored.modified)) == self.day
    }
}

fn day_of(time: SystemTime) -> u64 {
    // The first day of 1970 was a Thursday.
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        / (24 * 3600)
        + 3
}
