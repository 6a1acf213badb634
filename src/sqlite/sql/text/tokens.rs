//! The SQL lexer, shared by the server, the shell and the demo.
//!
//! The lexer distinguishes comments, strings, quoted identifiers, words and symbols. That is enough
//! to find the end of a statement and to classify it by its leading keywords. The rules follow
//! SQLite's `tokenize.c` and "SQL Comment Syntax".

/// A token of SQL text.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Token<'s> {
    /// A keyword, an unquoted identifier, a number, or a parameter with a subscript.
    Word(&'s str),
    /// A string or a quoted identifier, without its quotes. A doubled quote ends one token and
    /// starts the next.
    Quoted(&'s str),
    /// Any other ASCII character.
    Symbol(u8),
}

impl Token<'_> {
    /// Returns whether the token is the given keyword, ignoring ASCII case.
    #[must_use]
    pub fn is_word(self, word: &str) -> bool {
        matches!(self, Self::Word(text) if text.eq_ignore_ascii_case(word))
    }
}

/// An iterator over the tokens of SQL text that skips whitespace and comments.
///
/// An unterminated string, quoted identifier or comment extends to the end of the text.
#[derive(Clone, Debug)]
pub struct Tokens<'s> {
    sql: &'s str,
    position: usize,
    is_in_block_comment: bool,
}

impl<'s> Tokens<'s> {
    /// Creates an iterator that starts at the beginning of `sql`.
    #[must_use]
    pub fn new(sql: &'s str) -> Self {
        Self {
            sql,
            position: 0,
            is_in_block_comment: false,
        }
    }

    /// Returns whether the iterator reached the end of the text inside a `/*` comment.
    #[must_use]
    pub fn is_in_block_comment(&self) -> bool {
        self.is_in_block_comment
    }

    /// The offset just past the last token.
    pub(crate) const fn offset(&self) -> usize {
        self.position
    }

    /// The offset of the next token.
    pub(crate) fn next_offset(&self) -> usize {
        self.sql.len() - self.rest_of_text().len()
    }

    /// The text from the next token on.
    pub(crate) fn rest_of_text(&self) -> &'s str {
        let mut tokens = self.clone();
        tokens.skip_blank();
        self.sql.get(tokens.position..).unwrap_or_default()
    }

    /// Skips the next token if it is this keyword, and returns whether it was.
    pub(crate) fn skip_word(&mut self, word: &str) -> bool {
        self.clone().next().is_some_and(|token| token.is_word(word)) && self.next().is_some()
    }

    /// Reads the name of an object, and the name of the schema before it, if any.
    pub(crate) fn qualified_name(&mut self) -> Option<(Option<String>, String)> {
        let first = self.name()?;
        if !self.rest_of_text().starts_with('.') {
            return Some((None, first));
        }
        self.next();
        Some((Some(first), self.name()?))
    }

    /// Reads a name, and removes its quotes.
    pub(crate) fn name(&mut self) -> Option<String> {
        let quote = *self.rest_of_text().as_bytes().first()?;
        let mut name = match self.next()? {
            Token::Word(word) => return Some(word.to_owned()),
            Token::Quoted(part) => part.to_owned(),
            Token::Symbol(_) => return None,
        };
        while quote != b'[' && self.rest().first() == Some(&quote) {
            name.push(char::from(quote));
            if let Some(Token::Quoted(part)) = self.next() {
                name.push_str(part);
            }
        }
        Some(name)
    }

    /// Skips past the parenthesis that closes an open one. This is much faster than tokenizing.
    pub(crate) fn skip_group(&mut self) {
        let mut bytes = self.rest().iter();
        let mut depth = 1_usize;
        while depth > 0 {
            let rest = bytes.as_slice();
            match bytes.next() {
                None => break,
                Some(b'(') => depth += 1,
                Some(b')') => depth -= 1,
                Some(b'\'' | b'"' | b'`' | b'[' | b'-' | b'/') => {
                    if let Some(region) = Delimited::opened_by(rest) {
                        let end = region.end(rest, region.opener_bytes());
                        bytes = rest[end.unwrap_or(rest.len())..].iter();
                    }
                }
                Some(_) => {}
            }
        }
        self.position = self.sql.len() - bytes.len();
    }

    /// Skips tokens that are neither a parameter nor a semicolon, though not always all of them.
    /// This is much faster than tokenizing.
    pub(crate) fn skip_toward_parameter(&mut self) {
        loop {
            let rest = self.rest();
            let plain = rest.iter().position(|&byte| {
                matches!(byte, b'?' | b':' | b'@' | b'#' | b'$' | b';')
                    || matches!(byte, b'\'' | b'"' | b'`' | b'[' | b'-' | b'/')
            });
            let (before, rest) = rest.split_at(plain.unwrap_or(rest.len()));
            self.position += before.len();
            if rest.first() == Some(&b'$') {
                // It may be part of a word, which must be read from its start.
                let word = before.iter().rev().take_while(|&&byte| is_word_byte(byte));
                self.position -= word.count();
            }
            let Some(region) = Delimited::opened_by(rest) else {
                return;
            };
            let end = region.end(rest, region.opener_bytes());
            self.position += end.unwrap_or(rest.len());
        }
    }

    /// Skips the next token if it is this symbol, and returns whether it was.
    pub(crate) fn skip_symbol(&mut self, symbol: u8) -> bool {
        if self.rest().first() != Some(&symbol) {
            self.skip_blank();
        }
        let is_next = self.rest().first() == Some(&symbol);
        self.position += usize::from(is_next);
        is_next
    }

    pub(crate) fn rest(&self) -> &'s [u8] {
        self.sql.as_bytes().get(self.position..).unwrap_or_default()
    }

    /// Skips whitespace, comments and byte order marks.
    pub(crate) fn skip_blank(&mut self) {
        loop {
            let rest = self.rest();
            let length = match (rest, Delimited::opened_by(rest)) {
                ([b' ' | b'\t' | b'\n' | b'\r' | b'\x0c', ..], _) => 1,
                // A vertical tab can continue whitespace, but not begin it.
                ([b'\x0b', ..], _)
                    if self.sql.as_bytes()[..self.position]
                        .last()
                        .is_some_and(|&byte| is_space(byte)) =>
                {
                    1
                }
                ([0xef, 0xbb, 0xbf, ..], _) => 3,
                (_, Some(comment @ (Delimited::LineComment | Delimited::BlockComment))) => {
                    let end = comment.end(rest, comment.opener_bytes());
                    self.is_in_block_comment = end.is_none() && comment == Delimited::BlockComment;
                    end.unwrap_or(rest.len())
                }
                _ => return,
            };
            self.position += length;
        }
    }

    pub(crate) fn consume(&mut self, length: usize) -> &'s str {
        let start = self.position;
        self.position = (start + length).min(self.sql.len());
        self.sql.get(start..self.position).unwrap_or_default()
    }
}

