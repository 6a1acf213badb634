use bytes::Bytes;
use openraft::EntryPayload;

use super::*;
use crate::codec::encode_entry_parts;
use crate::{Entry, LeaderId, Payload};

fn identity() -> LogIdentity {
    LogIdentity {
        cluster: ClusterId(0x0f),
        node: 0x0e,
    }
}

fn segment_id() -> SegmentId {
    SegmentId {
        identity: identity(),
        number: 3,
    }
}

fn log_id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId {
            term: 2,
            node_id: 1,
        },
        index,
    }
}

fn vote() -> Vote {
    Vote {
        leader_id: LeaderId {
            term: 5,
            node_id: 6,
        },
        committed: true,
    }
}

fn header() -> SegmentHeader {
    let metadata = LogMetadata {
        last: Some(log_id(9)),
        vote: Some(vote()),
        purged: Some(log_id(4)),
        committed: None,
    };
    SegmentHeader {
        identity: identity(),
        number: 3,
        first_index: 10,
        previous_end: 0x1000,
        previous_chain: 0x0a0b_0c0d,
        metadata,
    }
}

fn records() -> Vec<Record> {
    let payload = EntryPayload::Normal(Payload(Bytes::from_static(b"abc")));
    let entry = encode_entry_parts(&Entry {
        log_id: log_id(10),
        payload,
    })
    .unwrap();
    vec![
        Record::Entry(entry),
        Record::Vote(vote()),
        Record::TruncateAfter(Some(log_id(8))),
        Record::TruncateAfter(None),
        Record::Purge(log_id(7)),
        Record::Committed(log_id(8)),
    ]
}

fn batch(offset: u64) -> Vec<u8> {
    let mut writer = BatchWriter::new(Vec::new(), segment_id(), 77);
    for record in records() {
        writer.push(&record);
    }
    writer.finish(offset).0
}

