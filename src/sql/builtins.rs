//! What libSQL has built in and SQLite's library lacks: vectors, REGEXP and `generate_series`.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use regex_automata::nfa::thompson::{self, WhichCaptures, pikevm::PikeVM};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::raw::{TableFunction, TableRows};
use crate::values::Value;
use crate::vector::{self, PURE};

const PATTERN_BYTES_MAX: usize = 4096;
const AUTOMATON_BYTES_MAX: usize = 6 << 20;
/// The automata that the process keeps, beyond the newest.
const CACHE_BYTES_MAX: usize = 2 << 20;
const CACHE_ENTRIES_MAX: usize = 64;
/// The limit for an automaton's states times the bytes of the text. A match cannot be interrupted.
const MATCH_STEPS_MAX: usize = 1 << 28;

/// Defines the functions. Extensions that are loaded later can replace them.
pub(crate) fn install(
    connection: &Connection,
    is_interrupted: impl Fn() -> bool + Send + 'static,
) -> Result<(), Failure> {
    connection.create_scalar_function("regexp", 2, PURE, move |call| {
        // SQLite makes hundreds of calls between two of the progress handler.
        if is_interrupted() {
            let code = ffi::Error::new(ffi::SQLITE_INTERRUPT);
            return Err(rusqlite::Error::SqliteFailure(code, None));
        }
        let texts = text(call.get_raw(0)).zip(text(call.get_raw(1)));
        Ok(texts
            .map(|(pattern, text)| is_match(&pattern, &text))
            .transpose()?)
    })?;
    let function = TableFunction {
        name: "generate_series",
        declaration: c"CREATE TABLE x(value, start HIDDEN, stop HIDDEN, step HIDDEN)",
        call: series,
    };
    function.install(connection)?;
    vector::install(connection)
}

fn text(value: ValueRef<'_>) -> Option<std::borrow::Cow<'_, [u8]>> {
    match value {
        ValueRef::Null => None,
        ValueRef::Integer(integer) => Some(integer.to_string().into_bytes().into()),
        ValueRef::Real(real) => Some(format!("{real:?}").into_bytes().into()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes.into()),
    }
}

fn is_match(pattern: &[u8], text: &[u8]) -> Result<bool, Failure> {
    let automaton = compile_cached(pattern)?;
    let bytes_max = MATCH_STEPS_MAX / automaton.get_nfa().states().len();
    if text.len() > bytes_max {
        return Err(invalid(format!(
            "REGEXP would take too long: use a simpler pattern, or a text of at most {bytes_max} \
             bytes"
        )));
    }
    Ok(automaton.is_match(&mut automaton.create_cache(), text))
}

/// The cache is shared, because SQLite's limit on memory does not cover it.
fn compile_cached(pattern: &[u8]) -> Result<Arc<PikeVM>, Failure> {
    static CACHE: Mutex<VecDeque<(Vec<u8>, Arc<PikeVM>)>> = Mutex::new(VecDeque::new());
    if let Some((_, automaton)) = CACHE.lock().iter().find(|(cached, _)| cached == pattern) {
        return Ok(Arc::clone(automaton));
    }
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(invalid(format!(
            "a REGEXP pattern can have at most {PATTERN_BYTES_MAX} bytes"
        )));
    }
    let config = thompson::Config::new()
        .which_captures(WhichCaptures::Implicit)
        .nfa_size_limit(Some(AUTOMATON_BYTES_MAX));
    let built = PikeVM::builder()
        .thompson(config)
        .build(&String::from_utf8_lossy(pattern));
    let automaton = Arc::new(built.map_err(|error| {
        let cause = std::error::Error::source(&error).unwrap_or(&error);
        invalid(format!("invalid REGEXP pattern: {cause}"))
    })?);
    let mut cache = CACHE.lock();
    let mut bytes = 0;
    cache.truncate(CACHE_ENTRIES_MAX);
    cache.retain(|(_, automaton)| {
        bytes += automaton.get_nfa().memory_usage();
        bytes <= CACHE_BYTES_MAX
    });
    cache.push_front((pattern.to_vec(), Arc::clone(&automaton)));
    Ok(automaton)
}

/// rusqlite's port of this function counts down differently, and panics on an overflow.
#[expect(
    clippy::cast_possible_truncation,
    reason = "SQLite converts reals alike"
)]
fn series(
    _: &Connection,
    [start, stop, step]: [Option<ValueRef<'_>>; 3],
) -> Result<TableRows, Failure> {
    let integer = |value| match value {
        ValueRef::Null => None,
        ValueRef::Integer(integer) => Some(integer),
        ValueRef::Real(real) => Some(real as i64),
        ValueRef::Text(text) | ValueRef::Blob(text) => {
            let text = str::from_utf8(text).unwrap_or_default().trim();
            Some(text.split('.').next()?.parse().unwrap_or(0))
        }
    };
    let usage = || invalid("expected generate_series(start, stop, step)".to_owned());
    let mut next = integer(start.ok_or_else(usage)?);
    let stop = stop.map_or(Some(u32::MAX.into()), integer);
    let step = step
        .map_or(Some(1), integer)
        .map(|step| if step == 0 { 1 } else { step });
    let mut advance = move || {
        let ((value, stop), step) = next.zip(stop).zip(step)?;
        next = value.checked_add(step);
        (value.cmp(&stop) != step.cmp(&0)).then_some(Value::Integer(value))
    };
    Ok(Box::new(move || Ok(advance())))
}

fn invalid(message: String) -> Failure {
    Failure::new(ffi::SQLITE_ERROR, message)
}
