//! What a change means to a consumer that receives only some tables, or only rows.
//!
//! A rename or a drop changes which rows a name stands for, and has no row changes. Whether that is
//! a gap depends on the consumer's filter, so it is decided when the log is read, and no such reset
//! is stored.

use std::iter::Peekable;

use super::record::{Change, ObjectKind, ResetReason};
use crate::text::tokens::{Token, Tokens};

impl Change {
    /// The change for a consumer of the rows and the schema of the selected tables, or `None` if it
    /// affects none of them. A table that is renamed into the selection becomes a reset, because
    /// the consumer has neither its definition nor its rows.
    pub fn for_tables(self, is_selected: impl Fn(&str) -> bool) -> Option<Self> {
        let is_affected = match &self {
            Self::Row { table, .. } => is_selected(&table.name),
            Self::Schema { tables, .. } | Self::Reset { tables, .. } => {
                tables.is_empty() || tables.iter().any(|name| is_selected(name))
            }
        };
        match self.rename() {
            Some([old, new]) if is_selected(&new) && !is_selected(&old) => Some(Self::Reset {
                reason: ResetReason::Rename,
                tables: vec![new],
            }),
            _ => is_affected.then_some(self),
        }
    }

    /// The reset that stands for this change if a consumer receives no schema changes. An empty
    /// list of tables means the whole database.
    #[must_use]
    pub fn reset_without_schema(&self) -> Option<(ResetReason, Vec<String>)> {
        match self {
            Self::Reset { reason, tables } => Some((*reason, tables.clone())),
            Self::Schema {
                object: ObjectKind::Table,
                tables,
                ddl,
            } if tokens(ddl)
                .next()
                .is_some_and(|token| token.is_word("DROP")) =>
            {
                Some((ResetReason::Drop, tables.clone()))
            }
            _ => self
                .rename()
                .map(|names| (ResetReason::Rename, names.into())),
        }
    }

    /// The old and the new name, if the change renames a table.
    fn rename(&self) -> Option<[String; 2]> {
        let Self::Schema { tables, ddl, .. } = self else {
            return None;
        };
        let mut tokens = tokens(ddl);
        for keyword in ["ALTER", "TABLE"] {
            tokens.next_if(|token| token.is_word(keyword))?;
        }
        let mut old = name(&mut tokens, tables);
        if tokens.next_if_eq(&Token::Symbol(b'.')).is_some() {
            old = name(&mut tokens, tables);
        }
        for keyword in ["RENAME", "TO"] {
            tokens.next_if(|token| token.is_word(keyword))?;
        }
        Some([old, name(&mut tokens, tables)])
    }
}

fn tokens(ddl: &str) -> Peekable<Tokens<'_>> {
    let mut tokens = Tokens::new(ddl).peekable();
    while tokens.next_if_eq(&Token::Symbol(b';')).is_some() {}
    tokens
}

/// Reads a name, and returns it as `tables` spells it: a filter may distinguish case.
fn name(tokens: &mut Peekable<Tokens<'_>>, tables: &[String]) -> String {
    let mut pieces = Vec::new();
    while let Some(Token::Quoted(piece)) = tokens.next_if(|token| matches!(token, Token::Quoted(_)))
    {
        pieces.push(piece);
    }
    if pieces.is_empty()
        && let Some(Token::Word(word)) = tokens.next()
    {
        pieces.push(word);
    }
    // The pieces are divided by doubled quotes, of a kind that the lexer does not report.
    let spellings = ["\"", "'", "`"].map(|quote| pieces.join(quote));
    let is_spelled = |table: &&String| {
        spellings
            .iter()
            .any(|spelling| spelling.eq_ignore_ascii_case(table))
    };
    let found = tables.iter().find(is_spelled);
    found.unwrap_or(&spellings[0]).clone()
}
