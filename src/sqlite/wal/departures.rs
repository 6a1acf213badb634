//! The voters that a cluster has lost without an operator's command.
//!
//! The encoding has the fingerprint of the cluster (8 bytes), its intended size (1 byte), and six
//! labels of 24 bytes, which are padded with zeros.

use xxhash_rust::xxh3::xxh3_64;

use super::position::ClusterId;

/// The voters that were reaped or have left, and the number of voters with them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Departures {
    cluster: u64,
    size: u8,
    labels: [[u8; LABEL_BYTES]; Self::COUNT_MAX],
}

impl Departures {
    /// How many voters the record can name.
    pub const COUNT_MAX: usize = 6;

    /// A record with the first [`Self::COUNT_MAX`] of `names`, or `None` without any.
    #[must_use]
    pub fn new(cluster: ClusterId, size: usize, names: &[String]) -> Option<Self> {
        let mut labels = [[0; LABEL_BYTES]; Self::COUNT_MAX];
        for (padded, name) in labels.iter_mut().zip(names) {
            let label = Self::label(name);
            padded[..label.len()].copy_from_slice(label.as_bytes());
        }
        (!names.is_empty()).then_some(Self {
            cluster: cluster.fingerprint(),
            size: u8::try_from(size).unwrap_or(u8::MAX),
            labels,
        })
    }

    /// A node's name, or the start and a hash of a long one. A label is its own label.
    #[must_use]
    pub fn label(name: &str) -> String {
        if name.len() <= LABEL_BYTES {
            return name.to_owned();
        }
        let hash = format!("~{:08x}", xxh3_64(name.as_bytes()) >> 32);
        let start = name.chars().filter(char::is_ascii);
        start.take(LABEL_BYTES - hash.len()).collect::<String>() + &hash
    }

    /// The size and the labels. `None` if `cluster` has only inherited the record with its data.
    #[must_use]
    pub fn of(&self, cluster: ClusterId) -> Option<(usize, Vec<String>)> {
        let used = self.labels.iter().filter(|label| label[0] != 0);
        let labels = used.map(|label| String::from_utf8_lossy(label).replace('\0', ""));
        (self.cluster == cluster.fingerprint()).then(|| (self.size.into(), labels.collect()))
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let labels = self.labels.as_flattened();
        [&self.cluster.to_le_bytes()[..], &[self.size], labels].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (cluster, rest) = bytes.split_first_chunk()?;
        let (&size, rest) = rest.split_first()?;
        let (labels, []) = rest.as_chunks::<LABEL_BYTES>() else {
            return None;
        };
        Some(Self {
            cluster: u64::from_le_bytes(*cluster),
            size,
            labels: labels.try_into().ok()?,
        })
    }
}

const LABEL_BYTES: usize = 24;
