//! Turns the long literals of a dump into parameters.
//!
//! SQLite copies a literal several times while it compiles a statement, and a BLOB literal has two
//! characters for each byte. A value that a client can store would otherwise be too large to load.

use crate::text::tokens::{self, Keyword, Token, Tokens};
use crate::values::{Parameter, Statement, Value};

/// Returns a statement with the same effect. Only one that changes rows can have parameters.
pub(crate) fn to_parameters(sql: String) -> Statement {
    let mut parameters = Vec::new();
    if sql.len() < LITERAL_BYTES_MIN || tokens::keyword(&sql) != Keyword::Change {
        return Statement { sql, parameters };
    }
    let mut shortened = String::new();
    let mut copied = 0;
    let mut tokens = Tokens::new(&sql);
    loop {
        let start = tokens.next_offset();
        let value = match &sql.as_bytes()[start..] {
            [] => break,
            [b'x' | b'X', b'\'', ..] => match tokens.nth(1) {
                Some(Token::Quoted(digits)) => decode(digits).map(Value::Blob),
                _ => None,
            },
            [b'\'', ..] => tokens.name().map(|text| Value::Text(text.into_bytes())),
            // The statement's own parameters would take the values.
            [b'?' | b':' | b'@' | b'$' | b'#', ..] => {
                parameters.clear();
                return Statement { sql, parameters };
            }
            _ => tokens.next().and(None),
        };
        let end = tokens.offset();
        // A literal that reaches the end may be unterminated, which SQLite must report.
        if let Some(value) = value.filter(|_| end - start >= LITERAL_BYTES_MIN && end < sql.len()) {
            shortened.push_str(&sql[copied..start]);
            shortened.push_str(" ? ");
            parameters.push(Parameter { name: None, value });
            copied = end;
        }
    }
    let sql = shortened + &sql[copied..];
    Statement { sql, parameters }
}

fn decode(digits: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let pairs = digits.as_bytes().chunks(2);
    pairs
        .map(|pair| u8::try_from(digit(&pair[0])? * 16 + digit(pair.get(1)?)?).ok())
        .collect()
}

/// No name is this long, and the longest statement has fewer such literals than SQLite allows
/// parameters.
const LITERAL_BYTES_MIN: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_long_literals_of_changes_are_replaced() {
        let long = "aB".repeat(LITERAL_BYTES_MIN);
        let statement = to_parameters(format!("INSERT INTO t VALUES('?',x'{long}','{long}''');"));
        assert_eq!(statement.sql, "INSERT INTO t VALUES('?', ? , ? );");
        let values = [
            Value::Blob(vec![0xab; LITERAL_BYTES_MIN]),
            Value::Text(format!("{long}'").into_bytes()),
        ];
        assert_eq!(
            statement.parameters,
            values.map(|value| Parameter { name: None, value })
        );
        for sql in [
            format!("CREATE TABLE t(a DEFAULT '{long}');"),
            format!("INSERT INTO t VALUES(x'{long}0', x'{long}0g');"),
            format!("INSERT INTO t VALUES('{long}', ?1);"),
            format!("INSERT INTO t /* '{long}' */ VALUES(\"{long}\");"),
            format!("UPDATE t SET a = '{long}"),
        ] {
            assert!(to_parameters(sql.clone()).sql == sql);
        }
    }
}
