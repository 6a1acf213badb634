//! Binds request parameters to a statement, following rqlite's rules.

use std::collections::{HashMap, HashSet};
use std::ffi::CString;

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
        // The parameters of the earlier statements, and the highest index and names of this one.
        let (mut first, mut highest, mut names) = (0_usize, 0_usize, HashSet::new());
        let mut tokens = Tokens::new(&self.sql);
        while names.len() < NAMES_MAX {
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
            if let Some(digits) = parameter.strip_prefix('?') {
                let index = digits.parse::<u32>().ok();
                highest = index.map_or(highest + 1, |index| highest.max(index as usize));
            } else if names.insert(parameter) {
                let positional = values.get(first + highest).filter(|it| it.name.is_none());
                highest += 1;
                let name = parameter.strip_prefix(PREFIXES);
                if let Some(is_used) = name.and_then(|name| is_used.get_mut(name)) {
                    if positional.is_some() {
                        return Err(SurplusValue::Repeated(parameter.to_owned()));
                    }
                    *is_used = true;
                }
            }
        }
        let count = first + highest;
        let mut numbered = values.iter().zip(1..);
        numbered.try_for_each(|(value, position)| match value.name.as_deref() {
            Some(name) if !is_used[name] => Err(SurplusValue::Name(name.to_owned())),
            None if position > count => Err(SurplusValue::Position { position, count }),
            _ => Ok(()),
        })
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
    let window = first..first.saturating_add(count);
    for (position, parameter) in parameters.iter().enumerate() {
        let Some(name) = &parameter.name else {
            if window.contains(&position) {
                prepared.bind(position - first + 1, &parameter.value)?;
                is_bound[position - first] = true;
            }
            continue;
        };
        for prefix in PREFIXES {
            // A name that contains a NUL cannot match any parameter.
            let Ok(name) = CString::new(format!("{prefix}{name}")) else {
                continue;
            };
            if let Some(index) = prepared.parameter_index(&name) {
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
        let mut is_used = false;
        for prefix in ["", ":", "$", "@", "?"] {
            let name = CString::new(format!("{prefix}{name}")).unwrap_or_default();
            if let Some(index) = prepared.parameter_index(&name) {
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
