//! Wire formats of frames and the hello handshake: golden bytes and corruption.

use bytes::Bytes;
use wal_tests::seed::{Random, seed};
use wallaby_transport::{
    Decoder, FRAME_HEADER_BYTES, Frame, Header, Hello, HelloReply, HelloVerdict, Priority,
    Progress, Role, TransportError, VersionRange, encode_header,
};
use wallaby_wal::ClusterId;

fn frame_bytes(role: Role, kind: u8, priority: Priority, payload: &[u8], number: u64) -> Vec<u8> {
    let header = Header {
        role,
        kind,
        priority,
        payload_bytes: u32::try_from(payload.len()).unwrap(),
        payload_checksum: crc32fast::hash(payload),
    };
    let mut bytes = encode_header(&header, number).to_vec();
    bytes.extend_from_slice(payload);
    bytes
}

fn body_bytes(payload: &[u8], number: u64) -> Vec<u8> {
    frame_bytes(Role::Body, 0, Priority::Control, payload, number)
}

const ANY_ROLE: &[Role] = &[
    Role::Hello,
    Role::HelloReply,
    Role::Request,
    Role::Reply,
    Role::Open,
    Role::Body,
];

/// Feeds `pieces` to a decoder and ends the stream. Returns all frames or the first error.
fn decode(pieces: &[&[u8]], expected: &'static [Role]) -> Result<Vec<Frame>, TransportError> {
    let mut decoder = Decoder::new(expected);
    let mut frames = Vec::new();
    for piece in pieces {
        let mut input = Bytes::copy_from_slice(piece);
        loop {
            match decoder.feed(&mut input)? {
                Progress::Frame(frame) => frames.push(frame),
                Progress::Header(_) => {}
                Progress::NeedMore => break,
            }
        }
        assert!(input.is_empty());
    }
    decoder.end()?;
    Ok(frames)
}

#[test]
fn frame_matches_golden_bytes() {
    let bytes = frame_bytes(Role::Request, 9, Priority::Bulk, b"123456789", 0);
    let mut golden = vec![
        9, 0, 0, 0, // length
        3, // role: request
        9, // kind
        2, // priority: bulk
        0, // reserved
        0x26, 0x39, 0xf4, 0xcb, // CRC-32 of "123456789", its published check value
    ];
    let mut summed = golden.clone();
    summed.extend_from_slice(&[0; 8]); // the frame's number
    golden.extend_from_slice(&crc32fast::hash(&summed).to_le_bytes());
    assert_eq!(golden.len(), FRAME_HEADER_BYTES);
    golden.extend_from_slice(b"123456789");
    assert_eq!(bytes, golden);
    let frames = decode(&[&golden], &[Role::Request]).unwrap();
    assert_eq!(frames[0].payload, "123456789");
    assert_eq!(frames[0].header.kind, 9);
    assert_eq!(frames[0].header.priority, Priority::Bulk);
}

#[test]
fn flipped_or_truncated_frame_is_detected() {
    let first = frame_bytes(Role::Open, 4, Priority::Data, b"first", 0);
    let mut bytes = first.clone();
    bytes.extend(body_bytes(b"", 1));
    bytes.extend(body_bytes(b"third", 2));
    assert_eq!(decode(&[&bytes], ANY_ROLE).unwrap().len(), 3);
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let error = decode(&[&flipped], ANY_ROLE).expect_err("one bit differs");
        assert!(matches!(error, TransportError::Corrupt { .. }), "{error}");
    }
    let boundaries = [0, first.len(), first.len() + FRAME_HEADER_BYTES];
    for length in 0..bytes.len() {
        let result = decode(&[&bytes[..length]], ANY_ROLE);
        match boundaries.iter().position(|boundary| *boundary == length) {
            Some(frames) => assert_eq!(result.unwrap().len(), frames),
            None => assert!(matches!(result, Err(TransportError::Corrupt { .. }))),
        }
    }
}

