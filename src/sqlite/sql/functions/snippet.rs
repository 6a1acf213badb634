//! FTS5's `snippet()`, in time that is linear in the document.
//!
//! SQLite's own version compares every match of a row with every other, and cannot be interrupted.
//! FTS5 offers no way to call it after a check. This one gives the same results.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The memory for each match of a row while its snippet is chosen.
pub(crate) const MATCH_BYTES: u64 = 128;
/// The matches that are scored between two checks for an interrupt.
const CHECK_INTERVAL: usize = 256;
const TOKENS_MAX: i64 = 64;

/// An occurrence of one of the query's phrases, which covers the tokens from `first` to `last`.
#[derive(Clone, Copy)]
pub(crate) struct Match {
    pub(crate) phrase: i32,
    pub(crate) column: i32,
    pub(crate) first: i64,
    pub(crate) last: i64,
}

/// The row that a full-text query has found. Errors are SQLite's result codes.
pub(crate) trait Row {
    /// The matches, by column and position.
    fn matches(&self) -> Result<Vec<Match>, i32>;
    /// Fails if the statement must stop.
    fn check_interrupt(&self) -> Result<(), i32>;
    fn text(&self, column: i32) -> Result<Option<&[u8]>, i32>;
    fn token_count(&self, column: i32) -> Result<i64, i32>;
    /// Passes the position of each token, and its place in the text.
    fn tokenize(&self, column: i32, visit: &mut dyn FnMut(i64, Range<usize>)) -> Result<(), i32>;
}

/// The arguments of a call.
pub(crate) struct Snippet<'a> {
    /// Negative for the column that matches best.
    pub(crate) column: i32,
    pub(crate) open: &'a [u8],
    pub(crate) close: &'a [u8],
    pub(crate) ellipsis: &'a [u8],
    pub(crate) tokens: i64,
}

impl<'a> Snippet<'a> {
    /// Returns the pieces of the result, or `None` for NULL.
    pub(crate) fn extract(&self, row: &'a impl Row) -> Result<Option<Vec<&'a [u8]>>, i32> {
        let width = self.tokens.clamp(0, TOKENS_MAX);
        let mut matches = row.matches()?;
        matches.retain(|found| self.column < 0 || found.column == self.column);
        let mut best = (0, self.column.max(0), 0);
        for of_column in matches.chunk_by(|a, b| a.column == b.column) {
            for (score, start) in candidates(row, of_column, width)? {
                if score > best.0 {
                    best = (score, of_column[0].column, start);
                }
            }
        }
        let (_, column, start) = best;
        let Some(text) = row.text(column)? else {
            return Ok(None);
        };
        let is_cut = start + width < row.token_count(column)?;
        // In SQLite, a width of zero at the beginning sets no limit on the highlights.
        let last = if start + width == 0 {
            i64::MAX
        } else {
            start + width - 1
        };
        matches.retain(|found| found.column == column);
        matches.dedup_by(|next, merged| {
            let overlaps = next.first <= merged.last;
            if overlaps {
                merged.last = merged.last.max(next.last);
            }
            overlaps
        });
        matches.retain(|found| (start..=last).contains(&found.first));

        let ends = matches.iter().flat_map(|found| [found.first, found.last]);
        let wanted: BTreeSet<_> = ends.chain([start, last]).collect();
        let mut places = BTreeMap::new();
        row.tokenize(column, &mut |position, place| {
            places.extend(wanted.contains(&position).then_some((position, place)));
        })?;
        let place = |found: &Match| {
            Some(places.get(&found.first)?.start..places.get(&found.last.min(last))?.end)
        };
        let from = places
            .get(&start)
            .filter(|_| start > 0 && width > 0)
            .map_or(0, |token| token.start);
        let to = if is_cut {
            places
                .get(&last)
                .filter(|_| width > 0)
                .map_or(0, |token| token.end)
        } else {
            text.len()
        };
        let mut pieces = Vec::from_iter((start > 0).then_some(self.ellipsis));
        pieces.extend(self.highlight(text, from..to, matches.iter().filter_map(place).collect()));
        pieces.extend(is_cut.then_some(self.ellipsis));
        Ok(Some(pieces))
    }

    /// Returns the part `shown` of the text, with markers around `highlights`.
    fn highlight(
        &self,
        text: &'a [u8],
        shown: Range<usize>,
        mut highlights: Vec<Range<usize>>,
    ) -> Vec<&'a [u8]> {
        // Trigrams overlap in the text even if their positions differ.
        highlights.dedup_by(|next, merged| {
            let touches = next.start <= merged.end;
            if touches {
                merged.end = next.end;
            }
            touches
        });
        let part = |range| text.get(range).unwrap_or_default();
        let mut pieces = Vec::new();
        let mut done = shown.start;
        for Range { start, end } in highlights {
            pieces.extend([part(done..start), self.open, part(start..end), self.close]);
            done = end;
        }
        pieces.push(part(done..shown.end));
        pieces
    }
}

