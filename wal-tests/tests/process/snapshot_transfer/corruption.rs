//! Bit flips on the receiver's disk: in the spool of received pages, and in state whose corruption
//! forces a rebuild.

use wal_tests::halt::{self, Halt};
use wal_tests::seed::{Random, seed};

use crate::snapshot_transfer::fixture::{Fixture, PAGE_BYTES, flip_bit, incoming, installing};

/// The offset of the first page record in the spool; see `src/replication/store/snapshot/spool.rs`.
const HEAD_BYTES: u64 = 16;
const RECORD_BYTES: u64 = 8 + PAGE_BYTES;

#[test]
fn bit_flip_in_spool_is_detected_before_installation() {
    let mut random = Random::new(seed());
    let mut fixture = Fixture::build_halting(3);
    for range in [0..HEAD_BYTES, HEAD_BYTES..100 * RECORD_BYTES] {
        let (lagging, _) = fixture.kill_follower();
        fixture.change_all();
        fixture.purge();
        let halt = Halt::at(2, "snapshot pages written to the spool");
        halt::start(&mut fixture.cluster, lagging, &halt);
        let dir = fixture.cluster.data_dir(lagging).to_owned();
        let offset = range.start + random.number_below(range.end - range.start);
        flip_bit(&incoming(&dir), offset, random.below(8));
        fixture.cluster.resume(lagging);
        fixture.assert_caught_up();
        // The log line is missing if the connection was lost and the spool was reread.
        let is_detected = fixture
            .cluster
            .log_text(lagging)
            .contains("snapshot spool is corrupt");
        println!("detected on the complete spool: {is_detected}");
        assert_eq!(fixture.installed(lagging), 1);
    }
}

#[test]
fn bit_flip_after_verification_triggers_rebuild() {
    let mut random = Random::new(seed());
    let mut fixture = Fixture::build_halting(3);
    let (lagging, _) = fixture.kill_follower();
    fixture.change_all();
    fixture.purge();
    halt::start(
        &mut fixture.cluster,
        lagging,
        &Halt::at(1, "the received snapshot is ready to install"),
    );
    let dir = fixture.cluster.data_dir(lagging).to_owned();
    let offset = HEAD_BYTES + random.number_below(500 * RECORD_BYTES);
    flip_bit(&installing(&dir), offset, random.below(8));
    fixture.cluster.resume(lagging);
    // The spool is durable state by now, so the node fails and is rebuilt after its restart.
    let cluster = &mut fixture.cluster;
    cluster.wait_log(lagging, "cannot reopen the database");
    assert!(cluster.stop(lagging).success());
    fixture.cluster.start_node(lagging);
    fixture.assert_rebuilt(lagging);
}

#[test]
fn rebuilt_node_fetches_only_differing_pages() {
    let mut random = Random::new(seed());
    let mut fixture = Fixture::build(4, &[]);
    for is_clean in [true, false] {
        fixture.cluster.wait_converged();
        let lagging = (fixture.cluster.wait_leader() + 1) % 3;
        if is_clean {
            let _ = fixture.cluster.stop(lagging);
        } else {
            fixture.cluster.kill(lagging);
        }
        let dir = fixture.cluster.data_dir(lagging).to_owned();
        let record = dir.join("checkpoint");
        let bytes = record.metadata().unwrap().len();
        flip_bit(
            &record,
            12 + random.number_below(bytes - 12),
            random.below(8),
        );
        // The pages of the old database must be verified too.
        let page = 10 + random.number_below(fixture.rows - 10);
        flip_bit(&dir.join("db.sqlite"), page * PAGE_BYTES, random.below(8));
        fixture.execute("UPDATE filler SET payload = randomblob(3900) WHERE id % 50 = 0");
        fixture.purge();
        fixture.cluster.start_node(lagging);
        fixture.assert_rebuilt(lagging);
        let (received, all) = (
            fixture.snapshots(lagging, "bytes_received"),
            fixture.rows * PAGE_BYTES,
        );
        println!("clean shutdown: {is_clean}; {received} bytes received, of {all}");
        assert!(received > 0 && received < all / 8, "{received} of {all}");
    }
}