#[test]
fn out_of_order_or_unexpected_frame_is_rejected() {
    let (zero, one) = (body_bytes(b"zero", 0), body_bytes(b"one", 1));
    assert_eq!(decode(&[&zero, &one], ANY_ROLE).unwrap().len(), 2);
    assert!(decode(&[&one], ANY_ROLE).is_err());
    assert!(decode(&[&zero, &zero], ANY_ROLE).is_err());
    assert!(decode(&[&zero], &[Role::Request, Role::Open]).is_err());
    // The checksums are valid, but these roles allow no kind or priority.
    let kind = frame_bytes(Role::Body, 1, Priority::Control, b"", 0);
    let priority = frame_bytes(Role::Reply, 0, Priority::Data, b"", 0);
    assert!(decode(&[&kind], ANY_ROLE).is_err());
    assert!(decode(&[&priority], ANY_ROLE).is_err());
}

#[test]
fn oversized_frame_is_rejected_at_header() {
    for role in ANY_ROLE {
        for (payload_bytes, allowed) in [
            (role.bytes_max(), true),
            (role.bytes_max() + 1, false),
            (u32::MAX, false),
        ] {
            let header = Header {
                role: *role,
                kind: 0,
                priority: Priority::Control,
                payload_bytes,
                payload_checksum: 0,
            };
            let mut input = Bytes::copy_from_slice(&encode_header(&header, 0));
            let result = Decoder::new(ANY_ROLE).feed(&mut input);
            if allowed {
                assert_eq!(result, Ok(Progress::Header(header)));
            } else {
                let error = result.unwrap_err().to_string();
                assert!(error.contains("more than"), "{error}");
            }
        }
    }
    assert!(Role::Hello.bytes_max() < 1024);
}

#[test]
fn decoding_is_independent_of_read_boundaries() {
    let mut random = Random::new(seed());
    for _ in 0..20 {
        let payloads: Vec<Vec<u8>> = (0..8)
            .map(|fill| {
                let length = match random.below(4) {
                    0 => 0,
                    1 => random.below(20),
                    2 => random.below(5000),
                    _ => random.below(700_000),
                };
                vec![fill; length]
            })
            .collect();
        let mut bytes = Vec::new();
        for (payload, number) in payloads.iter().zip(0..) {
            bytes.extend(body_bytes(payload, number));
        }
        let mut pieces = Vec::new();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let most = [3, 40, 3000, 400_000][random.below(4)];
            let (piece, after) = rest.split_at((1 + random.below(most)).min(rest.len()));
            pieces.push(piece);
            rest = after;
        }
        let frames = decode(&pieces, &[Role::Body]).unwrap();
        let decoded: Vec<_> = frames.iter().map(|frame| frame.payload.to_vec()).collect();
        assert!(decoded == payloads);
    }
}

// The hello handshake.

fn versions() -> VersionRange {
    VersionRange::new(4, 1).unwrap()
}

#[test]
fn hello_and_reply_match_golden_bytes() {
    let hello = Hello {
        versions: versions(),
        cluster: Some(ClusterId(0x0102)),
        node: 3,
        expected: Some(4),
        role: wallaby_transport::DialerRole::Leader,
    };
    let mut golden = b"\x89wallby\n".to_vec();
    golden.extend_from_slice(&[4, 0, 0, 0]); // version
    golden.extend_from_slice(&[2, 1, 0, 0]); // role, older, reserved
    golden.extend_from_slice(&[2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]); // cluster
    golden.extend_from_slice(&[3, 0, 0, 0, 0, 0, 0, 0]); // node
    golden.extend_from_slice(&[4, 0, 0, 0, 0, 0, 0, 0]); // expected
    assert_eq!(hello.encode()[..], golden);
    assert_eq!(Hello::decode(&golden), Ok(hello));
    let reply = HelloReply {
        versions: versions(),
        verdict: HelloVerdict::NodeMismatch,
        cluster: None,
        node: 5,
    };
    let mut golden = b"\x89wallby\n".to_vec();
    golden.extend_from_slice(&[4, 0, 0, 0]); // version
    golden.extend_from_slice(&[2, 1, 0, 0]); // verdict, older, reserved
    golden.extend_from_slice(&[0; 16]); // cluster
    golden.extend_from_slice(&[5, 0, 0, 0, 0, 0, 0, 0]); // node
    assert_eq!(reply.encode()[..], golden);
    assert_eq!(HelloReply::decode(&golden), Ok(reply));
}