impl<'s> Iterator for Tokens<'s> {
    type Item = Token<'s>;

    fn next(&mut self) -> Option<Token<'s>> {
        self.skip_blank();
        let rest = self.rest();
        let first = *rest.first()?;
        if let Some(quoted @ Delimited::Quoted(close)) = Delimited::opened_by(rest) {
            let text = self.consume(quoted.end(rest, 1).unwrap_or(rest.len()));
            return Some(Token::Quoted(text[1..].trim_end_matches(char::from(close))));
        }
        if let Some(opener) = subscript_opener(rest) {
            let end = Delimited::Subscript.end(rest, opener);
            return Some(Token::Word(self.consume(end.unwrap_or(rest.len()))));
        }
        if is_word_byte(first) {
            return Some(Token::Word(self.consume(word_bytes(rest))));
        }
        self.position += 1;
        Some(Token::Symbol(first))
    }
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || byte >= 0x80
}

fn word_bytes(text: &[u8]) -> usize {
    text.iter().take_while(|&&byte| is_word_byte(byte)).count()
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// If `text` starts with a parameter in Tcl's form `$name(subscript)`, returns the offset of the
/// subscript. Quotes, comments and semicolons have no meaning there.
fn subscript_opener(text: &[u8]) -> Option<usize> {
    let [b'$' | b'@' | b':' | b'#', rest @ ..] = text else {
        return None;
    };
    let name_bytes = rest.iter().position(|&byte| !is_word_byte(byte));
    let mut rest = &rest[name_bytes.filter(|&bytes| bytes > 0)?..];
    while let [b':', b':', tail @ ..] = rest {
        rest = tail;
    }
    Some(text.len() - rest.strip_prefix(b"(")?.len())
}

/// A region of SQL text in which only the closing delimiter is significant.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Delimited {
    /// A string or a quoted identifier, with its closing character.
    Quoted(u8),
    LineComment,
    BlockComment,
    /// See [`subscript_opener`].
    Subscript,
}

