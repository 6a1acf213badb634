//! The operator REGEXP, which takes linear time and can be cancelled during a match.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use regex_automata::Input;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures, pikevm::PikeVM};
use rusqlite::{Connection, ffi};
use wallaby_pages::HeapCharge;

use crate::failure::Failure;
use crate::functions::{interrupted, over_limit};
use crate::raw::{Compiled, TextMatch};

const PATTERN_BYTES_MAX: usize = 4096;
const AUTOMATON_BYTES_MAX: usize = 6 << 20;
/// The automata that the process keeps, beyond the newest.
const CACHE_BYTES_MAX: usize = 2 * AUTOMATON_BYTES_MAX;
/// The memory of a class such as `\w` while it is compiled.
const CLASS_BYTES: usize = 8 << 10;
/// The states of a DFA that one search keeps, unless a few of them need more.
const STATE_BYTES_MAX: usize = 256 << 10;
const CACHE_ENTRIES_MAX: usize = 64;
/// The limit for an automaton's states times the bytes that it reads without being interruptible.
const MATCH_STEPS_MAX: usize = 1 << 26;

/// Defines the function. rusqlite's wrapper would replace the codes of its errors.
pub(super) fn install(
    connection: &Connection,
    is_interrupted: impl Fn() -> bool + Send + 'static,
) -> Result<(), Failure> {
    let matcher = move |texts: &[Option<&[u8]>], compiled: &mut Compiled| {
        let Some((pattern, text)) = texts[0].zip(texts[1]) else {
            return Ok(None);
        };
        let search = match compiled {
            Some(search) => search,
            None => compiled.insert(Box::new(Search::new(pattern)?)),
        };
        let search: &mut Search = search.downcast_mut().expect("it was compiled here");
        search.is_match(text, &is_interrupted).map(Some)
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

/// The search for one pattern, with the states of a DFA that it has built so far.
struct Search {
    /// Slower, but finds word boundaries outside of ASCII.
    simulation: Arc<PikeVM>,
    dfa: DFA,
    states: Cache,
    charges: Vec<HeapCharge>,
    charged_bytes: usize,
}

impl Search {
    fn new(pattern: &[u8]) -> Result<Self, Failure> {
        let simulation = compile_cached(pattern)?;
        let nfa = simulation.get_nfa();
        let config = DFA::config()
            .unicode_word_boundary(true)
            .cache_capacity(STATE_BYTES_MAX)
            .skip_cache_capacity_check(true);
        let unsupported = |error| over_limit(format!("the REGEXP pattern is too large: {error}"));
        let dfa = DFA::builder().configure(config).build_from_nfa(nfa.clone());
        let dfa = dfa.map_err(unsupported)?;
        Ok(Self {
            states: dfa.create_cache(),
            dfa,
            simulation,
            charges: Vec::new(),
            charged_bytes: 0,
        })
    }

    fn is_match(
        &mut self,
        text: &[u8],
        is_interrupted: impl Fn() -> bool,
    ) -> Result<bool, Failure> {
        let bytes_max = MATCH_STEPS_MAX / self.simulation.get_nfa().states().len();
        let found = if text.len() > bytes_max {
            self.search_in_steps(text, &is_interrupted)
        } else {
            let input = Input::new(text).earliest(true);
            let found = self.dfa.try_search_fwd(&mut self.states, &input).ok();
            found.map(|found| found.is_some()).or_else(|| {
                let simulation = &self.simulation;
                Some(simulation.is_match(&mut simulation.create_cache(), text))
            })
        };
        let bytes = self.states.memory_usage() + self.simulation.get_nfa().memory_usage();
        if bytes > self.charged_bytes {
            let more = (bytes - self.charged_bytes).max(self.charged_bytes / 8);
            self.charges.push(charge(more)?);
            self.charged_bytes += more;
        }
        // SQLite makes hundreds of calls between two of the progress handler.
        if is_interrupted() {
            return Err(interrupted());
        }
        found.ok_or_else(|| {
            over_limit(format!(
                "REGEXP would take too long: write \\b as (?-u:\\b), or use a text of at most \
                 {bytes_max} bytes"
            ))
        })
    }

    /// Returns `None` if it is interrupted, or needs to find a word boundary outside of ASCII.
    fn search_in_steps(&mut self, text: &[u8], is_interrupted: impl Fn() -> bool) -> Option<bool> {
        let (dfa, states) = (&self.dfa, &mut self.states);
        let mut state = dfa.start_state_forward(states, &text.into()).ok()?;
        for (position, byte) in text.iter().enumerate() {
            state = dfa.next_state(states, state, *byte).ok()?;
            if state.is_quit() || (position % 64 == 0 && is_interrupted()) {
                return None;
            }
            if state.is_match() || state.is_dead() {
                return Some(state.is_match());
            }
        }
        Some(dfa.next_eoi_state(states, state).ok()?.is_match())
    }
}

fn charge(bytes: usize) -> Result<HeapCharge, Failure> {
    HeapCharge::new(bytes as u64).ok_or_else(|| Failure::new(ffi::SQLITE_NOMEM, "out of memory"))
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
        let _charge = charge(bytes)?;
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
