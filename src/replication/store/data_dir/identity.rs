//! The node's identity, stored in the `identity` file of the data directory.
//!
//! | Offset | Size | Field | Meaning |
//! |---|---|---|---|
//! | 0 | 8 | magic | `8E 57 4C 42 49 44 0A 1A` |
//! | 8 | 4 | version | 3 or 4; see below |
//! | 12 | 4 | name length | bytes, at most 1024 |
//! | 16 | 8 | Raft ID | random, never zero, never reused |
//! | 24 | 16 | cluster ID | zero while the node belongs to no cluster |
//! | 40 | 4 | flags | bit 0: this node generated the cluster ID; other bits are zero |
//! | 44 | n | name | UTF-8 |
//! | 44+n | 4 | CRC-32 | of all preceding bytes |
//!
//! Integers are little-endian. The file is replaced atomically (write a temporary file, fsync,
//! rename, fsync the directory). A crash therefore cannot corrupt it, and a corrupt file is an
//! error.
//!
//! The version also stands for the whole directory. A release rejects a directory of another
//! version instead of overlooking some of its files. Version 3 stands for the cluster version 5,
//! and version 4 for the cluster version 6. Release 0.5.0 writes the same fields as version 2 for a
//! named database, and on a node that has not yet received the cluster's first commit.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Buf as _;

use wallaby_mutants::Bug;
use wallaby_pages::{Directory, DiskTarget, disk_sync};
use wallaby_raft_log::{Member, Role};
use wallaby_runtime::config::{DatabaseConfig, NodeConfig};
use wallaby_runtime::error::{Error, REBUILD};
use wallaby_transport::GroupId;
use wallaby_wal::{ClusterId, ClusterVersion};

/// The durable identity of a node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Identity {
    /// Generated randomly when the data directory was created, and again on a rebuild.
    pub raft_id: u64,
    /// The cluster that this node belongs to; `None` until it bootstraps or joins one.
    pub cluster: Option<ClusterId>,
    /// Whether this node generated the cluster ID. Only that node may initialize Raft. A node that
    /// joined a cluster must wait for the leader, regardless of its flags.
    pub is_bootstrapper: bool,
    /// The value of `--node-id`, or the advertised Raft address at the first start.
    pub name: String,
    /// The cluster version that this node has adopted. Older releases reject the directory.
    pub cluster_version: ClusterVersion,
}

impl Identity {
    /// The membership entry that this node advertises.
    pub fn member(&self, node: &NodeConfig, options: &DatabaseConfig) -> Member {
        Member {
            name: self.name.clone(),
            raft_addr: node.advertised_raft_addr().to_owned(),
            http_addr: node.http_adv_addr.clone(),
            role: if options.replica {
                Role::Replica
            } else {
                Role::Voter
            },
        }
    }

    /// Reads the identity in `dir`, or creates one. If `name` is given it must match the stored
    /// name; otherwise a new identity is named `fallback`.
    pub fn load_or_create(dir: &Path, name: Option<&str>, fallback: &str) -> Result<Self, Error> {
        let path = dir.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => {
                let identity = Self::decode(&bytes, &path)?;
                match name {
                    Some(name) if name != identity.name => Err(Error::Configuration(format!(
                        "{} belongs to node {:?}, but --node-id is {name:?}; use the original \
                         node ID, or give the new node its own data directory",
                        dir.display(),
                        identity.name
                    ))),
                    _ => Ok(identity),
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let identity = Self {
                    raft_id: if wallaby_mutants::is(Bug::RaftIdReused)
                        || wallaby_mutants::is(Bug::MissingReplicaRecreated)
                    {
                        u64::from(crc32fast::hash(name.unwrap_or(fallback).as_bytes())) + 1
                    } else {
                        random_u64()?
                    },
                    cluster: None,
                    is_bootstrapper: false,
                    name: name.unwrap_or(fallback).to_owned(),
                    cluster_version: ClusterVersion::OLDEST,
                };
                identity.save(dir)?;
                Ok(identity)
            }
            Err(error) => Err(Error::io(format!("read {}", path.display()))(error)),
        }
    }

    /// Writes the identity durably.
    pub fn save(&self, dir: &Path) -> Result<(), Error> {
        write_durably(dir, FILE, &self.encode())
    }

    /// Writes the identity again if its file is missing or corrupt, and returns whether it was.
    pub fn repair(&self, dir: &Path) -> Result<bool, Error> {
        let path = dir.join(FILE);
        if fs::read(&path).is_ok_and(|bytes| Self::decode(&bytes, &path).is_ok()) {
            return Ok(false);
        }
        self.save(dir).map(|()| true)
    }

