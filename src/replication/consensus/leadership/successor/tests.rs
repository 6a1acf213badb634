use std::time::Duration;

use super::{Candidate, Reason, choose};

const RESERVE_BYTES: u64 = 100;
const FULL_DISK: Reason = Reason::FullDisk {
    reserve_bytes: RESERVE_BYTES,
};
const SLOW_DISK: Reason = Reason::SlowDisk {
    sync_time: Duration::from_millis(900),
};
const PRIORITY: Reason = Reason::Priority(0);
const SPREAD: Reason = Reason::Spread {
    priority: 1,
    leaders: 20,
};

type Change = fn(&mut Candidate);

/// A voter that is eligible for each of the reasons above, until `change` is applied.
fn voter(change: impl FnOnce(&mut Candidate)) -> Candidate {
    let mut voter = Candidate {
        is_responsive: true,
        has_disk_space: Some(true),
        free_bytes: 1000,
        append_time: millis(10),
        matched_index: 50,
        priority: 1,
        ..Candidate::default()
    };
    change(&mut voter);
    voter
}

fn millis(count: u64) -> Option<Duration> {
    Some(Duration::from_millis(count))
}

#[test]
fn each_reason_accepts_only_suitable_voters() {
    let reasons = [
        ('D', Reason::StepDown),
        ('X', Reason::Shutdown),
        ('F', FULL_DISK),
        ('S', SLOW_DISK),
        ('P', PRIORITY),
        ('L', SPREAD),
    ];
    // Each row has the letters of the reasons that accept the voter.
    let table: [(&str, Change); 16] = [
        ("DXFSPL", |_| {}),
        ("D-----", |voter| voter.is_responsive = false),
        ("DX----", |voter| voter.has_stalled_disk = true),
        ("DX----", |voter| voter.has_disk_space = Some(false)),
        ("DX----", |voter| voter.has_disk_space = None),
        ("DXFS--", |voter| voter.has_slow_disk = true),
        ("DXFS--", |voter| voter.is_unfit = true),
        ("DXFSPL", |voter| voter.free_bytes = 125),
        ("DX-SPL", |voter| voter.free_bytes = 124),
        ("DXFSPL", |voter| voter.append_time = millis(449)),
        ("DXF-PL", |voter| voter.append_time = millis(450)),
        ("DXF-PL", |voter| voter.append_time = None),
        ("DXFS--", |voter| voter.priority = 0),
        ("DXFSP-", |voter| voter.priority = 2),
        ("DXFSPL", |voter| voter.leaders = 10),
        ("DXFSP-", |voter| voter.leaders = 11),
    ];
    for (expected, change) in table {
        let voter = voter(change);
        let accepted =
            reasons.map(|(letter, reason)| choose(reason, [(letter, voter)]).unwrap_or('-'));
        assert_eq!(String::from_iter(accepted), expected, "{voter:?}");
    }
}

#[test]
fn defects_rank_by_severity() {
    let worst_first: [Change; 6] = [
        |voter| voter.is_responsive = false,
        |voter| voter.has_stalled_disk = true,
        |voter| voter.has_disk_space = Some(false),
        |voter| voter.has_slow_disk = true,
        |voter| voter.priority = 0,
        |voter| voter.matched_index = 49,
    ];
    for (rank, defect) in worst_first.iter().enumerate() {
        let lesser = &worst_first[rank + 1..];
        let better = voter(|voter| lesser.iter().for_each(|defect| defect(voter)));
        let voters = [("better", better), ("worse", voter(defect))];
        assert_eq!(choose(Reason::StepDown, voters), Some("better"), "{rank}");
    }
}

#[test]
fn best_of_two_eligible_voters_is_chosen() {
    // The first voter is changed. The second wins a tie.
    let table: [(Reason, Change, &str); 7] = [
        (SPREAD, |_| {}, "second"),
        (PRIORITY, |voter| voter.priority = 2, "first"),
        (FULL_DISK, |voter| voter.matched_index = 51, "first"),
        (SLOW_DISK, |voter| voter.append_time = millis(9), "first"),
        (FULL_DISK, |voter| voter.append_time = millis(9), "second"),
        (
            SLOW_DISK,
            |voter| (voter.append_time, voter.matched_index) = (millis(11), 51),
            "second",
        ),
        (
            Reason::Shutdown,
            |voter| (voter.has_disk_space, voter.matched_index) = (None, 51),
            "first",
        ),
    ];
    for (reason, change, expected) in table {
        let voters = [("first", voter(change)), ("second", voter(|_| {}))];
        assert_eq!(choose(reason, voters), Some(expected), "{voters:?}");
    }
}

/// Responsive nodes with every combination of disk, priority and load. The load includes the
/// database in question only while the node leads it.
fn all_nodes() -> Vec<Candidate> {
    let mut nodes = Vec::new();
    for free_bytes in [50, 110, 1000] {
        for sync_ms in [1, 10, 400, 700, 3000] {
            for priority in [0, 1, 2] {
                for leaders in [0, 1, 4, 5, 11, 30] {
                    nodes.push(Candidate {
                        is_responsive: true,
                        has_disk_space: Some(free_bytes >= RESERVE_BYTES),
                        free_bytes,
                        has_slow_disk: sync_ms >= 400,
                        append_time: millis(sync_ms),
                        priority,
                        leaders,
                        ..Candidate::default()
                    });
                }
            }
        }
    }
    nodes
}

/// Whether any of the tasks that run on `leader` would move the leadership to `voter`.
fn hands_over(leader: &Candidate, voter: &Candidate) -> bool {
    let sync_time = leader.append_time.unwrap();
    let reasons = [
        (leader.has_disk_space == Some(false)).then_some(FULL_DISK),
        (leader.has_slow_disk).then_some(Reason::SlowDisk { sync_time }),
        Some(Reason::Priority(leader.priority)),
        Some(Reason::Spread {
            priority: leader.priority,
            leaders: leader.leaders + 1,
        }),
    ];
    let mut reasons = reasons.into_iter().flatten();
    reasons.any(|reason| choose(reason, [((), *voter)]).is_some())
}

/// Removes the nodes that keep the leadership, until none is left. The nodes of a cycle of any
/// length would remain.
#[test]
fn leadership_never_returns_while_nodes_stay_the_same() {
    let mut nodes = all_nodes();
    let mut rounds = 0;
    while !nodes.is_empty() {
        let left = nodes.clone();
        nodes.retain(|leader| left.iter().any(|voter| hands_over(leader, voter)));
        assert!(nodes.len() < left.len(), "a cycle among {nodes:#?}");
        rounds += 1;
    }
    assert!(rounds > 4, "the nodes must cause chains of transfers");
}
