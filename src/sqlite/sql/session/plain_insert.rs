//! Recognizes results that show nothing of the pages that were read for them.
//!
//! Inserts share the last page of their table, so each reads the commit before it. A *plain INSERT*
//! inserts exactly the rows that it lists. It reveals only its success and the ids of those rows,
//! so its result need not wait for that commit.

use super::progress::Progress;
use super::step::StepOutcome;
use crate::program::Segment;
use crate::text::tokens::{Token, Tokens};

/// The words with which an INSERT can copy other rows into its own, or into its result.
const READING_WORDS: [&str; 4] = ["SELECT", "IN", "rtreecheck", "total_changes"];

impl Segment {
    /// Whether the steps with results in `progress` have all succeeded, and are plain INSERTs or
    /// control the transaction.
    #[must_use]
    pub fn has_only_inserted(&self, progress: &Progress) -> bool {
        // A replay changes `last_insert_rowid()` before the first step.
        if self
            .replay
            .as_ref()
            .is_some_and(|it| it.history.steps().next().is_some())
        {
            return false;
        }
        let mut last_id = Some(self.state.last_insert_id);
        let mut steps = self.steps.iter().zip(&progress.results);
        steps.all(|(step, result)| match &result.outcome {
            StepOutcome::Skipped => true,
            StepOutcome::Executed(_) if step.keyword().is_control() => true,
            StepOutcome::Executed(execution) => {
                let earlier_id = std::mem::replace(&mut last_id, execution.last_insert_id);
                is_plain(
                    &step.statement.sql,
                    execution.rows_affected,
                    earlier_id != last_id,
                )
            }
            StepOutcome::Described(_) | StepOutcome::Failed(_) => false,
        })
    }
}

/// Whether `sql` is a plain INSERT, given how many rows it has changed, and whether it has changed
/// `last_insert_rowid()`.
fn is_plain(sql: &str, rows_affected: u64, has_new_id: bool) -> bool {
    let can_read = |token| match token {
        Token::Word(word) | Token::Quoted(word) => {
            READING_WORDS.iter().any(|it| it.eq_ignore_ascii_case(word))
        }
        Token::Symbol(_) => false,
    };
    // An upsert counts an updated row too, and only the id tells that it has inserted instead.
    let may_have_updated = Tokens::new(sql).any(|token| token.is_word("UPDATE"))
        && !(rows_affected == 1 && has_new_id);
    listed_rows(sql) == Some(rows_affected) && !may_have_updated && !Tokens::new(sql).any(can_read)
}

/// The number of rows in the VALUES clause, if `sql` is an INSERT that has one.
fn listed_rows(sql: &str) -> Option<u64> {
    let mut tokens = Tokens::new(sql);
    (tokens.skip_word("INSERT") || tokens.skip_word("REPLACE")).then_some(())?;
    tokens.find(|token| token.is_word("VALUES"))?;
    let mut rows = 1;
    // DEFAULT VALUES has no parentheses.
    while tokens.skip_symbol(b'(') {
        tokens.skip_group();
        rows += u64::from(tokens.skip_symbol(b','));
    }
    Some(rows)
}

#[cfg(test)]
mod tests {
    use super::is_plain;

    #[test]
    fn only_an_insert_of_its_listed_rows_is_plain() {
        let upsert = "INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE SET b = 2 RETURNING b";
        for (sql, rows, has_new_id, expected) in [
            (
                "insert into t(a, b) values (?, abs(?)) returning id, a",
                1,
                true,
                true,
            ),
            (
                "/* SELECT */ INSERT INTO t VALUES ('a select)'), (2)",
                2,
                false,
                true,
            ),
            ("INSERT INTO t DEFAULT VALUES", 1, true, true),
            ("REPLACE INTO t VALUES (1)", 1, true, true),
            ("INSERT OR IGNORE INTO t VALUES (1), (2)", 2, true, true),
            (upsert, 1, true, true),
            (upsert, 1, false, false),
            (
                "INSERT INTO t VALUES (1), (2) ON CONFLICT DO UPDATE SET b = 2",
                2,
                true,
                false,
            ),
            ("INSERT INTO t VALUES ((1)), (2)", 1, true, false),
            ("INSERT INTO t VALUES (1)", 0, false, false),
            ("INSERT INTO t SELECT 1 FROM u", 1, true, false),
            ("INSERT INTO t VALUES (1 IN u) RETURNING a", 1, true, false),
            (
                "INSERT INTO t VALUES (1) RETURNING (SELECT max(a) FROM u)",
                1,
                true,
                false,
            ),
            (
                "WITH c AS (VALUES (1)) INSERT INTO t VALUES (1)",
                1,
                true,
                false,
            ),
            ("UPDATE t SET a = (VALUES (1))", 1, true, false),
        ] {
            assert_eq!(is_plain(sql, rows, has_new_id), expected, "{sql}");
        }
    }
}
