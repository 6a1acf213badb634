//! The checks that a node evaluates on behalf of members that cannot report the problem themselves.

use wallaby_api::remedy::quote;
use wallaby_consensus::members::progress::PeerHealth;
use wallaby_runtime::health::checks::Problem;
use wallaby_runtime::status::{MemberStatus, Progress};
use wallaby_transport::TransportError;

/// Whether the voters that respond to this node are a majority.
pub(super) fn has_quorum(members: &[MemberStatus], is_unreachable: impl Fn(u64) -> bool) -> bool {
    let voters = || members.iter().filter(|member| member.voter);
    let reachable = voters().filter(|voter| !is_unreachable(voter.raft_id));
    2 * reachable.count() > voters().count()
}

/// The problem of a node without a leader, or of a leader that has lost its quorum. `recover` is
/// the command for a recovery.
pub(super) fn leader(
    members: &[MemberStatus],
    own_id: u64,
    has_quorum: bool,
    recover: &str,
) -> Option<Problem> {
    let message = match members.iter().find(|member| member.leader) {
        None => "The node has no leader, so it cannot accept writes.",
        Some(leader) if leader.raft_id == own_id && !has_quorum => {
            "The leader cannot reach a majority of the voters, so it cannot commit writes."
        }
        Some(_) => return None,
    };
    let voters = members.iter().filter(|member| member.voter).count();
    let quorum = voters / 2 + 1;
    Some(Problem::critical(
        message,
        format!(
            "{quorum} of the {voters} voters must run and reach each other at their Raft \
             addresses. If a majority is lost for good, and not merely cut off, run {recover}."
        ),
    ))
}

/// The problem of a member whose poll has failed although the network works.
pub(super) fn rejected(member: &MemberStatus, peer: &PeerHealth) -> Option<Problem> {
    let name = &member.name;
    if peer.is_wiped {
        return Some(Problem::warning(
            format!("Node {name} has restarted without its data, and has not rejoined yet."),
            "A node with --join rejoins once the cluster has a leader, for which a majority of the \
             voters must run with their data. If that is impossible, run `wallaby recover`.",
        ));
    }
    if peer.is_closed {
        let http_addr = &member.http_addr;
        return Some(Problem::warning(
            format!("Node {name} is running, but has not opened its database."),
            format!("If this lasts, the log of node {name} and its status at {http_addr} say why."),
        ));
    }
    if let Some(TransportError::Rejected {
        is_replaced: true, ..
    }) = peer.error
    {
        return Some(Problem::critical(
            format!(
                "Node {name} has formed another cluster in a recovery. Clients may be writing \
                 to both clusters."
            ),
            "Decide which data to keep. Stop the nodes that have the other data, move their \
             data directories aside, and start them with --join.",
        ));
    }
    let Some(TransportError::Security { reason, .. }) = &peer.error else {
        return None;
    };
    Some(Problem::warning(
        format!("Node {name} is running, but the TLS handshake with it fails: {reason}."),
        "Renew or correct the certificates or the cluster key of the nodes, and check their \
         clocks. A node loads new certificates without a restart.",
    ))
}

/// The problem of a member that did not respond to the last poll.
pub(super) fn unreachable(
    member: &MemberStatus,
    progress: Option<&Progress>,
    has_quorum: bool,
    recover: &str,
) -> Problem {
    let MemberStatus {
        name, raft_addr, ..
    } = member;
    let since_contact = progress.and_then(|progress| progress.last_contact?.elapsed().ok());
    let contact = since_contact.map(|time| format!(" (last contact {} s ago)", time.as_secs()));
    // Removing a member needs a quorum.
    let remedy = if has_quorum {
        format!("run: wallaby members remove {}", quote(name))
    } else {
        format!("and not merely cut off, run {recover}.")
    };
    Problem::warning(
        format!(
            "Node {name} is unreachable at {raft_addr}{}.",
            contact.unwrap_or_default()
        ),
        format!(
            "Start the node or repair its network; it catches up automatically. If it is lost \
             permanently, {remedy}"
        ),
    )
}

/// The problem of a member whose database has the leader's index, but another hash.
pub(super) fn divergence(member: &Progress, leader: &Progress) -> Option<Problem> {
    let index = member.data_index;
    (leader.has_same_database(member) == Some(false)).then(|| {
        Problem::critical(
            format!("The node's database differs from the leader's at index {index}."),
            "If any node was started from an old copy of its data, this one may be right: wipe no \
             node, and see `wallaby help recovery`. Otherwise stop it, keep its data directory for \
             a bug report, and start it with an empty one.",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_without_quorum_is_a_problem_and_removal_is_not_advised() {
        let members = [1, 2, 3, 4].map(|raft_id| MemberStatus {
            raft_id,
            leader: raft_id == 1,
            voter: raft_id < 4,
            ..MemberStatus::default()
        });
        for (down, is_available) in [(&[][..], true), (&[3, 4], true), (&[2, 3], false)] {
            let has_quorum = has_quorum(&members, |id| down.contains(&id));
            assert_eq!(leader(&members, 1, has_quorum, "").is_none(), is_available);
            let problem = format!("{:?}", unreachable(&members[2], None, has_quorum, ""));
            assert_eq!(problem.contains("members remove"), is_available);
        }
    }

    #[test]
    fn running_node_is_not_blamed_on_the_network() {
        let peer = PeerHealth {
            is_closed: true,
            ..PeerHealth::default()
        };
        let problem = rejected(&MemberStatus::default(), &peer).unwrap();
        assert!(problem.cause.contains("is running"), "{problem:?}");
    }

    #[test]
    fn databases_are_compared_at_equal_indexes() {
        let progress = |data_index, hash: &str| Progress {
            applied_index: 9,
            lag_entries: 1,
            lag_bytes: 0,
            data_index,
            database_hash: hash.to_owned(),
            is_low_on_disk: false,
            free_bytes: None,
            last_contact: None,
            unreachable_since: None,
        };
        for (index, hash, differs) in [(5, "a", false), (5, "b", true), (4, "b", false)] {
            let found = divergence(&progress(index, hash), &progress(5, "a"));
            assert_eq!(found.is_some(), differs, "{index} {hash}");
            assert_eq!(format!("{found:?}").contains("old copy"), differs);
        }
    }
}
