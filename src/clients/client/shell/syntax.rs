//! SQL keywords, and quoting of identifiers and string literals.

use super::statement::is_identifier_char;

/// Formats an identifier, in double quotes if it is a keyword or has special characters.
pub(super) fn identifier(name: &str) -> String {
    let is_name =
        name.chars().all(is_identifier_char) && !name.starts_with(|c: char| c.is_ascii_digit());
    let is_keyword = KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(name));
    if is_name && !is_keyword && !name.is_empty() {
        name.to_owned()
    } else {
        format!("\"{}\"", name.replace('"', "\"\""))
    }
}

/// Formats a string literal.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// The keywords that are reserved or commonly typed.
#[rustfmt::skip]
pub(super) const KEYWORDS: [&str; 103] = [
    "ADD", "ALL", "ALTER", "ANALYZE", "AND", "AS", "ASC", "AUTOINCREMENT", "BEGIN", "BETWEEN",
    "BLOB", "BY", "CASCADE", "CASE", "CAST", "CHECK", "COLLATE", "COLUMN", "COMMIT", "CONFLICT",
    "CONSTRAINT", "CREATE", "CROSS", "CURRENT_DATE", "CURRENT_TIME", "CURRENT_TIMESTAMP",
    "DEFAULT", "DELETE", "DESC", "DISTINCT", "DROP", "ELSE", "END", "ESCAPE", "EXCEPT", "EXISTS",
    "EXPLAIN", "FOREIGN", "FROM", "GLOB", "GROUP", "HAVING", "IF", "IN", "INDEX", "INNER",
    "INSERT", "INTEGER", "INTERSECT", "INTO", "IS", "ISNULL", "JOIN", "KEY", "LEFT", "LIKE",
    "LIMIT", "NATURAL", "NOT", "NOTHING", "NOTNULL", "NULL", "OFFSET", "ON", "OR", "ORDER",
    "OUTER", "OVER", "PARTITION", "PLAN", "PRAGMA", "PRIMARY", "QUERY", "REAL", "RECURSIVE",
    "REFERENCES", "REINDEX", "RENAME", "REPLACE", "RETURNING", "RIGHT", "ROLLBACK", "SELECT",
    "SET", "TABLE", "TEXT", "THEN", "TO", "TRANSACTION", "TRIGGER", "UNION", "UNIQUE", "UPDATE",
    "USING", "VACUUM", "VALUES", "VIEW", "VIRTUAL", "WHEN", "WHERE", "WINDOW", "WITH", "WITHOUT",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_identifiers_only_when_needed() {
        for (name, expected) in [
            ("a_1", "a_1"),
            ("order", "\"order\""),
            ("1a", "\"1a\""),
            ("a \"b\"", "\"a \"\"b\"\"\""),
            ("", "\"\""),
        ] {
            assert_eq!(identifier(name), expected);
        }
    }
}
