//! The operator REGEXP, which takes linear time and can be cancelled during a match.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use regex_automata::hybrid::dfa::DFA;
use regex_automata::nfa::thompson::{self, NFA, WhichCaptures, pikevm::PikeVM};
use rusqlite::{Connection, ffi};
use wallaby_pages::HeapCharge;

use crate::failure::Failure;
use crate::functions::{interrupted, over_limit};
use crate::raw::TextMatch;

const PATTERN_BYTES_MAX: usize = 4096;
const AUTOMATON_BYTES_MAX: usize = 6 << 20;
/// The automata that the process keeps, beyond the newest.
const CACHE_BYTES_MAX: usize = 2 * AUTOMATON_BYTES_MAX;
/// The memory of a class such as `\w` while it is compiled.
const CLASS_BYTES: usize = 8 << 10;
const CACHE_ENTRIES_MAX: usize = 64;
/// The limit for an automaton's states times the bytes that it reads without being interruptible.
const MATCH_STEPS_MAX: usize = 1 << 26;

/// Defines the function. rusqlite's wrapper would replace the codes of its errors.
pub(super) fn install(
    connection: &Connection,
    is_interrupted: impl Fn() -> bool + Send + 'static,
) -> Result<(), Failure> {
    let matcher = move |texts: &[Option<&[u8]>]| {
        let pair = texts[0].zip(texts[1]);
        pair.map(|(pattern, text)| is_match(pattern, text, &is_interrupted))
            .transpose()
    };
    let function = TextMatch {
        name: c"regexp",
        arguments: 2,
        is_deterministic: true,
        wildcards: None,
        matcher: Box::new(matcher),
    };
    function.install(connection)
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
        _ if is_interrupted() => Err(interrupted()),
        None => Ok(automaton.is_match(&mut automaton.create_cache(), text)),
        Some(found) => found.ok_or_else(|| {
            over_limit(format!(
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
        return Err(over_limit(format!(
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
            return over_limit(format!("the REGEXP pattern is too large: {advice}"));
        }
        let cause = std::error::Error::source(&error).unwrap_or(&error);
        Failure::new(
            ffi::SQLITE_ERROR,
            format!("invalid REGEXP pattern: {cause}"),
        )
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
