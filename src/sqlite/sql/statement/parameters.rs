//! Binds request parameters to a statement, following rqlite's rules.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::fmt::Display;

use rusqlite::ffi;

use crate::failure::Failure;
use crate::raw::Prepared;
use crate::text::tokens::{Token, Tokens};
use crate::values::{Parameter, Statement};

/// The prefixes of a named parameter in SQL. Clients send names without a prefix.
const PREFIXES: [char; 3] = [':', '$', '@'];

/// More names than SQLite accepts in one statement.
const NAMES_MAX: usize = 250_000;

/// A value of a request that no parameter would receive.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SurplusValue {
    /// The SQL has fewer parameters than the position of a value.
    #[error(
        "value {position} has no parameter, because the SQL has {count}; remove the value, or add \
         a `?` outside quotes"
    )]
    Position {
        /// The position of the value, from 1.
        position: usize,
        /// The number of parameters.
        count: usize,
    },
    /// The SQL has no parameter with this name.
    #[error(
        "the SQL has no parameter named {0:?}; remove the value, or name it as in the SQL, without \
         the `:`, `@` or `$`"
    )]
    Name(String),
    /// The parameter with this name has a second value, by name or by position.
    #[error("the parameter {0:?} has two values; remove one")]
    Repeated(String),
}

impl Statement {
    /// Checks that a parameter receives each value under the rules of rqlite's API. The parameters
    /// are read from the text, so that no statement has to be compiled or run first.
    ///
    /// # Errors
    ///
    /// The first value that would be ignored.
    pub fn check_values(&self) -> Result<(), SurplusValue> {
        let values = &self.parameters;
        if values.is_empty() {
            return Ok(());
        }
        let mut is_used = HashMap::new();
        for name in values.iter().filter_map(|value| value.name.as_deref()) {
            if is_used.insert(name, false).is_some() {
                return Err(SurplusValue::Repeated(name.to_owned()));
            }
        }
        let count = each_name(&self.sql, |parameter, position| {
            let name = parameter.strip_prefix(PREFIXES);
            if let Some(is_used) = name.and_then(|name| is_used.get_mut(name)) {
                if values.get(position).is_some_and(|it| it.name.is_none()) {
                    return Err(SurplusValue::Repeated(parameter.to_owned()));
                }
                *is_used = true;
            }
            Ok(())
        })?;
        let mut numbered = values.iter().zip(1..);
        numbered.try_for_each(|(value, position)| match value.name.as_deref() {
            Some(name) if !is_used[name] => Err(SurplusValue::Name(name.to_owned())),
            None if position > count => Err(SurplusValue::Position { position, count }),
            _ => Ok(()),
        })
    }
}

/// Calls `each` once for each name in each statement of `sql`, such as `:a` or `?7`, with its
/// prefix and its position in the text, from 0. Returns the number of positions.
fn each_name<E>(sql: &str, mut each: impl FnMut(&str, usize) -> Result<(), E>) -> Result<usize, E> {
    // The parameters of the earlier statements, and the highest index and names of this one.
    let (mut first, mut highest, mut names) = (0_usize, 0_usize, HashSet::new());
    let mut tokens = Tokens::new(sql);
    while names.len() < NAMES_MAX {
        tokens.skip_toward_parameter();
        tokens.skip_blank();
        let Some(length) = parameter_bytes(tokens.rest()) else {
            match tokens.next() {
                Some(Token::Symbol(b';')) => {
                    (first, highest, names) = (first + highest, 0, HashSet::new());
                }
                Some(_) => {}
                None => break,
            }
            continue;
        };
        let parameter = tokens.consume(length);
        if parameter == "?" {
            highest += 1;
        } else if names.insert(parameter) {
            let number = parameter
                .strip_prefix('?')
                .and_then(|it| it.parse::<u32>().ok());
            let index = number.map_or(highest + 1, |number| number as usize);
            highest = highest.max(index);
            each(parameter, first + index.saturating_sub(1))?;
        }
    }
    Ok(first + highest)
}

/// The index of each named parameter of a statement. SQLite would search all names for each one.
struct Names(HashMap<String, usize>);

impl Names {
    fn of(prepared: &Prepared) -> Self {
        let (mut names, count) = (HashMap::new(), prepared.parameter_count());
        let Ok(_) = each_name(&prepared.sql(), |name, position| {
            names.extend((position < count).then(|| (name.to_owned(), position + 1)));
            Ok::<(), Infallible>(())
        });
        Self(names)
    }

    fn index(&self, prefix: impl Display, name: &str) -> Option<usize> {
        self.0.get(&format!("{prefix}{name}")).copied()
    }
}

/// The length of the parameter with which `sql` starts, if it starts with one.
fn parameter_bytes(sql: &[u8]) -> Option<usize> {
    let (prefix, mut rest) = sql.split_first()?;
    match prefix {
        b'?' => return Some(1 + rest.iter().take_while(|it| it.is_ascii_digit()).count()),
        b':' | b'$' | b'@' | b'#' => {}
        _ => return None,
    }
    // As in Tcl, a name can contain `::`, and end with a subscript in parentheses.
    loop {
        rest = match rest {
            [b':', b':', tail @ ..]
            | [
                b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'_' | b'$' | 0x80..,
                tail @ ..,
            ] => tail,
            [b'(', ..] => {
                let end = rest.iter().position(|&byte| byte == b')');
                return Some(end.map_or(sql.len(), |end| sql.len() - rest.len() + end + 1));
            }
            _ => return Some(sql.len() - rest.len()),
        };
    }
}

