//! Where a statement ends, and what it begins with: as much of SQL's grammar as a shell needs.

/// What a statement means to the shell, which keeps transactions until they are whole.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    /// `BEGIN`.
    Begin,
    /// `COMMIT` or `END`.
    Commit,
    /// Nothing but comments and spaces.
    Nothing,
    /// Anything else.
    Other,
    /// `ROLLBACK`, but not to a savepoint.
    Rollback,
}

/// The first statement of a text with its semicolon, and what follows. `None`: there is more to
/// come.
pub(super) fn split(text: &str) -> Option<(&str, &str)> {
    let mut tokens = Tokens { text, at: 0 };
    let mut begin = Vec::new();
    // Whether a semicolon, and then also an END, are what came last.
    let (mut is_after_end, mut is_after_semicolon) = (false, false);
    while let Some(token) = tokens.next() {
        match token {
            Token::Open => return None,
            Token::Semicolon if !is_trigger(&begin) || is_after_end => {
                return Some(text.split_at(tokens.at));
            }
            Token::Semicolon | Token::Other | Token::Word(_) => {}
        }
        if let (Token::Word(word), 0..3) = (&token, begin.len()) {
            begin.push(word.to_ascii_uppercase());
        }
        is_after_end = is_after_semicolon && token.is_word("END");
        is_after_semicolon = token == Token::Semicolon;
    }
    None
}

/// What a statement means to the shell.
pub(super) fn kind(statement: &str) -> Kind {
    let mut tokens = Tokens {
        text: statement,
        at: 0,
    };
    let Some(first) = tokens.find(|token| *token != Token::Semicolon) else {
        return Kind::Nothing;
    };
    if first.is_word("BEGIN") {
        Kind::Begin
    } else if first.is_word("COMMIT") || first.is_word("END") {
        Kind::Commit
    } else if first.is_word("ROLLBACK") && !tokens.any(|token| token.is_word("TO")) {
        Kind::Rollback
    } else {
        Kind::Other
    }
}

/// Whether a statement may have given a table or a column another name.
pub(super) fn changes_schema(statement: &str) -> bool {
    let first = Tokens {
        text: statement,
        at: 0,
    }
    .next();
    let changes = |token: Token<'_>| {
        ["ALTER", "CREATE", "DROP"]
            .iter()
            .any(|word| token.is_word(word))
    };
    first.is_some_and(changes)
}

/// Whether a statement assigns to `PRAGMA foreign_keys`, in any spelling.
pub(super) fn sets_foreign_keys(statement: &str) -> bool {
    let mut tokens = Tokens {
        text: statement,
        at: 0,
    };
    // SQLite applies the pragma while compiling it, even under EXPLAIN.
    let is_prefix = |token: &Token<'_>| {
        ["EXPLAIN", "QUERY", "PLAN"]
            .iter()
            .any(|it| token.is_word(it))
    };
    let first = tokens.find(|token| *token != Token::Semicolon && !is_prefix(token));
    if !first.is_some_and(|token| token.is_word("PRAGMA")) {
        return false;
    }
    let mut name = "";
    while tokens.next().is_some() {
        let consumed = &statement[..tokens.at];
        if consumed.ends_with(['=', '(']) {
            return name.eq_ignore_ascii_case("foreign_keys");
        }
        let unquoted = consumed.trim_end_matches(['\'', '"', '`', ']']);
        name = unquoted
            .rsplit(|c| !is_of_word(c))
            .next()
            .unwrap_or_default();
    }
    false
}

/// Only there do semicolons end something else than the statement.
fn is_trigger(begin: &[String]) -> bool {
    let begin: Vec<&str> = begin.iter().map(String::as_str).collect();
    matches!(
        begin[..],
        ["CREATE", "TRIGGER", ..] | ["CREATE", "TEMP" | "TEMPORARY", "TRIGGER"]
    )
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Token<'a> {
    /// A literal or a comment that does not end.
    Open,
    /// A literal, or a sign.
    Other,
    Semicolon,
    Word(&'a str),
}

impl Token<'_> {
    fn is_word(&self, word: &str) -> bool {
        matches!(self, Self::Word(found) if found.eq_ignore_ascii_case(word))
    }
}

/// The tokens of a text, without spaces and comments.
struct Tokens<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Tokens<'a> {
    /// Goes on behind `end`; without one the text is open.
    fn skip(&mut self, begin: usize, end: &str) -> bool {
        let from = self.at + begin;
        let found = self.text[from..].find(end);
        self.at = found.map_or(self.text.len(), |found| from + found + end.len());
        found.is_some()
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        loop {
            let rest = &self.text[self.at..];
            let first = rest.chars().next()?;
            let literal = |is_whole| Some(if is_whole { Token::Other } else { Token::Open });
            match first {
                '\'' => return literal(self.skip(1, "'")),
                '"' => return literal(self.skip(1, "\"")),
                '`' => return literal(self.skip(1, "`")),
                '[' => return literal(self.skip(1, "]")),
                // The last line may have no end.
                '-' if rest.starts_with("--") => drop(self.skip(2, "\n")),
                '/' if rest.starts_with("/*") => {
                    if !self.skip(2, "*/") {
                        return Some(Token::Open);
                    }
                }
                _ if first.is_whitespace() || first == '\u{feff}' => self.at += first.len_utf8(),
                _ if is_of_word(first) => {
                    let length = rest.find(|c| !is_of_word(c)).unwrap_or(rest.len());
                    self.at += length;
                    return Some(Token::Word(&rest[..length]));
                }
                _ => {
                    self.at += first.len_utf8();
                    return Some(if first == ';' {
                        Token::Semicolon
                    } else {
                        Token::Other
                    });
                }
            }
        }
    }
}

/// Whether a character can stand in a name without quotes.
pub(super) fn is_of_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_' || c == '$'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_ends_at_its_own_semicolon() {
        let trigger = "create temp trigger g after insert on t begin select 1; select 'end'; end;";
        for (text, first) in [
            ("SELECT 1; SELECT 2;", Some("SELECT 1;")),
            (
                "SELECT ';', \";\", `;`, [;] -- ;\n /* ; */;",
                Some("SELECT ';', \";\", `;`, [;] -- ;\n /* ; */;"),
            ),
            ("SELECT 'it''s;';", Some("SELECT 'it''s;';")),
            ("SELECT 1", None),
            ("SELECT 'a;", None),
            ("SELECT 1 /* ;", None),
            ("SELECT 1 -- ;", None),
            (trigger, Some(trigger)),
            (&trigger[..trigger.len() - 5], None),
            (
                "CREATE TABLE trigger_(a); END;",
                Some("CREATE TABLE trigger_(a);"),
            ),
        ] {
            assert_eq!(split(text).map(|found| found.0), first, "{text}");
        }
    }

    #[test]
    fn what_is_about_a_transaction_is_known() {
        for (text, expected) in [
            ("begin immediate;", Kind::Begin),
            ("-- now\nEND TRANSACTION;", Kind::Commit),
            ("ROLLBACK;", Kind::Rollback),
            ("ROLLBACK TRANSACTION TO SAVEPOINT a;", Kind::Other),
            (" ; -- nothing", Kind::Nothing),
            ("SELECT 'BEGIN';", Kind::Other),
            ("'", Kind::Other),
        ] {
            assert_eq!(kind(text), expected, "{text}");
        }
    }
}
