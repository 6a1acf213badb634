//! A wrong wall clock deletes nothing, and does not mislead point-in-time recovery.

use super::fixture::{Archive, Clock, assert_contains, now, start, wait_healthy, wait_problem};

#[test]
fn history_survives_clock_jumps_in_both_directions() {
    let archive = Archive::new();
    let mut cluster = archive.prepare(1, &["-archive-keep=1h"]);
    let Some(clock) = Clock::install(&mut cluster, archive.path("clock")) else {
        return;
    };
    start(&mut cluster);
    let mut times = Vec::new();
    for (row, offset) in (1..).zip(["+0", "+365d", "+365d", "+0", "+0", "-365d", "+0"]) {
        clock.set(offset);
        if row == 4 {
            wait_problem(&mut cluster, "clock", "ahead");
        }
        archive.extend(&mut cluster, row);
        times.push(now());
        if offset != "+0" {
            wait_problem(&mut cluster, "clock", "store differ");
            cluster.kill(0);
            start(&mut cluster);
            archive.run(&["archive", "snapshot"]).unwrap();
        }
    }
    for (row, time) in (1..).zip(&times) {
        let (restored, output) = archive.restore(&["--at", time]).unwrap();
        // Nothing reveals when a commit with a timestamp in the past was really made.
        let is_omitted = row == 6 && output.contains("also matches the target time");
        assert_eq!(
            restored,
            Vec::from_iter(1..=row - i64::from(is_omitted)),
            "{output}"
        );
    }

    // The snapshot with the wrong timestamp is followed by one more, not by one per write.
    cluster.kill(0);
    start(&mut cluster);
    let snapshots = archive.objects("ltx/9").len();
    (8..=12).for_each(|row| archive.extend(&mut cluster, row));
    assert!(archive.objects("ltx/9").len() <= snapshots + 1);
    wait_healthy(&mut cluster);
    archive.run(&["verify"]).unwrap();
}

#[test]
fn target_after_last_archived_commit_warns() {
    let archive = Archive::new();
    let mut cluster = archive.start(1, &[]);
    archive.extend(&mut cluster, 1);
    let covered = now();
    archive.extend(&mut cluster, 2);
    assert!(
        !archive
            .restore(&["--at", &covered])
            .unwrap()
            .1
            .contains("warning")
    );
    let (_, output) = archive.restore(&["--at", &now()]).unwrap();
    let last = output
        .split_once("last commit ")
        .unwrap()
        .1
        .split(',')
        .next()
        .unwrap();
    assert_contains(
        &output,
        &format!("warning: the archive is known to be complete only until {last}"),
    );
}
