//! What libSQL has built in and SQLite's library lacks: vectors, REGEXP and `generate_series`.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use regex_automata::hybrid::dfa::DFA;
use regex_automata::nfa::thompson::{self, NFA, WhichCaptures, pikevm::PikeVM};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};
use wallaby_pages::HeapCharge;

use crate::failure::Failure;
use crate::functions::vector::{self, PURE};
use crate::raw::{TableFunction, TableRows};
use crate::values::Value;

const PATTERN_BYTES_MAX: usize = 4096;
const AUTOMATON_BYTES_MAX: usize = 6 << 20;
/// The automata that the process keeps, beyond the newest.
const CACHE_BYTES_MAX: usize = 2 * AUTOMATON_BYTES_MAX;
/// The memory of a class such as `\w` while it is compiled.
const CLASS_BYTES: usize = 8 << 10;
const CACHE_ENTRIES_MAX: usize = 64;
/// The limit for an automaton's states times the bytes that it reads without being interruptible.
const MATCH_STEPS_MAX: usize = 1 << 26;

/// Defines the functions. Extensions that are loaded later can replace them.
pub(crate) fn install(
    connection: &Connection,
    is_interrupted: impl Fn() -> bool + Send + 'static,
) -> Result<(), Failure> {
    connection.create_scalar_function("regexp", 2, PURE, move |call| {
        let texts = text(call.get_raw(0)).zip(text(call.get_raw(1)));
        Ok(texts
            .map(|(pattern, text)| is_match(&pattern, &text, &is_interrupted))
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

fn is_match(
    pattern: &[u8],
    text: &[u8],
    is_interrupted: impl Fn() -> bool,
) -> Result<bool, Failure> {
    let automaton = compile_cached(pattern)?;
    let states = automaton.get_nfa();
    let bytes_max = MATCH_STEPS_MAX / states.states().len();
    let is_long = text.len() > bytes_max;
    let found = is_long.then(|| search_in_steps(states, text, &is_interrupted));
    match found {
        // SQLite makes hundreds of calls between two of the progress handler.
        _ if is_interrupted() => Err(Failure::new(ffi::SQLITE_INTERRUPT, "interrupted")),
        None => Ok(automaton.is_match(&mut automaton.create_cache(), text)),
        Some(found) => found.ok_or_else(|| {
            invalid(format!(
                "REGEXP would take too long: write \\b as (?-u:\\b), or use a text of at most \
                 {bytes_max} bytes"
            ))
        }),
    }
}

/// Returns `None` if it is interrupted, or needs to find a word boundary outside of ASCII.
fn search_in_steps(states: &NFA, text: &[u8], is_interrupted: impl Fn() -> bool) -> Option<bool> {
    let config = DFA::config()
        .unicode_word_boundary(true)
        .skip_cache_capacity_check(true);
    let automaton = DFA::builder()
        .configure(config)
        .build_from_nfa(states.clone())
        .ok()?;
    let cache = &mut automaton.create_cache();
    let mut state = automaton.start_state_forward(cache, &text.into()).ok()?;
    for (position, byte) in text.iter().enumerate() {
        state = automaton.next_state(cache, state, *byte).ok()?;
        if state.is_quit() || (position % 64 == 0 && is_interrupted()) {
            return None;
        }
        if state.is_match() || state.is_dead() {
            return Some(state.is_match());
        }
    }
    Some(automaton.next_eoi_state(cache, state).ok()?.is_match())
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
    let pattern_text = String::from_utf8_lossy(pattern);
    let build = |bytes_max: usize| {
        let bytes = 2 * bytes_max + pattern_text.matches('\\').count() * CLASS_BYTES;
        let charge = HeapCharge::new(bytes as u64);
        let _charge = charge.ok_or_else(|| Failure::new(ffi::SQLITE_NOMEM, "out of memory"))?;
        let config = thompson::Config::new()
            .which_captures(WhichCaptures::Implicit)
            .nfa_size_limit(Some(bytes_max));
        Ok::<_, Failure>(PikeVM::builder().thompson(config).build(&pattern_text))
    };
    let built = match build(AUTOMATON_BYTES_MAX / 16)? {
        Err(error) if error.size_limit().is_some() => build(AUTOMATON_BYTES_MAX)?,
        built => built,
    };
    let automaton = Arc::new(built.map_err(|error| {
        if error.size_limit().is_some() {
            let advice = "use smaller counts, or [[:word:]], because \\w matches all of Unicode";
            return invalid(format!("the REGEXP pattern is too large: {advice}"));
        }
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
