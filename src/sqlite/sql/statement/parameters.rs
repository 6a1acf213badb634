//! Binds request parameters to a statement, following rqlite's rules.

use std::ffi::CString;

use rusqlite::ffi;

use crate::failure::Failure;
use crate::raw::Prepared;
use crate::values::Parameter;

/// The prefixes of a named parameter in SQL. Clients send names without a prefix.
const PREFIXES: [char; 3] = [':', '$', '@'];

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

/// Binds the arguments of a step. Unlike [`bind`], this rejects surplus positional arguments, and
/// accepts names with their prefix. As on libSQL's server, EXPLAIN needs no arguments.
///
/// # Errors
///
/// A parameter has no value, a value has no parameter, or a value is too large.
pub(crate) fn bind_exactly(
    prepared: &mut Prepared,
    arguments: &[Parameter],
) -> Result<(), Failure> {
    let count = prepared.parameter_count();
    let mut is_bound = vec![false; count];
    for (position, argument) in arguments.iter().enumerate() {
        let mut bind_at = |prepared: &mut Prepared, index: usize| {
            is_bound[index - 1] = true;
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
        for prefix in ["", ":", "$", "@", "?"] {
            let name = CString::new(format!("{prefix}{name}")).unwrap_or_default();
            if let Some(index) = prepared.parameter_index(&name) {
                bind_at(prepared, index)?;
            }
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