#[test]
fn malformed_hello_is_detected() {
    let hello = Hello {
        versions: versions(),
        cluster: None,
        node: u64::MAX,
        expected: None,
        role: wallaby_transport::DialerRole::Other,
    };
    let reply = HelloReply {
        versions: versions(),
        verdict: HelloVerdict::Accepted,
        cluster: Some(ClusterId(u128::MAX)),
        node: 1,
    };
    let (hello_bytes, reply_bytes) = (hello.encode(), reply.encode());
    for length in 0..hello_bytes.len() {
        let cut = Hello::decode(&hello_bytes[..length]);
        assert_eq!(cut, Err(HelloVerdict::Malformed));
    }
    for length in 0..reply_bytes.len() {
        let cut = HelloReply::decode(&reply_bytes[..length]);
        assert_eq!(cut, Err(HelloVerdict::Malformed));
    }
    // Frame checksums detect corruption. Here a flipped bit may decode, but never to the same
    // value.
    for bit in 0..hello_bytes.len() * 8 {
        let mut flipped = hello_bytes;
        flipped[bit / 8] ^= 1 << (bit % 8);
        if let Ok(other) = Hello::decode(&flipped) {
            assert_eq!(other.encode(), flipped);
            assert_ne!(other, hello);
        }
    }
    for bit in 0..reply_bytes.len() * 8 {
        let mut flipped = reply_bytes;
        flipped[bit / 8] ^= 1 << (bit % 8);
        if let Ok(other) = HelloReply::decode(&flipped) {
            assert_eq!(other.encode(), flipped);
            assert_ne!(other, reply);
        }
    }
    // The range would include version 0.
    let mut too_wide = hello_bytes;
    too_wide[13] = 4;
    assert_eq!(Hello::decode(&too_wide), Err(HelloVerdict::Malformed));
}

#[test]
fn stream_header_matches_golden_bytes() {
    let header = wallaby_transport::StreamHeader {
        database: wallaby_transport::GroupId(0x0102),
        from: 3,
        to: Some(4),
    };
    let mut golden = [0; 32];
    (golden[0], golden[1], golden[16], golden[24]) = (2, 1, 3, 4);
    assert_eq!(header.encode(), golden);
    let mut payload = Bytes::from([&golden[..], b"body"].concat());
    for length in 0..golden.len() {
        assert!(wallaby_transport::StreamHeader::take(&mut payload.slice(..length)).is_err());
    }
    assert_eq!(
        wallaby_transport::StreamHeader::take(&mut payload),
        Ok(header)
    );
    assert_eq!(payload, "body");
}

#[test]
fn hello_validates_certificate_cluster_and_node() {
    let (alice, bob) = (0xa11ce, 0xb0b);
    let (ours, others) = (Some(ClusterId(1)), Some(ClusterId(2)));
    let hello = Hello {
        versions: versions(),
        cluster: ours,
        node: alice,
        expected: Some(bob),
        role: wallaby_transport::DialerRole::Voter,
    };
    let validate = |certified, node, cluster| {
        let validated = hello.validate(certified, node, cluster, versions());
        validated.err().unwrap_or(HelloVerdict::Accepted)
    };
    assert_eq!(validate(None, bob, ours), HelloVerdict::Accepted);
    assert_eq!(validate(Some(alice), bob, ours), HelloVerdict::Accepted);
    assert_eq!(validate(Some(alice), bob, None), HelloVerdict::Accepted);
    assert_eq!(
        validate(Some(bob), bob, ours),
        HelloVerdict::CertificateMismatch
    );
    assert_eq!(
        validate(Some(0), bob, None),
        HelloVerdict::CertificateMismatch
    );
    assert_eq!(validate(None, bob, others), HelloVerdict::ClusterMismatch);
    assert_eq!(validate(None, alice, ours), HelloVerdict::NodeMismatch);
}
