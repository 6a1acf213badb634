//! Splits SQL into statements. A file is read one statement at a time, so that memory is bounded by
//! the longest statement.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Take};
use std::path::Path;

use crate::text::tokens::{SemicolonScanner, Token, Tokens, is_blank};
use wallaby_pages::{HeapCharge, Tenant};
use wallaby_text::TextReader;

const PIECE_BYTES: u64 = 256 << 10;

/// The length of the longest statement: enough for the digits of the largest BLOB that the heap
/// lets a client store.
fn statement_bytes_max() -> u64 {
    const BYTES_MAX: u64 = 256 << 20;
    wallaby_pages::heap_bytes_max()
        .map_or(BYTES_MAX, |heap_bytes| BYTES_MAX.min(heap_bytes / 8 * 5))
}

/// A reader of the statements in a file.
pub(crate) struct Splitter {
    file: Take<BufReader<TextReader<File>>>,
    /// The memory of the latest statement. Each named database can run a load at the same time.
    charges: Vec<HeapCharge>,
}

impl Splitter {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: BufReader::new(TextReader::new(File::open(path)?)).take(0),
            charges: Vec::new(),
        })
    }

    /// Reads the next statement with the comments before it. Fails with `InvalidData` if the file
    /// is not text or the statement is too long.
    pub(crate) fn next_statement(&mut self) -> io::Result<Option<String>> {
        self.charges.clear();
        self.file.set_limit(statement_bytes_max());
        let mut sql = self.segment()?;
        let mut is_in_trigger = creates_trigger(&sql);
        while is_in_trigger {
            let segment = self.segment()?;
            is_in_trigger = continues_trigger(&segment);
            sql.push_str(&segment);
        }
        Ok(Some(sql).filter(|sql| !sql.is_empty()))
    }

    /// Stops charging for the latest statement, once SQLite is charged for its values instead.
    pub(crate) fn refund(&mut self) {
        self.charges.clear();
    }

    fn charge(&mut self) -> io::Result<()> {
        let pieces = (statement_bytes_max() - self.file.limit()) / PIECE_BYTES;
        if pieces > self.charges.len() as u64 && Tenant::current().name().is_some() {
            let message = "out of memory: a statement is too long; load a SQLite file instead";
            let charge = HeapCharge::new(PIECE_BYTES);
            self.charges
                .push(charge.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, message))?);
        }
        Ok(())
    }

    /// Reads through the next semicolon outside quotes and comments, or to the end of the file.
    fn segment(&mut self) -> io::Result<String> {
        let mut text = Vec::new();
        let mut scanner = SemicolonScanner::default();
        loop {
            let start = text.len();
            while (&mut self.file)
                .take(PIECE_BYTES)
                .read_until(b';', &mut text)
                .map_err(|error| match error.kind() {
                    ErrorKind::InvalidData => not_text(),
                    _ => error,
                })?
                > 0
            {
                self.charge()?;
                if text.ends_with(b";") {
                    break;
                }
            }
            if text.len() == start {
                check_line_ends(&text)?;
                break;
            } else if scanner.scan(&text[start..]).is_some() {
                break;
            }
        }
        if self.file.limit() == 0 {
            let mib = statement_bytes_max() >> 20;
            let message =
                format!("a statement is longer than {mib} MiB; load a SQLite file instead");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        let text = String::from_utf8(text)
            .ok()
            .filter(|text| !text.contains('\0'));
        text.ok_or_else(not_text)
    }
}

/// Rejects the end of a file if a comment has swallowed its lines, because only LF ends a comment.
fn check_line_ends(rest: &[u8]) -> io::Result<()> {
    let comment = rest.windows(2).position(|pair| pair == b"--");
    if comment.is_some_and(|at| rest[at..].trim_ascii().contains(&b'\r')) && !rest.contains(&b'\n')
    {
        let message = "the lines end with a CR alone; convert them to LF or CR LF";
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(())
}

fn not_text() -> io::Error {
    let message = "the input is neither a SQLite file nor SQL in UTF-8";
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Splits `sql` into statements, each with its semicolon and the comments before it. A trigger
/// definition is one statement. Blank statements are omitted.
pub fn split_statements(mut sql: &str) -> impl Iterator<Item = &str> {
    let segment_bytes = |text: &str| {
        let end = SemicolonScanner::default().scan(text.as_bytes());
        end.unwrap_or(text.len())
    };
    let statements = std::iter::from_fn(move || {
        let mut end = segment_bytes(sql);
        let mut is_in_trigger = creates_trigger(&sql[..end]);
        while is_in_trigger {
            let start = end;
            end += segment_bytes(&sql[start..]);
            is_in_trigger = continues_trigger(&sql[start..end]);
        }
        let (statement, rest) = sql.split_at(end);
        sql = rest;
        (end > 0).then_some(statement)
    });
    statements.filter(|statement| !is_blank(statement))
}

/// The body of a trigger contains semicolons, and ends with "; END".
fn continues_trigger(segment: &str) -> bool {
    let first = Tokens::new(segment).next();
    first.is_some_and(|token| !token.is_word("END"))
}

fn creates_trigger(sql: &str) -> bool {
    let optional = ["EXPLAIN", "QUERY", "PLAN", "TEMP", "TEMPORARY"];
    let is_required = |token: &Token<'_>| !optional.iter().any(|word| token.is_word(word));
    let mut tokens = Tokens::new(sql).filter(is_required);
    let mut is_next = |word| tokens.next().is_some_and(|token| token.is_word(word));
    is_next("CREATE") && is_next("TRIGGER")
}
