//! Restricts the commit index that a leader tells its followers. Raft allows any lower one.
//!
//! * A leader that has lost its quorum sends no commit index. A later leader may have committed
//!   more, so the remaining followers must not conclude that their data is fresh.
//! * No follower learns that a chunked transaction has committed before the leader has applied it.
//!   Until then no client can have seen the transaction, so reads need not wait for it.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;

use super::quorum::Quorum;
use wallaby_raft_log::{TypeConfig, log_id_of};
use wallaby_store::apply::applied_state::AppliedStateTracker;
use wallaby_store::apply::members::MembershipView;
use wallaby_store::commit::in_flight::InFlight;

/// Applies those rules to outgoing heartbeats and appends.
pub(crate) struct CommitNotices {
    in_flight: Arc<InFlight>,
    applied_state: Arc<AppliedStateTracker>,
    quorum: Quorum,
    view: MembershipView,
    lease: Duration,
}

impl CommitNotices {
    pub(crate) fn new(
        in_flight: &Arc<InFlight>,
        applied_state: &Arc<AppliedStateTracker>,
        quorum: &Quorum,
        view: &MembershipView,
        lease: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            in_flight: Arc::clone(in_flight),
            applied_state: Arc::clone(applied_state),
            quorum: quorum.clone(),
            view: view.clone(),
            lease,
        })
    }

    pub(super) fn restrict(
        &self,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> AppendEntriesRequest<TypeConfig> {
        let leader = request.vote.leader_id;
        let config = self.view.get().config;
        let followed = self.quorum.last_acknowledged(leader, config.membership());
        // The limit is two leases rather than one, because an acknowledgement is dated from when
        // its request was sent, and so is already a round trip old when it arrives.
        if followed.is_none_or(|at| at.elapsed() > self.lease * 2) {
            request.leader_commit = None;
        } else if self.in_flight.chunked_phase(leader).is_some() {
            let applied = self.applied_state.positions().applied;
            request.leader_commit = request.leader_commit.min(applied.map(log_id_of));
        }
        request
    }
}
