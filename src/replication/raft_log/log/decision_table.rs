//! The rules by which crash recovery distinguishes a torn write from corruption.
//!
//! A power loss during a write can leave any subset of the batch's sectors on disk. Such a batch
//! was never acknowledged and is discarded. The same bytes in the middle of the log are corruption
//! of acknowledged data, and truncating there would lose that data. Recovery tells the two cases
//! apart by position only, never by content: every batch header and segment header records what was
//! durable before it. [`DECISION_TABLE`] contains all of the rules.

use wallaby_mutants::Bug;

/// The content at the offset where the next batch would start.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Content {
    /// A batch whose records are all valid and continue the CRC chain.
    Batch,
    /// Zeros up to the end of the file.
    Zeros,
    /// Anything else.
    Invalid,
}

/// Whether a later batch header in this segment proves that the current offset was durable.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Durability {
    Unproven,
    Proven,
}

/// The end of this segment according to the next segment's header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum NextSegment {
    /// This is the last segment.
    Absent,
    /// The recorded end matches the current offset and CRC chain.
    EndsHere,
    /// The recorded end has a different offset or CRC chain.
    EndsElsewhere,
}

/// The action that recovery takes at an offset in a segment.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RecoveryAction {
    /// Replay the batch and continue after it.
    Replay,
    /// The segment ends here.
    End,
    /// The batch is torn and was never acknowledged: zero it and end the log here.
    DiscardTail,
    /// Acknowledged data is corrupt: fail to open the log.
    Fail,
}

/// A row of the decision table. `None` in the first three columns matches any value.
type DecisionRow = (
    Option<Content>,
    Option<Durability>,
    Option<NextSegment>,
    RecoveryAction,
);
const DECISION_TABLE: [DecisionRow; 8] = [
    // A valid batch is replayed unless the next segment's header says this segment has ended.
    (
        Some(Content::Batch),
        None,
        Some(NextSegment::Absent),
        RecoveryAction::Replay,
    ),
    (
        Some(Content::Batch),
        None,
        Some(NextSegment::EndsElsewhere),
        RecoveryAction::Replay,
    ),
    // A valid batch past the recorded end means that the segments have diverging histories.
    (
        Some(Content::Batch),
        None,
        Some(NextSegment::EndsHere),
        RecoveryAction::Fail,
    ),
    // The end of the log, clean or torn.
    (
        Some(Content::Zeros),
        Some(Durability::Unproven),
        Some(NextSegment::Absent),
        RecoveryAction::End,
    ),
    (
        Some(Content::Invalid),
        Some(Durability::Unproven),
        Some(NextSegment::Absent),
        RecoveryAction::DiscardTail,
    ),
    // At the recorded end, any remaining bytes were never part of the log.
    (
        None,
        Some(Durability::Unproven),
        Some(NextSegment::EndsHere),
        RecoveryAction::End,
    ),
    // The next segment's header records more data than can be read.
    (
        None,
        Some(Durability::Unproven),
        Some(NextSegment::EndsElsewhere),
        RecoveryAction::Fail,
    ),
    // A later batch was written after this offset had become durable.
    (None, Some(Durability::Proven), None, RecoveryAction::Fail),
];

/// Returns the action of the first matching row. The rows for a valid batch come first because they
/// ignore `durability`.
pub(super) fn recovery_action(
    content: Content,
    durability: Durability,
    next: NextSegment,
) -> RecoveryAction {
    if wallaby_mutants::is(Bug::TruncateAtFirstCorruption) && content == Content::Invalid {
        return RecoveryAction::DiscardTail;
    }
    let applies = |row: &&DecisionRow| {
        row.0.is_none_or(|wanted| wanted == content)
            && row.1.is_none_or(|wanted| wanted == durability)
            && row.2.is_none_or(|wanted| wanted == next)
    };
    DECISION_TABLE
        .iter()
        .find(applies)
        .map_or(RecoveryAction::Fail, |row| row.3)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTENTS: [Content; 3] = [Content::Batch, Content::Zeros, Content::Invalid];
    const DURABILITIES: [Durability; 2] = [Durability::Unproven, Durability::Proven];
    const NEXT_SEGMENTS: [NextSegment; 3] = [
        NextSegment::Absent,
        NextSegment::EndsHere,
        NextSegment::EndsElsewhere,
    ];

    fn combinations() -> impl Iterator<Item = (Content, Durability, NextSegment)> {
        CONTENTS.into_iter().flat_map(|content| {
            DURABILITIES
                .into_iter()
                .flat_map(move |durability| NEXT_SEGMENTS.map(|next| (content, durability, next)))
        })
    }

    /// Checks every combination against rules written independently of the table.
    #[test]
    fn every_combination_has_expected_action() {
        let mut seen = 0;
        for (content, durability, next) in combinations() {
            let more_was_durable = match next {
                NextSegment::Absent | NextSegment::EndsHere => durability == Durability::Proven,
                NextSegment::EndsElsewhere => true,
            };
            let expected = match content {
                Content::Batch if next == NextSegment::EndsHere => RecoveryAction::Fail,
                Content::Batch => RecoveryAction::Replay,
                _ if more_was_durable => RecoveryAction::Fail,
                Content::Zeros => RecoveryAction::End,
                Content::Invalid if next == NextSegment::EndsHere => RecoveryAction::End,
                Content::Invalid => RecoveryAction::DiscardTail,
            };
            assert_eq!(
                recovery_action(content, durability, next),
                expected,
                "{content:?} {durability:?} {next:?}"
            );
            seen += 1;
        }
        assert_eq!(seen, 18);
    }

    #[test]
    fn decision_table_has_no_unreachable_rows() {
        for (position, row) in DECISION_TABLE.iter().enumerate() {
            let decides = combinations().any(|(content, durability, next)| {
                let applies = |row: &DecisionRow| {
                    row.0.is_none_or(|wanted| wanted == content)
                        && row.1.is_none_or(|wanted| wanted == durability)
                        && row.2.is_none_or(|wanted| wanted == next)
                };
                DECISION_TABLE.iter().position(applies) == Some(position)
            });
            assert!(decides, "row {position} is unreachable: {row:?}");
        }
    }

    #[test]
    fn tail_is_discarded_only_if_not_proven_durable() {
        for (content, durability, next) in combinations() {
            if recovery_action(content, durability, next) == RecoveryAction::DiscardTail {
                assert_eq!(
                    (content, durability, next),
                    (Content::Invalid, Durability::Unproven, NextSegment::Absent)
                );
            }
        }
    }
}
