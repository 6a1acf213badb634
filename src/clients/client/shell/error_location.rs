//! Locates an error within a statement, using the token that SQLite's error message names.

use super::statement::is_identifier_char;

/// Returns the line that contains the offending token, with a caret below it. Returns an empty
/// string if the message names no token, the token is not unique, or the line is too long.
pub(super) fn excerpt(statement: &str, error: &str) -> String {
    let Some(word) = word(error) else {
        return String::new();
    };
    let is_whole_token = |at: usize| {
        let before = &statement[..at];
        let after = &statement[at + word.len()..];
        let continues_after =
            word.ends_with(is_identifier_char) && after.starts_with(is_identifier_char);
        let continues_before =
            word.starts_with(is_identifier_char) && before.ends_with(is_identifier_char);
        !continues_after && !continues_before
    };
    let mut occurrences = statement
        .match_indices(word)
        .filter(|(at, _)| is_whole_token(*at));
    let (Some((at, _)), None) = (occurrences.next(), occurrences.next()) else {
        return String::new();
    };
    let begin = statement[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = statement[begin..].lines().next().unwrap_or_default();
    let column = statement[begin..at].chars().count();
    if line.chars().count() > LINE_MAX {
        return String::new();
    }
    format!("\n  {line}\n  {:column$}^--- error here", "")
}

/// Extracts the offending token from an error message of SQLite.
fn word(error: &str) -> Option<&str> {
    if let Some(rest) = error.strip_prefix("near \"") {
        return rest
            .split_once("\": ")
            .map(|(word, _)| word)
            .filter(|word| !word.is_empty());
    }
    let kinds = ["no such column: ", "no such table: ", "no such function: "];
    kinds.iter().find_map(|kind| error.strip_prefix(kind))
}

/// A longer line would wrap, and the caret would point at the wrong column.
const LINE_MAX: usize = 120;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_token_only_if_unique() {
        let marked = "\n  FRM t\n  ^--- error here";
        for (statement, error, expected) in [
            ("SELECT a\nFRM t", "near \"FRM\": syntax error", marked),
            ("SELECT a, a FROM t", "no such column: a", ""),
            (
                "SELECT ab, a",
                "no such column: a",
                "\n  SELECT ab, a\n             ^--- error here",
            ),
            ("SELECT 1", "UNIQUE constraint failed: t.a", ""),
        ] {
            assert_eq!(excerpt(statement, error), expected);
        }
    }
}
