//! Versions of the protocol between nodes.
//!
//! Each side of a connection offers a range in its hello, and both use the highest common version.
//! A release that changes a message adds a version, and keeps offering that of the release before
//! until the cluster version excludes that release.

use std::fmt;

use wallaby_wal::ClusterVersion;

/// One version of the protocol.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ProtocolVersion(pub u32);

impl ProtocolVersion {
    /// The oldest protocol version that a member of a cluster at `version` may use. Each release
    /// that raises the cluster version raises the protocol version to the same number.
    #[must_use]
    pub const fn required_by(version: ClusterVersion) -> Self {
        Self(version.0 as u32)
    }
}

/// The consecutive protocol versions that a node offers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct VersionRange {
    newest: u32,
    /// The number of versions before `newest` that are offered too.
    older: u8,
}

impl VersionRange {
    /// The versions of this release.
    pub const SUPPORTED: Self = Self {
        newest: 6,
        older: 1,
    };

    /// The range of `newest` and the `older` versions before it. Returns `None` unless all of them
    /// are at least 1.
    #[must_use]
    pub fn new(newest: u32, older: u8) -> Option<Self> {
        (u32::from(older) < newest).then_some(Self { newest, older })
    }

    /// The highest version in the range.
    #[must_use]
    pub const fn newest(self) -> ProtocolVersion {
        ProtocolVersion(self.newest)
    }

    /// The highest version that is in both ranges.
    #[must_use]
    pub(crate) fn negotiate(self, other: Self) -> Option<ProtocolVersion> {
        let version = self.newest.min(other.newest);
        (version >= self.oldest().max(other.oldest())).then_some(ProtocolVersion(version))
    }

    /// The part of the range that a node offers in a cluster at `version`.
    pub(super) fn offered_at(self, version: ClusterVersion) -> Self {
        let required = ProtocolVersion::required_by(version);
        let allowed = u8::try_from(self.newest.saturating_sub(required.0)).unwrap_or(u8::MAX);
        Self {
            older: self.older.min(allowed),
            ..self
        }
    }

    pub(super) fn contains(self, version: ProtocolVersion) -> bool {
        (self.oldest()..=self.newest).contains(&version.0)
    }

    pub(super) const fn older(self) -> u8 {
        self.older
    }

    fn oldest(self) -> u32 {
        self.newest - u32::from(self.older)
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.older {
            0 => write!(formatter, "version {}", self.newest),
            _ => write!(formatter, "versions {} to {}", self.oldest(), self.newest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_0_5_is_the_oldest_that_is_accepted() {
        let with =
            |newest, older| VersionRange::SUPPORTED.negotiate(VersionRange { newest, older });
        assert_eq!(with(5, 1), Some(ProtocolVersion(5)));
        assert_eq!(with(6, 0), Some(ProtocolVersion(6)));
        assert_eq!(with(4, 1), None);
    }
}
