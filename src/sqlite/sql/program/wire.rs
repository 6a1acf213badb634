//! The encoding of a [`Program`] or a [`Segment`] between nodes.
//!
//! One record has the fields of both APIs. The sender gives the fields of the other API their
//! default values, and the receiver ignores them. The options that rqlite's API has gained
//! since are flags of the session's state, which older nodes ignore.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Access, Paging, Program, RqliteProgram, Segment};
use crate::guard::pragmas::Flags;
use crate::session::progress::SessionState;
use crate::session::step::{Condition, Step, StepAction, StepStatus};
use crate::text::quotes::Quotes;
use crate::values::{RequestKind, Statement};

/// The encoded fields, whose order must not change. The sender borrows the two lists.
#[derive(Deserialize, Serialize)]
struct Record<Steps, Statuses> {
    steps: Steps,
    kind: RequestKind,
    transaction: bool,
    statement_timeout: Option<Duration>,
    qualify_columns: bool,
    is_session: bool,
    statuses: Statuses,
    state: SessionState,
    access: Access,
    result_bytes_max: usize,
    paging: Paging,
}

impl<'a, Steps> Record<Steps, &'a [StepStatus]> {
    fn of_session(steps: Steps, segment: &'a Segment) -> Self {
        Self {
            steps,
            kind: RequestKind::Execute,
            transaction: false,
            statement_timeout: None,
            qualify_columns: false,
            is_session: true,
            statuses: &segment.statuses,
            state: segment.state,
            access: segment.access,
            result_bytes_max: segment.result_bytes_max,
            paging: segment.paging,
        }
    }
}

type ReceivedRecord = Record<Vec<Step>, Vec<StepStatus>>;

impl ReceivedRecord {
    fn into_segment(self) -> Segment {
        Segment {
            steps: self.steps,
            statuses: self.statuses,
            state: self.state,
            access: self.access,
            result_bytes_max: self.result_bytes_max,
            paging: self.paging,
            replay: None,
        }
    }
}

/// Encodes each statement as a [`Step`] that always runs.
struct UnconditionalSteps<'a>(&'a [Statement]);

impl Serialize for UnconditionalSteps<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let step = |statement| (Condition::default(), StepAction::Query, statement);
        serializer.collect_seq(self.0.iter().map(step))
    }
}

impl Serialize for Segment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Record::of_session(&self.steps, self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Segment {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ReceivedRecord::deserialize(deserializer).map(ReceivedRecord::into_segment)
    }
}

impl Serialize for Program {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let program = match self {
            Self::Rqlite(program) => program,
            Self::Session(segment) => return Segment::serialize(segment, serializer),
        };
        let mut defaults = Segment::new(Vec::new(), SessionState::default());
        let flags = &mut defaults.state.flags;
        flags.set(Flags::STRICT_QUOTES, program.quotes == Quotes::Strict);
        flags.set(Flags::CHECKED_QUOTES, program.quotes == Quotes::Checked);
        flags.set(Flags::UNIQUE_COLUMNS, program.needs_unique_columns);
        let record = Record {
            kind: program.kind,
            transaction: program.transaction,
            statement_timeout: program.statement_timeout,
            qualify_columns: program.qualify_columns,
            is_session: false,
            ..Record::of_session(UnconditionalSteps(&program.statements), &defaults)
        };
        record.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Program {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let record = ReceivedRecord::deserialize(deserializer)?;
        if record.is_session {
            return Ok(record.into_segment().into());
        }
        let statements = record.steps.into_iter().map(|step| step.statement);
        Ok(Self::Rqlite(RqliteProgram {
            statements: statements.collect(),
            kind: record.kind,
            transaction: record.transaction,
            statement_timeout: record.statement_timeout,
            qualify_columns: record.qualify_columns,
            needs_unique_columns: record.state.flags.contains(Flags::UNIQUE_COLUMNS),
            quotes: match record.state.flags {
                flags if flags.contains(Flags::STRICT_QUOTES) => Quotes::Strict,
                flags if flags.contains(Flags::CHECKED_QUOTES) => Quotes::Checked,
                _ => Quotes::Lenient,
            },
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use bincode::config::standard;
    use bincode::serde::{decode_from_slice, encode_to_vec};
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::session::step::Term;

    fn assert_encoding<T>(value: T, fields: &[&[u8]])
    where
        T: Debug + DeserializeOwned + PartialEq + Serialize,
    {
        let bytes = fields.concat();
        assert_eq!(encode_to_vec(&value, standard()).unwrap(), bytes);
        let decoded: (T, usize) = decode_from_slice(&bytes, standard()).unwrap();
        assert_eq!(decoded, (value, bytes.len()));
    }

    #[test]
    fn rqlite_program_is_encoded_as_in_0_3_0() {
        for transaction in [false, true] {
            let program = RqliteProgram {
                transaction,
                statement_timeout: Some(Duration::new(5, 6)),
                qualify_columns: !transaction,
                quotes: Quotes::Lenient,
                ..RqliteProgram::of_sql(RequestKind::Unified, ["a", "b"])
            };
            let fields: &[&[u8]] = &[
                &[2, 0, 0, 1, b'a', 0, 0, 0, 1, b'b', 0],
                &[2, transaction.into(), 1, 5, 6, (!transaction).into()],
                // The fields of a session have their defaults.
                &[0, 0, 1, 0, 0, 0, 0, 1, 1],
                &[253, 255, 255, 255, 255, 255, 255, 255, 255, 0],
            ];
            assert_encoding(Program::from(program), fields);
        }
    }

    #[test]
    fn segment_is_encoded_as_in_0_3_0() {
        let segment = Segment {
            steps: vec![Step {
                condition: Condition(vec![Term::Failed(7)]),
                action: StepAction::Describe,
                statement: Statement {
                    sql: "a".to_owned(),
                    parameters: Vec::new(),
                },
            }],
            statuses: vec![StepStatus::Failed],
            state: SessionState {
                last_insert_id: 3,
                changes: 4,
                total_changes: 5,
                ..SessionState::default()
            },
            access: Access {
                may_read: true,
                may_write: false,
            },
            result_bytes_max: 9,
            paging: Paging::Resume,
            replay: None,
        };
        let fields: &[&[u8]] = &[
            // The key of a cached COMMIT is a hash of these bytes of the steps.
            &[1, 1, 1, 7, 2, 1, b'a', 0],
            // The fields of rqlite's API have their defaults.
            &[0, 0, 0, 0],
            &[1, 1, 2, 1, 0, 6, 8, 10, 1, 0, 9, 2],
        ];
        assert_encoding(segment.clone(), fields);
        assert_encoding(Program::from(segment), fields);
    }
}