/// Decodes all records of a batch, or returns `None` if any part is invalid.
fn summaries(bytes: &[u8], segment_id: SegmentId, mut chain: u32) -> Option<Vec<RecordSummary>> {
    let header = BatchHeader::decode(bytes, 0, segment_id)?;
    let mut offset = BATCH_HEADER_BYTES;
    let mut summaries = Vec::new();
    for _ in 0..header.records {
        let end = BATCH_HEADER_BYTES + header.bytes;
        let record = RawRecord::decode(bytes.get(offset..end)?, segment_id, chain)?;
        summaries.push(record.summary().ok()?);
        chain = record.chain;
        offset += record.bytes;
    }
    Some(summaries)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn segment_header_golden_bytes() {
    let (bytes, crc) = header().encode();
    assert_eq!(bytes.len(), HEADER_BYTES);
    assert_eq!(
        hex(&bytes[..200]),
        concat!(
            "8957414c4c4f470a",                                                 // magic
            "0100000000000000",                                                 // version
            "0f000000000000000000000000000000",                                 // cluster
            "0e00000000000000",                                                 // node
            "0300000000000000",                                                 // number
            "0a00000000000000",                                                 // first index
            "0010000000000000",                                                 // previous end
            "0d0c0b0a00000000",                                                 // previous chain
            "0100000000000000020000000000000001000000000000000900000000000000", // last
            "0100000000000000",                                                 // voted
            "050000000000000006000000000000000100000000000000",                 // vote
            "0100000000000000020000000000000001000000000000000400000000000000", // purged
            "0000000000000000000000000000000000000000000000000000000000000000", // committed
        )
    );
    assert!(bytes[200..508].iter().all(|byte| *byte == 0));
    assert_eq!(bytes[508..], crc.to_le_bytes());
    assert_eq!(crc, crc32fast::hash(&bytes[..508]));
    assert_eq!(SegmentHeader::decode(&bytes), Ok((header(), crc)));
}

#[test]
fn corrupt_or_newer_segment_header_is_rejected() {
    let (golden, _) = header().encode();
    for length in 0..golden.len() {
        assert!(
            SegmentHeader::decode(&golden[..length]).is_err(),
            "truncated to {length}"
        );
    }
    for bit in 0..golden.len() * 8 {
        let mut bytes = golden.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(SegmentHeader::decode(&bytes).is_err(), "bit {bit}");
    }
    let mut newer = golden;
    newer[8] = 2;
    newer[508..].fill(0);
    assert_eq!(
        SegmentHeader::decode(&newer),
        Err(SegmentHeaderError::Unsupported { version: 2 })
    );
}

#[test]
fn batch_golden_bytes() {
    let bytes = batch(0x200);
    assert_eq!(
        hex(&bytes[..12]),
        concat!(
            "9c42540a", // magic
            "10010000", // length
            "06000000", // records
        )
    );
    assert_eq!(
        hex(&bytes[16..32]),
        concat!("0300000000000000", "0002000000000000")
    );
    assert_eq!(
        hex(&bytes[40..88]),
        concat!(
            "0100000000000000",                                 // entry, reserved
            "020000000000000001000000000000000a00000000000000", // log id
            "0100000003000000",                                 // payload, 3 bytes
            "6162630000000000",                                 // "abc", padding
        )
    );
}

#[test]
fn batch_round_trips() {
    let expected = vec![
        RecordSummary::Entry(log_id(10)),
        RecordSummary::Vote(vote()),
        RecordSummary::TruncateAfter(Some(log_id(8))),
        RecordSummary::TruncateAfter(None),
        RecordSummary::Purge(log_id(7)),
        RecordSummary::Committed(log_id(8)),
    ];
    assert_eq!(summaries(&batch(0), segment_id(), 77), Some(expected));
    let header = BatchHeader::decode(&batch(0), 0, segment_id()).unwrap();
    assert_eq!((header.durable, header.records), ((3, 0), 6));
}

#[test]
fn truncation_and_bit_flips_are_detected() {
    let golden = batch(0);
    for length in 0..golden.len() {
        assert_eq!(
            summaries(&golden[..length], segment_id(), 77),
            None,
            "truncated to {length}"
        );
    }
    for bit in 0..golden.len() * 8 {
        let mut bytes = golden.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(summaries(&bytes, segment_id(), 77), None, "bit {bit}");
    }
}

#[test]
fn batch_is_valid_only_at_original_location() {
    let golden = batch(0);
    let other_segment = SegmentId {
        number: 4,
        ..segment_id()
    };
    let other_node = LogIdentity {
        node: 1,
        ..identity()
    };
    let other_node = SegmentId {
        identity: other_node,
        ..segment_id()
    };
    assert_eq!(summaries(&golden, other_segment, 77), None);
    assert_eq!(summaries(&golden, other_node, 77), None);
    assert_eq!(
        summaries(&golden, segment_id(), 78),
        None,
        "chained to another record"
    );
    assert_eq!(
        BatchHeader::decode(&batch(8), 0, segment_id()),
        None,
        "moved by 8 bytes"
    );
}

#[test]
fn record_size_matches_encoding() {
    for record in records() {
        let mut writer = BatchWriter::new(Vec::new(), segment_id(), 0);
        writer.push(&record);
        let bytes = writer.finish(0).0.len() - BATCH_HEADER_BYTES;
        assert_eq!(bytes, record.bytes(), "{record:?}");
    }
}

#[test]
fn last_log_id_never_precedes_purge_point() {
    let mut metadata = LogMetadata::default();
    assert!(metadata.can_append(0) && metadata.can_append(7) && !metadata.can_append(u64::MAX));
    metadata.append(log_id(5));
    assert!(metadata.can_append(6) && !metadata.can_append(5) && !metadata.can_append(7));
    metadata.truncate_after(Some(log_id(8)));
    assert_eq!(metadata.last, Some(log_id(5)), "a truncation adds nothing");
    metadata.purge(log_id(9));
    assert_eq!(
        (metadata.last, metadata.purged),
        (Some(log_id(9)), Some(log_id(9)))
    );
    metadata.purge(log_id(3));
    metadata.truncate_after(Some(log_id(4)));
    assert_eq!(
        (metadata.last, metadata.purged),
        (Some(log_id(9)), Some(log_id(9)))
    );
    assert_eq!(metadata.next_index(), 10);
}
