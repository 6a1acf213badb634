//! Fuzzes the decoders of peer messages and Raft log entries: every accepted input survives an
//! encode and decode round trip.

use node::decoders;
use raft::codec;
use transport::{Hello, HelloReply};

use crate::memory::{Bound, bounded};
use crate::{Sample, Verdict};

type Decoder = fn(&[u8]) -> Result<Vec<u8>, String>;

/// Decoders of formats in which each value has exactly one encoding.
const EXACT: [(&str, Decoder); 7] = [
    ("hello", |bytes| {
        let read = Hello::decode(bytes).map_err(|verdict| verdict.reason().to_owned())?;
        Ok(read.encode().to_vec())
    }),
    ("hello reply", |bytes| {
        let read = HelloReply::decode(bytes).map_err(|verdict| verdict.reason().to_owned())?;
        Ok(read.encode().to_vec())
    }),
    ("log id", |bytes| {
        let mut out = Vec::new();
        codec::encode_log_id(&codec::decode_log_id(bytes).map_err(text)?, &mut out);
        Ok(out)
    }),
    ("optional log id", |bytes| {
        let read = codec::decode_log_id_option(bytes).map_err(text)?;
        let mut out = Vec::new();
        codec::encode_log_id_option(read.as_ref(), &mut out);
        Ok(out)
    }),
    ("vote", |bytes| {
        let mut out = Vec::new();
        codec::encode_vote(&codec::decode_vote(bytes).map_err(text)?, &mut out);
        Ok(out)
    }),
    ("membership", |bytes| {
        let read = codec::decode_membership(bytes).map_err(text)?;
        Ok(codec::encode_membership(&read))
    }),
    ("entry", |bytes| {
        let read = codec::decode_entry(bytes.to_vec().into()).map_err(text)?;
        let mut out = Vec::new();
        codec::encode_entry(&read, &mut out).map_err(text)?;
        Ok(out)
    }),
];

fn text(error: codec::CodecError) -> String {
    error.to_string()
}

/// serde preallocates a list for its announced length, up to 1 MiB (`size_hint::cautious`), and
/// lists nest four deep. A small message can also claim a string of up to 1 MiB. In a parameter
/// list, a one-byte value takes 56 bytes, and lists grow by doubling.
const BOUND: Bound = Bound {
    per_byte: 256,
    constant: 6 << 20,
};

/// Decodes `data` with the decoder that its first byte selects.
///
/// # Panics
/// If an accepted message does not survive a round trip.
pub fn messages(data: &[u8]) -> Verdict {
    let Some((choice, bytes)) = data.split_first() else {
        return Verdict::Rejected;
    };
    let choice = usize::from(*choice) % (EXACT.len() + decoders::MESSAGES.len());
    if let Some((name, decode)) = EXACT.get(choice) {
        // A member encoded in 20 bytes takes about 250 in the member map.
        let bound = Bound {
            per_byte: 64,
            ..Bound::PLAIN
        };
        let read = bounded(bound, bytes.len(), || decode(bytes));
        if let Ok(again) = &read {
            assert_eq!(again, bytes, "{name} has two encodings");
        }
        return Verdict::accepted(read.is_ok());
    }
    let (name, decode) = decoders::MESSAGES[choice - EXACT.len()];
    let Ok(once) = bounded(BOUND, bytes.len(), || decode(bytes)) else {
        return Verdict::Rejected;
    };
    // The input may use overlong integers, but the encoder's own output must be stable.
    assert_eq!(
        decode(&once).as_ref().map_err(ToString::to_string),
        Ok(&once),
        "{name} changes when re-encoded"
    );
    Verdict::Accepted
}

pub(crate) fn samples() -> Vec<Sample> {
    let mut samples = Vec::new();
    let exact = [
        Hello {
            versions: transport::VersionRange::SUPPORTED,
            cluster: None,
            node: 7,
            expected: Some(8),
            role: transport::DialerRole::Voter,
        }
        .encode()
        .to_vec(),
        HelloReply {
            versions: transport::VersionRange::SUPPORTED,
            verdict: transport::HelloVerdict::Accepted,
            cluster: Some(wal::ClusterId(3)),
            node: 9,
        }
        .encode()
        .to_vec(),
        vec![5; codec::LOG_ID_BYTES],
        vec![0; codec::LOG_ID_OPTION_BYTES],
        [vec![4; 16], vec![1, 0, 0, 0, 0, 0, 0, 0]].concat(),
        membership(),
        entry(),
    ];
    let all = exact.into_iter().chain(peer_messages()).enumerate();
    for (number, bytes) in all {
        let number = u8::try_from(number).expect("few decoders");
        let name = EXACT
            .iter()
            .map(|(name, _)| name)
            .chain(decoders::MESSAGES.iter().map(|(name, _)| name))
            .nth(number.into())
            .expect("a sample for each decoder")
            .replace(' ', "-");
        samples.push(Sample::new(name, [&[number], &bytes[..]].concat()));
    }
    // A greeting that claims a name of 32 MiB.
    let greeting = EXACT.len() + 7;
    let greeting = u8::try_from(greeting).expect("few decoders");
    let bytes = vec![greeting, 7, 252, 0, 0, 0, 2];
    samples.push(Sample::new("greeting-oversized-length", bytes));
    samples
}