impl Delimited {
    /// Returns the region that starts at the first byte of `text`, if any.
    fn opened_by(text: &[u8]) -> Option<Self> {
        match text {
            [quote @ (b'\'' | b'"' | b'`'), ..] => Some(Self::Quoted(*quote)),
            [b'[', ..] => Some(Self::Quoted(b']')),
            [b'-', b'-', ..] => Some(Self::LineComment),
            [b'/', b'*', ..] => Some(Self::BlockComment),
            _ => None,
        }
    }

    fn opener_bytes(self) -> usize {
        match self {
            Self::Quoted(_) | Self::Subscript => 1,
            Self::LineComment | Self::BlockComment => 2,
        }
    }

    /// Returns the offset just past the first closing delimiter at or after offset `from`.
    fn end(self, text: &[u8], from: usize) -> Option<usize> {
        let body = text.get(from..)?;
        let after = |close| memchr::memchr(close, body).map(|at| at + 1);
        let length = match self {
            Self::Quoted(close) => after(close)?,
            Self::Subscript => {
                body.iter()
                    .position(|&byte| byte == b')' || is_space(byte))?
                    + 1
            }
            Self::LineComment => after(b'\n')?,
            Self::BlockComment => body.windows(2).position(|pair| pair == b"*/")? + 2,
        };
        Some(from + length)
    }
}

/// Finds semicolons outside quotes and comments in text that arrives in chunks.
#[derive(Debug, Default)]
pub struct SemicolonScanner {
    /// The region that the previous chunk left open.
    open: Option<Delimited>,
}

impl SemicolonScanner {
    /// Whether the chunks so far end inside quotes or a comment.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the offset just past the first such semicolon in `chunk`.
    ///
    /// A chunk must not end in the middle of a word or a delimiter. A chunk that ends with a
    /// semicolon never does.
    pub fn scan(&mut self, chunk: &[u8]) -> Option<usize> {
        let mut offset = 0;
        loop {
            if let Some(region) = self.open {
                offset = region.end(chunk, offset)?;
                self.open = None;
            }
            if *chunk.get(offset)? == b';' {
                return Some(offset + 1);
            }
            let rest = &chunk[offset..];
            if let Some(opener) = subscript_opener(rest) {
                self.open = Some(Delimited::Subscript);
                offset += opener;
                continue;
            }
            self.open = Delimited::opened_by(rest);
            offset += match (self.open, rest) {
                (Some(region), _) => region.opener_bytes(),
                (None, [0xef, 0xbb, 0xbf, ..]) => 3,
                // A dollar sign inside a word begins no parameter.
                (None, _) => word_bytes(rest).max(1),
            };
        }
    }
}

/// Splits `sql` after each semicolon outside quotes and comments, including those in the body of a
/// trigger. Text after the last semicolon is omitted.
pub fn split_at_semicolons(mut sql: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let end = SemicolonScanner::default().scan(sql.as_bytes())?;
        let (segment, rest) = sql.split_at(end);
        sql = rest;
        Some(segment)
    })
}

/// Returns whether `sql` contains only whitespace, comments and semicolons.
pub(crate) fn is_blank(sql: &str) -> bool {
    Tokens::new(sql).all(|token| token == Token::Symbol(b';'))
}

/// Returns `sql` without the empty statements at its start.
pub(crate) fn skip_semicolons(sql: &str) -> &str {
    let mut tokens = Tokens::new(sql);
    while tokens.skip_symbol(b';') {}
    &sql[tokens.offset()..]
}

/// The kind of a statement, determined by its leading keywords.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Keyword {
    /// BEGIN.
    Begin,
    /// COMMIT or END.
    Commit,
    /// INSERT, REPLACE, UPDATE or DELETE.
    Change,
    /// CREATE, DROP, ALTER, REINDEX or ANALYZE.
    Define,
    /// CREATE VIRTUAL TABLE.
    DefineVirtual,
    /// PRAGMA.
    Pragma,
    /// ROLLBACK without TO.
    Rollback,
    /// SAVEPOINT, RELEASE or ROLLBACK TO.
    Savepoint,
    /// VACUUM.
    Vacuum,
    /// WITH, which can introduce a query or a write.
    With,
    /// Anything else.
    Other,
}

/// Whether `sql` is more than a pragma or a statement that controls a transaction.
#[must_use]
pub fn does_work(sql: &str) -> bool {
    let keyword = keyword(sql);
    !keyword.is_control() && keyword != Keyword::Pragma
}

