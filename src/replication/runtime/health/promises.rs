//! What a healthy status promises. `manual/monitoring-reference.md` defines the promises.

use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

pub use wallaby_api::health::Verdict;

/// A statement about every database of the cluster, and about the catalog.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Promise {
    /// A read and a write would succeed now.
    Available,
    /// Any one node can be destroyed now.
    Redundant,
    /// A backup can be taken, and with an archive all nodes can be destroyed now.
    Recoverable,
}

impl Promise {
    /// Every promise.
    pub const ALL: [Self; 3] = [Self::Available, Self::Redundant, Self::Recoverable];

    /// The name in `/status`, metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Available => "available",
            Self::Redundant => "redundant",
            Self::Recoverable => "recoverable",
        }
    }
}

/// Whether a node could get its databases back onto an empty volume of the same size.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Capacity {
    /// It could, by a restore or by rejoining.
    #[default]
    Sufficient,
    /// The volume lacks this many bytes.
    Lacks(u64),
}

/// The worst verdict over many databases, and the first reason for it.
#[derive(Clone, Debug, Default)]
pub struct Judgement {
    /// The verdict.
    pub verdict: Verdict,
    /// A clause for operators, without a full stop.
    pub reason: String,
}

impl Judgement {
    /// A promise against which nothing speaks yet.
    #[must_use]
    pub fn kept(reason: &str) -> Self {
        Self {
            verdict: Verdict::Kept,
            reason: reason.to_owned(),
        }
    }

    /// Takes `verdict` if it is worse than the current one.
    pub fn lower(&mut self, verdict: Verdict, reason: impl FnOnce() -> String) {
        if verdict > self.verdict {
            self.verdict = verdict;
            self.reason = reason();
        }
    }
}

/// The judgement of each promise. By default all are unknown.
#[derive(Clone, Debug, Default)]
pub struct Promises([Judgement; 3]);

impl Index<Promise> for Promises {
    type Output = Judgement;

    fn index(&self, promise: Promise) -> &Judgement {
        &self.0[promise as usize]
    }
}

impl IndexMut<Promise> for Promises {
    fn index_mut(&mut self, promise: Promise) -> &mut Judgement {
        &mut self.0[promise as usize]
    }
}
