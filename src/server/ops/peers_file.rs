//! Parses `raft/peers.json` in the data directory, which lists the members of a cluster that is
//! recovered after a loss of quorum. The format is rqlite's.
//!
//! ```json
//! [
//!   {"id": "1", "address": "host1:4002", "non_voter": false},
//!   {"id": "2", "address": "host2:4002"}
//! ]
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use wallaby_runtime::config::bootstrap::{Recovery, RecoveryMember};
use wallaby_runtime::config::unknown_field::UnknownField;

/// An unreadable or invalid `peers.json`.
#[derive(Debug, thiserror::Error)]
#[error("{file}: {kind}. Nothing was changed")]
pub struct PeersFileError {
    file: PathBuf,
    kind: PeersErrorKind,
}

#[derive(Debug, thiserror::Error)]
enum PeersErrorKind {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("expected a JSON array such as {EXAMPLE}: {}", UnknownField::explain(.0))]
    Json(#[from] serde_json::Error),
    #[error("the file lists no nodes")]
    NoNodes,
    #[error("a node has an empty id")]
    EmptyId,
    #[error(
        "the address {address} of node {id:?} should not include a protocol; use the node's Raft \
         address, as host:port"
    )]
    HasProtocol { id: String, address: String },
    #[error("the address {address:?} of node {id:?} is not of the form host:port")]
    InvalidAddress { id: String, address: String },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Peer {
    id: String,
    address: String,
    #[serde(default)]
    non_voter: bool,
}

/// Reads `raft/peers.json` from a data directory. Returns `None` if the file does not exist.
///
/// # Errors
///
/// [`PeersFileError`] if the file is unreadable, exceeds 1 MiB, or is not a valid list of nodes.
pub fn read(data_dir: &Path) -> Result<Option<Recovery>, PeersFileError> {
    let file = data_dir.join("raft").join("peers.json");
    match fs::metadata(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        _ => {}
    }
    match read_members(&file) {
        Ok(members) => Ok(Some(Recovery {
            members,
            joining: BTreeMap::new(),
            file,
        })),
        Err(kind) => Err(PeersFileError { file, kind }),
    }
}

fn read_members(file: &Path) -> Result<Vec<RecoveryMember>, PeersErrorKind> {
    parse(&wallaby_text::read_limited(File::open(file)?, BYTES_MAX)?)
}

fn parse(text: &str) -> Result<Vec<RecoveryMember>, PeersErrorKind> {
    let peers: Vec<Peer> = serde_json::from_str(text)?;
    if peers.is_empty() {
        return Err(PeersErrorKind::NoNodes);
    }
    peers.into_iter().map(member).collect()
}

fn member(peer: Peer) -> Result<RecoveryMember, PeersErrorKind> {
    let Peer {
        id,
        address,
        non_voter,
    } = peer;
    if id.is_empty() {
        return Err(PeersErrorKind::EmptyId);
    }
    if address.contains("://") {
        return Err(PeersErrorKind::HasProtocol { id, address });
    }
    let port = address.rsplit_once(':').and_then(|(host, port)| {
        let port = port.parse::<u16>().ok();
        port.filter(|port| *port != 0 && !host.is_empty())
    });
    if port.is_none() {
        return Err(PeersErrorKind::InvalidAddress { id, address });
    }
    Ok(RecoveryMember {
        name: id,
        raft_addr: address,
        voter: !non_voter,
    })
}

const EXAMPLE: &str = r#"[{"id":"1","address":"host:4002","non_voter":false}]"#;
/// Enough for a thousand nodes with long names.
const BYTES_MAX: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_role_does_not_make_a_voter() {
        let error = parse(r#"[{"id":"1","address":"a:1","nonvoter":true}]"#).unwrap_err();
        assert!(
            error.to_string().contains("field is `non_voter`"),
            "{error}"
        );
    }

    #[test]
    fn rqlite_format_is_parsed() {
        let text = r#"[{"id":"1","address":"[::1]:4002","non_voter":false},
            {"id":"2","address":"b:4002","non_voter":true},{"id":"3","address":"c:1"}]"#;
        let read = parse(text).unwrap();
        let votes: Vec<_> = read.iter().map(|member| member.voter).collect();
        assert_eq!(votes, [true, false, true]);
        assert_eq!((&*read[1].name, &*read[1].raft_addr), ("2", "b:4002"));
    }

    #[test]
    fn invalid_files_are_rejected() {
        for (text, expected) in [
            ("", "expected a JSON array"),
            ("{}", "expected a JSON array"),
            ("[]", "lists no nodes"),
            (r#"[{"id":"1"}]"#, "missing field `address`"),
            (r#"[{"id":"","address":"a:1"}]"#, "has an empty id"),
            (
                r#"[{"id":"1","address":"http://a:1"}]"#,
                "should not include a protocol",
            ),
            (r#"[{"id":"1","address":"a"}]"#, "not of the form host:port"),
            (
                r#"[{"id":"1","address":":1"}]"#,
                "not of the form host:port",
            ),
            (
                r#"[{"id":"1","address":"a:0"}]"#,
                "not of the form host:port",
            ),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