impl Keyword {
    /// Whether the statement begins or ends a transaction or a savepoint.
    pub(crate) fn is_control(self) -> bool {
        matches!(
            self,
            Self::Begin | Self::Commit | Self::Rollback | Self::Savepoint
        )
    }

    /// Whether the statement is an INSERT, UPDATE or DELETE, unless it is a query with WITH.
    pub(crate) fn may_change_rows(self) -> bool {
        matches!(self, Self::Change | Self::With)
    }

    /// Whether the statement may change the schema or the planner's statistics.
    pub(crate) fn is_definition(self) -> bool {
        matches!(self, Self::Define | Self::DefineVirtual)
    }

    /// Whether the statement certainly writes.
    pub(crate) fn is_write(self) -> bool {
        matches!(
            self,
            Self::Change | Self::Define | Self::DefineVirtual | Self::Vacuum
        )
    }

    /// Whether the statement can update the change counters. Creating a virtual table runs such
    /// statements internally.
    pub(crate) fn sets_counters(self) -> bool {
        matches!(self, Self::Change | Self::With | Self::DefineVirtual)
    }

    /// Whether the statement may be cached. Statements whose authorization depends on the request
    /// are compiled every time, and so are definitions, which may be rewritten for the schema.
    pub(crate) fn is_cacheable(self) -> bool {
        !self.is_control() && !matches!(self, Self::Define | Self::Pragma | Self::Vacuum)
    }
}

/// Classifies the first statement of `sql`.
pub(crate) fn keyword(sql: &str) -> Keyword {
    let mut tokens = Tokens::new(sql).skip_while(|&token| token == Token::Symbol(b';'));
    let Some(Token::Word(word)) = tokens.next() else {
        return Keyword::Other;
    };
    // This runs several times for each statement, so it does not allocate.
    let mut buffer = [0; "SAVEPOINT".len()];
    let Some(upper) = buffer.get_mut(..word.len()) else {
        return Keyword::Other;
    };
    upper.copy_from_slice(word.as_bytes());
    upper.make_ascii_uppercase();
    match &*upper {
        b"BEGIN" => Keyword::Begin,
        b"COMMIT" | b"END" => Keyword::Commit,
        b"INSERT" | b"REPLACE" | b"UPDATE" | b"DELETE" => Keyword::Change,
        b"CREATE" if tokens.next().is_some_and(|token| token.is_word("VIRTUAL")) => {
            Keyword::DefineVirtual
        }
        b"CREATE" | b"DROP" | b"ALTER" | b"REINDEX" | b"ANALYZE" => Keyword::Define,
        b"PRAGMA" => Keyword::Pragma,
        b"ROLLBACK" => {
            let mut tail = tokens.take_while(|&token| token != Token::Symbol(b';'));
            if tail.any(|token| token.is_word("TO")) {
                Keyword::Savepoint
            } else {
                Keyword::Rollback
            }
        }
        b"SAVEPOINT" | b"RELEASE" => Keyword::Savepoint,
        b"VACUUM" => Keyword::Vacuum,
        b"WITH" => Keyword::With,
        _ => Keyword::Other,
    }
}

/// Whether any statement of `sql` is a VACUUM, which cannot run inside a transaction.
pub(crate) fn has_vacuum(sql: &str) -> bool {
    mentions(sql, b"vacuum")
        && starts(sql).any(|mut tokens| tokens.next().is_some_and(|token| token.is_word("VACUUM")))
}

/// Whether `text` contains the lower-case `letters`, ignoring case. This is much faster than
/// tokenizing, and rules out almost every text.
fn mentions(text: &str, letters: &[u8]) -> bool {
    let mut windows = text.as_bytes().windows(letters.len());
    windows.any(|window| window[0] | 0x20 == letters[0] && window.eq_ignore_ascii_case(letters))
}

/// Returns the tokens from each possible statement start: the beginning, and after each semicolon.
/// This includes trigger bodies, which cannot contain the statements that callers look for.
fn starts(sql: &str) -> impl Iterator<Item = Tokens<'_>> {
    let mut tokens = Tokens::new(sql);
    let mut first = Some(tokens.clone());
    std::iter::from_fn(move || {
        first.take().or_else(|| {
            tokens.find(|&token| token == Token::Symbol(b';'))?;
            Some(tokens.clone())
        })
    })
}

/// The text from each of the [`starts`] that is not blank.
pub(crate) fn statements(sql: &str) -> impl Iterator<Item = &str> {
    let texts = starts(sql).map(|tokens| tokens.rest_of_text());
    texts.filter(|text| !text.is_empty() && !text.starts_with(';'))
}

