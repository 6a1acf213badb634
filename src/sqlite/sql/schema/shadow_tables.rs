//! The shadow tables of a schema: the tables in which virtual tables store their data.
//!
//! SQLite recognizes them by name alone. It therefore mistakes `f_content` for a shadow table of a
//! full-text index `f` even if the index has none, and that table is its external content.

use std::collections::BTreeMap;

use crate::text::tokens::{Token, Tokens};

/// The name of each shadow table in lower case, with the name of its virtual table. FTS3 creates
/// one of its tables on demand, so a name may not exist yet.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct ShadowTables {
    owners: BTreeMap<String, String>,
    /// Whether the module of a virtual table is not built in, and so may claim any new table.
    pub(crate) has_extension: bool,
}

impl ShadowTables {
    /// Adds the table `name` of the virtual table `owner`.
    pub(crate) fn insert(&mut self, name: &str, owner: &str) {
        self.owners
            .insert(name.to_ascii_lowercase(), owner.to_owned());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// The virtual table that stores its data in the table `name`, if any.
    pub(crate) fn owner(&self, name: &[u8]) -> Option<&str> {
        if self.owners.is_empty() {
            return None;
        }
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        self.owners.get(&name).map(String::as_str)
    }
}

/// The suffixes of the tables that a virtual table uses, unless its module is not built in.
pub(crate) fn suffixes(definition: &str) -> Option<Vec<&'static str>> {
    let mut tokens = Tokens::new(definition).skip_while(|token| !token.is_word("USING"));
    let (Token::Word(module) | Token::Quoted(module)) = tokens.nth(1)? else {
        return None;
    };
    let arguments = arguments(tokens);
    let (mut suffixes, has_content, has_sizes) = match module.to_ascii_lowercase().as_str() {
        "rtree" | "rtree_i32" | "geopoly" => (vec!["node", "parent", "rowid"], false, false),
        "fts3" => (vec!["segments", "segdir", "stat"], true, false),
        "fts4" => {
            let lacks = |name| option(&arguments, |key| key == name).is_none();
            let always = vec!["segments", "segdir", "stat"];
            (always, lacks("content"), lacks("matchinfo"))
        }
        "fts5" => {
            let value = |name| option(&arguments, |key| fts5_option(key) == Some(name));
            let stores_unindexed = value("contentless_unindexed") == Some("1")
                && arguments
                    .iter()
                    .any(|argument| is_unindexed_column(argument));
            let has_content = value("content").is_none() || stores_unindexed;
            let has_sizes = value("columnsize") != Some("0");
            (vec!["data", "idx", "config"], has_content, has_sizes)
        }
        _ => return None,
    };
    suffixes.extend(has_content.then_some("content"));
    suffixes.extend(has_sizes.then_some("docsize"));
    Some(suffixes)
}

/// Splits the parenthesized arguments of a module.
fn arguments<'s>(tokens: impl Iterator<Item = Token<'s>>) -> Vec<Vec<Token<'s>>> {
    let mut arguments = Vec::new();
    let mut argument = Vec::new();
    let mut depth = 0_usize;
    for token in tokens {
        match token {
            Token::Symbol(b',' | b')') if depth == 1 => {
                arguments.push(std::mem::take(&mut argument));
            }
            _ if depth > 0 => argument.push(token),
            _ => {}
        }
        match token {
            Token::Symbol(b'(') => depth += 1,
            Token::Symbol(b')') => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    arguments
}

/// The value of the last argument `key=value` whose key, in lower case, is wanted.
fn option<'s>(arguments: &[Vec<Token<'s>>], is_wanted: impl Fn(&str) -> bool) -> Option<&'s str> {
    arguments.iter().rev().find_map(|argument| {
        let [Token::Word(key), Token::Symbol(b'='), value @ ..] = argument.as_slice() else {
            return None;
        };
        is_wanted(&key.to_ascii_lowercase()).then(|| match value.first() {
            Some(Token::Word(value) | Token::Quoted(value)) => *value,
            _ => "",
        })
    })
}

/// FTS5 accepts any prefix of an option's name, and tries the names in this order.
fn fts5_option(key: &str) -> Option<&'static str> {
    let names = [
        "content",
        "contentless_delete",
        "contentless_unindexed",
        "columnsize",
    ];
    names.into_iter().find(|name| name.starts_with(key))
}

fn is_unindexed_column(argument: &[Token<'_>]) -> bool {
    matches!(argument, [_, .., Token::Word(last) | Token::Quoted(last)]
        if last.eq_ignore_ascii_case("UNINDEXED"))
}