/// The scores and first tokens of the windows for the matches of one column: for each match, one
/// that is centred on it and its followers, and one that begins with its sentence.
fn candidates(row: &impl Row, matches: &[Match], width: i64) -> Result<Vec<(usize, i64)>, i32> {
    let column = matches[0].column;
    let count = row.token_count(column)?;
    let text = row.text(column)?.unwrap_or_default();
    let mut sentences: BTreeMap<_, _> = matches.iter().map(|found| (found.first, None)).collect();
    let mut sentence = 0;
    let mut previous = 0;
    let mut has_stopped = false;
    row.tokenize(column, &mut |position, place| {
        let gap = text.get(previous..place.start).unwrap_or_default();
        let is_space = |byte: &u8| b" \t\n\r".contains(byte);
        has_stopped = gap
            .iter()
            .rfind(|byte| !is_space(byte))
            .map_or(has_stopped, |byte| b".:".contains(byte));
        if has_stopped && gap.last().is_some_and(is_space) {
            sentence = position;
        }
        previous = place.start;
        sentences
            .entry(position)
            .and_modify(|start| *start = Some(sentence));
    })?;
    let window = |start: i64| {
        let before = |end| matches.partition_point(|found| found.first < end);
        &matches[before(start)..before(start + width)]
    };
    // Another phrase is worth a thousand repetitions.
    let score = |inside: &[Match]| {
        let phrases: BTreeSet<_> = inside.iter().map(|found| found.phrase).collect();
        phrases.len() * 999 + inside.len()
    };
    let mut found = Vec::new();
    let mut scored = None;
    for (count_scored, (first, sentence)) in sentences.into_iter().enumerate() {
        if count_scored % CHECK_INTERVAL == CHECK_INTERVAL - 1 {
            row.check_interrupt()?;
        }
        let inside = window(first);
        let covered = inside.last().map_or(0, |last| last.last + 1 - first);
        found.push((
            score(inside),
            (first - (width - covered) / 2).min(count - width).max(0),
        ));
        if let Some(start) = sentence.filter(|start| *start < first && count > width)
            && scored.replace(start) != sentence
        {
            found.push((
                score(window(start)) + if start == 0 { 120 } else { 100 },
                start,
            ));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    #[test]
    fn snippets_equal_those_of_sqlite() {
        // The documents are the same in every run.
        let words = "one two. three: one-two x four, two \n \u{e9}t\u{e9}. y zed";
        let words: Vec<_> = words.split(' ').collect();
        let document = |seed: usize| {
            let word = |at: usize| words[(seed * 31 + at * at * seed + at / 3) % 97 % words.len()];
            (0..seed % 41).map(word).collect::<Vec<_>>().join(" ")
        };
        let queries = [
            "one",
            "one OR two",
            "\"one two\" OR two",
            "NEAR(two three)",
            "b:four",
            "thr* OR zed OR zed",
        ];
        for options in [
            "tokenize=unicode61",
            "tokenize=trigram",
            "content=''",
            "columnsize=0",
        ] {
            let connections = [false, true].map(|is_replaced| {
                let connection = Connection::open_in_memory().unwrap();
                if is_replaced {
                    crate::raw::install_snippet(&connection, Box::new(|| false)).unwrap();
                }
                connection
                    .execute_batch(&format!(
                        "CREATE VIRTUAL TABLE t USING fts5(a, b, {options})"
                    ))
                    .unwrap();
                for seed in 0..150 {
                    let row = (
                        (seed % 9 > 0).then(|| document(seed)),
                        document(seed * 7 + 3),
                    );
                    connection
                        .execute("INSERT INTO t VALUES(?, ?)", row)
                        .unwrap();
                }
                connection
            });
            for (column, tokens) in [
                (-1, 1),
                (-1, 4),
                (-1, 9),
                (0, 5),
                (1, 16),
                (0, 99),
                (0, -1),
                (2, 5),
            ] {
                for query in queries {
                    let [expected, found] = connections.each_ref().map(|connection| {
                        let mut select = connection
                            .prepare("SELECT snippet(t, ?, '[', ']', '~', ?) FROM t(?)")
                            .unwrap();
                        let rows = select
                            .query_map((column, tokens, query), |row| row.get(0))
                            .unwrap();
                        rows.map(Result::ok)
                            .collect::<Vec<Option<Option<String>>>>()
                    });
                    assert_eq!(found.len(), expected.len());
                    for (found, expected) in found.iter().zip(&expected) {
                        assert_eq!(found, expected, "{options}: {query}, {column}, {tokens}");
                    }
                }
            }
        }
    }
}