    fn encode(&self) -> Vec<u8> {
        let name = self.name.as_bytes();
        let mut bytes = Vec::with_capacity(HEAD_BYTES + name.len() + 4);
        bytes.extend_from_slice(&MAGIC);
        let version = if self.cluster_version == ClusterVersion::CURRENT {
            VERSION
        } else {
            UNFINALIZED_VERSION
        };
        bytes.extend_from_slice(&version.to_le_bytes());
        let name_bytes = u32::try_from(name.len()).expect("names are at most 1024 bytes");
        bytes.extend_from_slice(&name_bytes.to_le_bytes());
        bytes.extend_from_slice(&self.raft_id.to_le_bytes());
        bytes.extend_from_slice(&self.cluster.map_or(0, |id| id.0).to_le_bytes());
        bytes.extend_from_slice(&u32::from(self.is_bootstrapper).to_le_bytes());
        bytes.extend_from_slice(name);
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes an identity. `file` is used only in error messages.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the bytes are invalid, and `Configuration` if the format version
    /// is older or newer.
    pub fn decode(bytes: &[u8], file: &Path) -> Result<Self, Error> {
        let corrupt = |what: &str| Error::Corrupt {
            what: what.to_owned(),
            file: file.to_owned(),
            advice: REBUILD,
        };
        if bytes.len() < HEAD_BYTES + 4 || bytes[..8] != MAGIC {
            return Err(corrupt("not an identity file"));
        }
        let mut fields = &bytes[8..];
        let version = fields.get_u32_le();
        let (body, crc) = bytes.split_at(bytes.len() - 4);
        // If the checksum is right for a known version, then the version field itself is corrupt.
        let is_intact_as = |known: u32| {
            let body = [&MAGIC[..], &known.to_le_bytes(), &body[12..]].concat();
            crc32fast::hash(&body).to_le_bytes() == crc
        };
        if !(INITIAL_VERSION..=VERSION).contains(&version)
            && !(INITIAL_VERSION..=VERSION).any(is_intact_as)
        {
            return Err(Error::Configuration(format!(
                "{} has unsupported format version {version} (expected {VERSION}); use the \
                 Wallaby release that wrote it",
                file.display()
            )));
        }
        if crc32fast::hash(body).to_le_bytes() != crc {
            return Err(corrupt("checksum mismatch"));
        }
        let cluster_version = match version {
            VERSION => ClusterVersion::CURRENT,
            _ => ClusterVersion::OLDEST,
        };
        let name_bytes = fields.get_u32_le();
        let name = &body[HEAD_BYTES..];
        if name.len() as u64 != u64::from(name_bytes) || name.len() > NAME_BYTES_MAX {
            return Err(corrupt("invalid name length"));
        }
        let name = String::from_utf8(name.to_vec()).map_err(|_| corrupt("name is not UTF-8"))?;
        let raft_id = fields.get_u64_le();
        let cluster = fields.get_u128_le();
        let cluster = (cluster != 0).then_some(ClusterId(cluster));
        let is_bootstrapper = match fields.get_u32_le() {
            0 => false,
            1 => true,
            _ => return Err(corrupt("unknown flags")),
        };
        Ok(Self {
            raft_id,
            cluster,
            is_bootstrapper,
            name,
            cluster_version,
        })
    }
}

/// The cluster id in the files and deltas of a database other than the default one. It is the
/// database's id, so that nothing of one database is ever taken for another's.
pub fn own_cluster(database: GroupId) -> Option<ClusterId> {
    (database != GroupId::DEFAULT).then_some(ClusterId(database.0))
}

/// Returns a random non-zero number.
pub fn random_u64() -> Result<u64, Error> {
    loop {
        let number = getrandom::u64().map_err(|error| {
            Error::io("generate a random number")(io::Error::other(error.to_string()))
        })?;
        if number != 0 {
            return Ok(number);
        }
    }
}

/// Atomically replaces a small file: after a crash it has either its old or its new content.
pub fn write_durably(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), Error> {
    let path = dir.join(name);
    let temporary: PathBuf = dir.join(format!("{name}.tmp"));
    let write = || -> io::Result<()> {
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&temporary)?;
        file.write_all(bytes)?;
        disk_sync(DiskTarget::Directory, 0, || file.sync_all())?;
        let directory = Directory::new(dir);
        fs::rename(&temporary, &path)?;
        directory.sync()
    };
    write().map_err(Error::io(format!("write {}", path.display())))
}

/// The name of the identity file in the data directory.
pub const FILE: &str = "identity";
const MAGIC: [u8; 8] = [0x8e, b'W', b'L', b'B', b'I', b'D', b'\n', 0x1a];
const VERSION: u32 = 4;
const UNFINALIZED_VERSION: u32 = 3;
const INITIAL_VERSION: u32 = 2;
const HEAD_BYTES: usize = 44;

/// Maximum length of a node name in bytes.
const NAME_BYTES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Identity {
        Identity {
            raft_id: 0x0102_0304,
            cluster: Some(ClusterId(7)),
            is_bootstrapper: true,
            name: "n1".to_owned(),
            cluster_version: ClusterVersion::CURRENT,
        }
    }

    #[test]
    fn identity_round_trips() {
        for cluster_version in [ClusterVersion::OLDEST, ClusterVersion::CURRENT] {
            let identity = Identity {
                cluster_version,
                ..example()
            };
            let read = Identity::decode(&identity.encode(), Path::new("identity")).unwrap();
            assert_eq!(read, identity);
        }
    }

    #[test]
    fn truncation_and_bit_flips_are_rejected() {
        let bytes = example().encode();
        for length in 0..bytes.len() {
            assert!(Identity::decode(&bytes[..length], Path::new("identity")).is_err());
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(
                Identity::decode(&corrupted, Path::new("identity")).is_err(),
                "bit {bit}"
            );
        }
    }
}
