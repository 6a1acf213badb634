//! Resolves members to Raft addresses, including address changes that are not committed yet.
//!
//! A member that restarts at a new address needs a leader to record the change, but electing a
//! leader may need that member's vote. A node therefore uses an announced address immediately. This
//! is safe because the transport verifies the Raft id of the remote end, so a connection to a wrong
//! address fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use wallaby_store::apply::members::MembershipView;

/// The Raft addresses of the members.
pub struct Addresses {
    view: MembershipView,
    moved: Mutex<BTreeMap<u64, Move>>,
}

/// An address change announced by a member. `from` is the address in the membership at that time.
/// Once the membership has a different address, the membership takes precedence.
struct Move {
    from: String,
    to: String,
}

impl Addresses {
    pub fn new(view: &MembershipView) -> Arc<Self> {
        Arc::new(Self {
            view: view.clone(),
            moved: Mutex::default(),
        })
    }

    /// Returns the address at which to dial `member`. `fallback` is used for a non-member.
    pub fn of(&self, member: u64, fallback: &str) -> String {
        let known = self.recorded(member);
        let known = known.unwrap_or_else(|| fallback.to_owned());
        let moved = self.moved.lock();
        match moved.get(&member) {
            Some(moved) if moved.from == known => moved.to.clone(),
            _ => known,
        }
    }

    /// Records the address that `member` announced. Announcements from non-members are ignored.
    pub fn record(&self, member: u64, raft_addr: &str) {
        let Some(known) = self.recorded(member) else {
            return;
        };
        let mut moved = self.moved.lock();
        if known == raft_addr {
            moved.remove(&member);
            return;
        }
        // Drop former members, so that the size of the membership bounds the map.
        moved.retain(|id, _| self.recorded(*id).is_some());
        let to = raft_addr.to_owned();
        moved.insert(member, Move { from: known, to });
    }

    fn recorded(&self, member: u64) -> Option<String> {
        let config = self.view.get().config;
        let member = config.membership().get_node(&member);
        member.map(|member| member.raft_addr.clone())
    }
}