/// Whether any statement of `sql` is a pragma that would interfere with replication:
/// `wal_checkpoint` in any form, or an assignment to `journal_mode`, `wal_autocheckpoint`,
/// `synchronous` or `query_only`. An EXPLAIN prefix makes no difference.
pub(crate) fn has_disallowed_pragma(sql: &str) -> bool {
    starts(sql).any(|mut tokens| {
        let mut token = tokens.next();
        for word in ["EXPLAIN", "QUERY", "PLAN"] {
            if token.is_some_and(|token| token.is_word(word)) {
                token = tokens.next();
            }
        }
        token.is_some_and(|token| token.is_word("PRAGMA")) && is_disallowed_pragma(tokens)
    })
}

fn is_disallowed_pragma(tokens: Tokens<'_>) -> bool {
    let Some((name, next, _)) = pragma(tokens) else {
        return false;
    };
    let is_set = matches!(next, Some(Token::Symbol(b'=' | b'(')));
    match name.as_str() {
        "wal_checkpoint" => true,
        "journal_mode" | "wal_autocheckpoint" | "synchronous" | "query_only" => is_set,
        _ => false,
    }
}

/// Whether any statement of `sql` allows the schema table to be written.
pub(crate) fn writes_schema(sql: &str) -> bool {
    mentions(sql, b"writable_schema")
        && starts(sql).any(|mut tokens| {
            tokens.next().is_some_and(|token| token.is_word("PRAGMA"))
                && pragma(tokens).is_some_and(|(name, _, _)| name == "writable_schema")
        })
}

/// Parses the tokens after PRAGMA into the lower-case name, the next token and the remainder.
pub(crate) fn pragma(mut tokens: Tokens<'_>) -> Option<(String, Option<Token<'_>>, Tokens<'_>)> {
    let mut name = tokens.next();
    let mut next = tokens.next();
    if next == Some(Token::Symbol(b'.')) {
        name = tokens.next();
        next = tokens.next();
    }
    let (Token::Word(name) | Token::Quoted(name)) = name? else {
        return None;
    };
    Some((name.to_ascii_lowercase(), next, tokens))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENTS: [&str; 4] = [
        "SELECT 'a;''b;', \";\", `;`, [;];",
        " -- ;\n/*/ ; */ SELECT 1 - 2 / 3;",
        ";",
        "SELECT '\u{e7};';",
    ];

    #[test]
    fn split_ignores_semicolons_in_quotes_and_comments() {
        let sql = SEGMENTS.concat() + "SELECT ';";
        assert_eq!(split_at_semicolons(&sql).collect::<Vec<_>>(), SEGMENTS);
    }

    /// Puts every short sequence of awkward pieces before a DROP, and lets SQLite run the text.
    #[test]
    fn drop_is_found_exactly_where_sqlite_finds_it() {
        use rusqlite::fallible_iterator::FallibleIterator as _;
        const PIECES: [&str; 18] = [
            "", " ", "\n", "\x0b", "\u{feff}", ";", "'", "\"", "[", "--", "/*", "*/", "$a(",
            ":a::(", "a", "$", ")", ");",
        ];
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        connection.execute_batch("CREATE TABLE t(a)").unwrap();
        let drops = |sql: &str| {
            rusqlite::Batch::new(&connection, sql).any(|statement| Ok(!statement.readonly()))
        };
        let mut valid = 0;
        for number in 0..PIECES.len().pow(4) {
            let pieces =
                [0, 1, 2, 3].map(|digit| PIECES[number / PIECES.len().pow(digit) % PIECES.len()]);
            for start in ["", "SELECT "] {
                let sql = format!("{start}{}DROP TABLE t;", pieces.concat());
                let Ok(expected) = drops(&sql) else { continue };
                let by_scanner = split_at_semicolons(&sql).any(|it| keyword(it) == Keyword::Define);
                let by_tokens = starts(&sql).any(|mut tokens| tokens.skip_word("DROP"));
                assert_eq!([by_scanner, by_tokens], [expected; 2], "{sql:?}");
                valid += 1;
            }
        }
        assert!(valid > 1000);
    }

    #[test]
    fn scanner_resumes_across_chunks() {
        for segment in SEGMENTS {
            let mut scanner = SemicolonScanner::default();
            let mut chunks = segment.split_inclusive(';');
            assert!(chunks.any(|chunk| scanner.scan(chunk.as_bytes()).is_some()));
            assert_eq!(chunks.next(), None, "{segment}");
        }
    }
}
