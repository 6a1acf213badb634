//! Simulated conditions of a network link.

use std::time::Duration;

use crate::links::Rule;

/// The conditions of one direction of a link. The default delivers every frame immediately.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LinkConditions {
    /// All frames are dropped.
    pub cut: bool,
    /// Frames are queued until the conditions change. Beyond 4096, the oldest are dropped.
    pub hold: bool,
    /// The percentage of frames that are dropped.
    pub loss: u8,
    /// The percentage of frames that are duplicated.
    pub duplicate: u8,
    /// The percentage of frames that are delayed so that later frames overtake them.
    pub reorder: u8,
    /// The percentage of frames that have one bit flipped.
    pub corrupt: u8,
    /// The fixed delay of every frame.
    pub delay: Duration,
    /// The maximum additional random delay, which also reorders frames.
    pub jitter: Duration,
    /// The bandwidth limit, if any. Frames queue for up to half a second.
    pub bytes_per_second: Option<u32>,
}

impl LinkConditions {
    /// A link that drops every frame.
    pub const CUT: Self = Self {
        cut: true,
        ..Self::OPEN
    };

    /// A link that delivers every frame immediately.
    pub const OPEN: Self = Self {
        cut: false,
        hold: false,
        loss: 0,
        duplicate: 0,
        reorder: 0,
        corrupt: 0,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        bytes_per_second: None,
    };

    /// Combines two conditions on one link. Delays add up, and otherwise the worse value applies.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            cut: self.cut || other.cut,
            hold: self.hold || other.hold,
            loss: self.loss.max(other.loss),
            duplicate: self.duplicate.max(other.duplicate),
            reorder: self.reorder.max(other.reorder),
            corrupt: self.corrupt.max(other.corrupt),
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
            bytes_per_second: match (self.bytes_per_second, other.bytes_per_second) {
                (Some(one), Some(another)) => Some(one.min(another)),
                (one, another) => one.or(another),
            },
        }
    }
}

impl From<Rule> for LinkConditions {
    fn from(rule: Rule) -> Self {
        match rule {
            Rule::Cut => Self::CUT,
            Rule::Hold => Self {
                hold: true,
                ..Self::OPEN
            },
            Rule::Lossy(loss) => Self { loss, ..Self::OPEN },
            Rule::Open => Self::OPEN,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_conditions_keep_worse_values() {
        let slow = LinkConditions {
            delay: Duration::from_millis(20),
            bytes_per_second: Some(1000),
            loss: 5,
            ..LinkConditions::OPEN
        };
        let both = slow
            .and(LinkConditions::from(Rule::Lossy(30)))
            .and(LinkConditions::OPEN);
        assert_eq!(both, LinkConditions { loss: 30, ..slow });
        assert!(both.and(LinkConditions::CUT).cut);
    }
}