/// One encoded message for each entry of `decoders::MESSAGES`, in order. bincode writes a small
/// integer as one byte, and prefixes strings and lists with their length.
fn peer_messages() -> [Vec<u8>; decoders::MESSAGES.len()] {
    let text = |text: &str| [&[u8::try_from(text.len()).expect("short")], text.as_bytes()].concat();
    let member = || [text("n"), text("a:1"), text("a:2"), vec![0]].concat();
    let mut frame = vec![0; 75];
    frame[0] = 75;
    let statement = [
        vec![1],
        text("SELECT ?, :n"),
        vec![2, 0, 1, 10, 1],
        text("n"),
        vec![0, 3, 1, 2, 3],
    ]
    .concat();
    let rows = [
        vec![1, 1],
        text("x"),
        vec![1],
        text("integer"),
        vec![1, 1, 1, 1, 1, 4],
    ]
    .concat();
    [
        frame,
        vec![2, 1, 5, 6, 7],
        vec![2, 9, 1, 1, 2, 9, 4, 0],
        vec![1, 2, 9, 1, 1, 0],
        vec![2, 9, 1],
        vec![2, 9, 1, 3, 0],
        [vec![1], text("no")].concat(),
        [vec![7], member(), vec![3, 0]].concat(),
        [
            vec![7],
            member(),
            vec![1, 5, 1],
            text("a:1"),
            vec![3],
            text("0.1.0"),
            vec![0, 1, 50, 200],
        ]
        .concat(),
        [vec![7], member(), vec![1, 0]].concat(),
        [vec![1, 1], text("a:1")].concat(),
        vec![5, 0],
        [vec![1], text("no")].concat(),
        [
            vec![0, 0],
            statement,
            vec![0, 0, 1, 5, 0, 0, 1, 7, 9, 200, 0, 0, 0],
        ]
        .concat(),
        [vec![0, 2, 1], rows, vec![0, 5, 0, 1, 9], text("a:1")].concat(),
        vec![1, 2, 5, 6, 7, 8],
        vec![1, 1, 2, 3, 4, 0, 0, 9, 1, 8, 10, 11],
        vec![0, 2, 9, 1],
        vec![7, 1, 0, 0, 0, 0, 0, 0, 0],
        [
            &[2, 0, 0, 0][..],
            &[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0],
            &[2, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255],
            b"b",
        ]
        .concat(),
        HEALTH.to_vec(),
    ]
}

/// A progress report, one problem, an archive setting, an archive summary, a pending check and a
/// slow write.
const HEALTH: &[u8] = b"\x01\x01\x02\x03\x04\x00\x00\x09\x01\x08\x0a\x0b\
    \x01\x05clock\x01\x01c\x01r\
    \x02\x01u\x01\x01u\x00\
    \x01\x01u\x01\x01\x01\x05\x06\x00\
    \x01\x01p\x00\x01\x01\x07\x01i\x01c";

fn membership() -> Vec<u8> {
    use raft::{Member, Membership, Role, StoredMembership};
    let member = |name: &str, role| Member {
        name: name.to_owned(),
        raft_addr: "127.0.0.1:4002".to_owned(),
        http_addr: "127.0.0.1:4001".to_owned(),
        role,
    };
    let nodes = std::collections::BTreeMap::from([
        (1, member("one", Role::Voter)),
        (2, member("two", Role::Replica)),
    ]);
    let membership = Membership::new(vec![[1].into()], nodes).expect("the voter is a member");
    codec::encode_membership(&StoredMembership::new(None, membership))
}

fn entry() -> Vec<u8> {
    let mut bytes = vec![1; codec::LOG_ID_BYTES];
    bytes.extend_from_slice(&[1, 0, 0, 0, 3, 0, 0, 0, b'a', b'b', b'c']);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_decoder_accepts_its_sample() {
        let samples = samples();
        assert_eq!(samples.len(), EXACT.len() + decoders::MESSAGES.len() + 1);
        for sample in samples {
            let expected = Verdict::accepted(!sample.name.ends_with("oversized-length"));
            assert_eq!(messages(&sample.bytes), expected, "{}", sample.name);
        }
    }
}