/// Removes the first `count` positions from the parameters of a text. Named parameters remain.
pub(crate) fn skip(parameters: &mut Vec<Parameter>, count: usize) {
    let rest = parameters.split_off(count.min(parameters.len()));
    let skipped = std::mem::replace(parameters, rest).into_iter();
    parameters.extend(skipped.filter(|parameter| parameter.name.is_some()));
}

/// Binds the parameters of one statement of a text. `first` is the number of parameters that the
/// preceding statements consumed. Each statement consumes as many as its highest parameter index,
/// left to right. Named parameters bind by name, regardless of their position in the list.
///
/// # Errors
///
/// A parameter of the statement has no value, or a value is too large.
pub(crate) fn bind(
    prepared: &mut Prepared,
    parameters: &[Parameter],
    first: usize,
) -> Result<(), Failure> {
    let count = prepared.parameter_count();
    if count == 0 {
        return Ok(());
    }
    let mut is_bound = vec![false; count];
    let mut names = None;
    let window = first..first.saturating_add(count);
    for (position, parameter) in parameters.iter().enumerate() {
        let Some(name) = &parameter.name else {
            if window.contains(&position) {
                prepared.bind(position - first + 1, &parameter.value)?;
                is_bound[position - first] = true;
            }
            continue;
        };
        let names = names.get_or_insert_with(|| Names::of(prepared));
        for prefix in PREFIXES {
            if let Some(index) = names.index(prefix, name) {
                prepared.bind(index, &parameter.value)?;
                is_bound[index - 1] = true;
            }
        }
    }
    if is_bound.contains(&false) {
        let given = parameters.len();
        return Err(Failure::new(
            ffi::SQLITE_RANGE,
            format!("not enough args to execute query: want {count} got {given}"),
        ));
    }
    Ok(())
}

/// Binds the arguments of a step. Unlike [`bind`], this rejects surplus arguments itself, and
/// accepts names with their prefix. As on libSQL's server, EXPLAIN needs no arguments.
///
/// # Errors
///
/// A parameter has no value, or has two; a value has no parameter, or is too large.
pub(crate) fn bind_exactly(
    prepared: &mut Prepared,
    arguments: &[Parameter],
) -> Result<(), Failure> {
    let count = prepared.parameter_count();
    let mut is_bound = vec![false; count];
    let mut names = None;
    for (position, argument) in arguments.iter().enumerate() {
        let mut bind_at = |prepared: &mut Prepared, index: usize| {
            if std::mem::replace(&mut is_bound[index - 1], true) {
                let name = prepared.parameter_name(index).unwrap_or_default();
                let message = SurplusValue::Repeated(name).to_string();
                return Err(Failure::new(ffi::SQLITE_RANGE, message));
            }
            prepared.bind(index, &argument.value)
        };
        let Some(name) = &argument.name else {
            if position >= count {
                let given = arguments.len();
                let message =
                    format!("the statement has {count} parameters, but got {given} values");
                return Err(Failure::new(ffi::SQLITE_RANGE, message));
            }
            bind_at(prepared, position + 1)?;
            continue;
        };
        let names = names.get_or_insert_with(|| Names::of(prepared));
        let mut is_used = false;
        for prefix in ["", ":", "$", "@", "?"] {
            if let Some(index) = names.index(prefix, name) {
                bind_at(prepared, index)?;
                is_used = true;
            }
        }
        if !is_used {
            let message =
                format!("the statement has no parameter named {name:?}; remove its value");
            return Err(Failure::new(ffi::SQLITE_RANGE, message));
        }
    }
    let missing = is_bound.iter().position(|is_bound| !is_bound);
    let Some(position) = missing.filter(|_| !prepared.is_explain()) else {
        return Ok(());
    };
    let name = prepared.parameter_name(position + 1);
    let name = name.unwrap_or_else(|| (position + 1).to_string());
    let message = format!("no value was given for parameter {name}");
    Err(Failure::new(ffi::SQLITE_RANGE, message))
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::schema::prepare;

    #[test]
    fn names_have_the_indexes_that_sqlite_gives_them() {
        let connection = Connection::open_in_memory().unwrap();
        for sql in [
            "SELECT :a, ?, @a, :a, $b::c(d), ?9, :z, ?2",
            "; /* :no */ SELECT ':no', \"x\" AS [:no], ?3, :\u{e4}, ?, :A -- :no\n, :a;",
        ] {
            let prepared = prepare(&connection, sql).unwrap();
            let indexes = 1..=prepared.parameter_count();
            let expected = indexes.filter_map(|it| Some((prepared.parameter_name(it)?, it)));
            assert_eq!(Names::of(&prepared).0, expected.collect(), "{sql}");
        }
    }

    #[test]
    fn parameters_are_counted_as_sqlite_counts_them() {
        const PIECES: [&str; 20] = [
            "?",
            "?3",
            ":a",
            "@b",
            "$c",
            "$d('e)",
            "1",
            "-",
            "/",
            ",",
            " ",
            "\u{feff}",
            " f$g",
            " \u{e4}$h",
            "'?'",
            "\":i\"",
            "[@j]",
            "`$k`",
            "/*?*/",
            "--?\n",
        ];
        let connection = Connection::open_in_memory().unwrap();
        let mut compared = 0;
        for number in 0..PIECES.len().pow(3) {
            let piece = |place| PIECES[number / PIECES.len().pow(place) % PIECES.len()];
            let sql = format!("SELECT {}{}{}, ?", piece(0), piece(1), piece(2));
            let Ok(prepared) = connection.prepare(&sql) else {
                continue;
            };
            let Ok(count) = each_name(&sql, |_, _| Ok::<(), Infallible>(()));
            assert_eq!(count, prepared.parameter_count(), "{sql}");
            compared += 1;
        }
        assert!(compared > 1000, "{compared}");
    }
}
