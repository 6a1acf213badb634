//! Fails the pragmas that a client loses with its stream, and reports the mishaps of migration
//! tools that the tools themselves do not print.

use wallaby_runtime::auth::audit::{AuditEvent, AuditKind};
use wallaby_runtime::auth::client::Client;
use wallaby_runtime::status::events::EventKind;
use wallaby_sql::{SessionState, Step, StepError, StepOutcome, StepResult};

const LOST_PRAGMA: &str = "PRAGMA foreign_keys=OFF had no effect, because the client closed its \
    stream; migrate with a user or token that has libsql_foreign_keys=false";
const CHANGES_MAX: usize = 1000;

/// The pragmas of a request that closes its stream before any statement could use them, each with
/// the position of its step.
pub(super) struct LostPragmas(Vec<(usize, StepError)>);

impl LostPragmas {
    /// The stream has the state `before`, and the client's next one will start with `first`.
    pub(super) fn find(steps: &[Step], before: SessionState, first: SessionState) -> Self {
        if !steps.iter().all(Step::is_assignment) {
            return Self(Vec::new());
        }
        let lost = |(position, step): (usize, &Step)| {
            Some((
                position,
                step.lost_pragma(before).and(step.lost_pragma(first))?,
            ))
        };
        Self(steps.iter().enumerate().filter_map(lost).collect())
    }

    pub(super) fn fail(self, results: &mut [StepResult]) {
        for (position, error) in self.0 {
            if let Some(result) = results.get_mut(position)
                && matches!(result.outcome, StepOutcome::Executed(_))
            {
                result.outcome = StepOutcome::Failed(error);
            }
        }
    }
}

/// What has to be known of a request after its steps have run.
pub(super) struct MigrationWatch {
    before: SessionState,
    has_only_pragmas: bool,
    /// The schema changes, each with the position of its step.
    changes: Vec<(usize, String)>,
}

impl MigrationWatch {
    pub(super) fn new(steps: &[Step], before: SessionState) -> Self {
        let change = |(position, step): (usize, &Step)| Some((position, step.schema_change()?));
        Self {
            before,
            has_only_pragmas: steps.iter().all(Step::is_pragma),
            changes: steps
                .iter()
                .enumerate()
                .filter_map(change)
                .take(CHANGES_MAX)
                .collect(),
        }
    }

    pub(super) fn report(
        self,
        client: &Client,
        results: &[StepResult],
        state: &mut SessionState,
        is_closed: bool,
    ) {
        if state.track_unused_pragma(self.before, self.has_only_pragmas) && is_closed {
            warn(client, LOST_PRAGMA, "ignored");
        }
        if let Some(failure) = self.failure(results) {
            warn(client, &failure, "failed");
        }
    }

    /// A rebuild often fails in the INSERT that follows its CREATE TABLE.
    fn failure(&self, results: &[StepResult]) -> Option<String> {
        results.iter().enumerate().find_map(|(failed, result)| {
            let StepOutcome::Failed(error) = &result.outcome else {
                return None;
            };
            let (position, change) = self
                .changes
                .iter()
                .rfind(|(position, _)| *position <= failed)?;
            let place = if *position == failed { "at" } else { "after" };
            // SQLite puts values in single quotes, and an event must not contain any.
            let reason = error.message.split('\'').next()?;
            Some(format!("failed {place} {change}: {reason}"))
        })
    }
}

fn warn(client: &Client, action: &str, outcome: &str) {
    client.record_event(EventKind::Schema, action);
    client.audit(AuditEvent {
        kind: AuditKind::FailedMigration,
        action,
        outcome,
        raft_index: None,
    });
}
