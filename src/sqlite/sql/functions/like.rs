//! LIKE and GLOB, with the results of SQLite's, but cancellable during a match.
//!
//! A match takes time up to the product of the lengths of the pattern and the text. SQLite's own
//! functions cannot be interrupted meanwhile, so they could run for hours.

use std::ffi::CStr;

use rusqlite::{Connection, ffi};

use crate::failure::Failure;
use crate::functions::{interrupted, over_limit};
use crate::raw::{Compiled, TextMatch, Wildcards};

/// SQLite's limit.
const PATTERN_BYTES_MAX: usize = 50_000;
/// The bytes that are compared between two checks for an interrupt: about a millisecond.
const CHECK_INTERVAL_BYTES: usize = 1 << 18;

/// Stands for the end of a text, which in SQLite is its first NUL.
const END: u32 = 0;
/// Stands for a special character that a syntax lacks. No match compares [`END`] with it.
const NONE: u32 = END;

/// Replaces GLOB.
pub(crate) fn install_glob(
    connection: &Connection,
    is_interrupted: impl Fn() -> bool + Send + 'static,
) -> Result<(), Failure> {
    let wildcards = Wildcards {
        characters: *b"*?[",
        is_case_sensitive: true,
    };
    function(c"glob", 2, wildcards, is_interrupted).install(connection)
}

/// Replaces LIKE. No statement may be active.
pub(crate) fn install_like(
    connection: &Connection,
    is_case_sensitive: bool,
    is_interrupted: impl Fn() -> bool + Clone + Send + 'static,
) -> Result<(), Failure> {
    let wildcards = Wildcards {
        characters: *b"%_\0",
        is_case_sensitive,
    };
    for arguments in [2, 3] {
        let like = TextMatch {
            // As in SQLite, this keeps the temporary behavior out of new indexes.
            is_deterministic: !is_case_sensitive,
            ..function(c"like", arguments, wildcards, is_interrupted.clone())
        };
        like.install(connection)?;
    }
    Ok(())
}

fn function(
    name: &'static CStr,
    arguments: u8,
    wildcards: Wildcards,
    is_interrupted: impl Fn() -> bool + Send + 'static,
) -> TextMatch {
    // The work adds up over calls, because SQLite makes hundreds between two of its own checks.
    let mut bytes_unchecked = 0;
    let mut account = move |bytes: usize| {
        bytes_unchecked += bytes;
        if bytes_unchecked < CHECK_INTERVAL_BYTES {
            return Ok(());
        }
        bytes_unchecked = 0;
        (!is_interrupted()).then_some(()).ok_or_else(interrupted)
    };
    let matcher = move |texts: &[Option<&[u8]>], _: &mut Compiled| {
        if texts[0].is_some_and(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
            return Err(over_limit("LIKE or GLOB pattern too complex".to_owned()));
        }
        let escape = match texts.get(2) {
            None => NONE,
            Some(None) => return Ok(None),
            Some(Some(text)) => escape_character(text)?,
        };
        let syntax = Syntax::new(wildcards, escape);
        let pair = texts[0].zip(texts[1]);
        pair.map(|(pattern, text)| syntax.matches(pattern, text, &mut account))
            .transpose()
    };
    TextMatch {
        name,
        arguments,
        is_deterministic: true,
        wildcards: Some(wildcards),
        matcher: Box::new(matcher),
    }
}

fn escape_character(mut text: &[u8]) -> Result<u32, Failure> {
    let escape = take(&mut text);
    if escape == END || take(&mut text) != END {
        let message = "ESCAPE expression must be a single character";
        return Err(Failure::new(ffi::SQLITE_ERROR, message));
    }
    Ok(escape)
}

/// The special characters of one call.
struct Syntax {
    any_text: u32,
    any_character: u32,
    set: u32,
    escape: u32,
    is_case_sensitive: bool,
}

/// Where a match continues if the pattern after the last `%` or `*` fails.
struct Retry<'a> {
    pattern: &'a [u8],
    text: &'a [u8],
}

impl Syntax {
    fn new(wildcards: Wildcards, escape: u32) -> Self {
        let special = |byte| Some(u32::from(byte)).filter(|it| *it != escape);
        let [any_text, any_character, set] =
            wildcards.characters.map(|it| special(it).unwrap_or(NONE));
        Self {
            any_text,
            any_character,
            set,
            escape,
            is_case_sensitive: wildcards.is_case_sensitive,
        }
    }

    /// Every other element matches exactly one character, so only the last `%` is ever retried.
    /// `account` receives the work that is done, and ends the match by failing.
    fn matches<'a>(
        &self,
        mut pattern: &'a [u8],
        mut text: &'a [u8],
        account: &mut impl FnMut(usize) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let mut retry = None;
        loop {
            let before = pattern.len();
            let element = take(&mut pattern);
            if element != END && element == self.any_text {
                if peek(pattern) == END {
                    return Ok(true);
                }
                retry = Some(Retry { pattern, text });
            } else {
                let character = take(&mut text);
                if character == END {
                    // A later start would leave even less text.
                    return Ok(element == END);
                }
                let is_match = element != END && self.accepts(element, &mut pattern, character);
                account(1 + before - pattern.len())?;
                if is_match {
                    continue;
                }
                let Some(retry) = &mut retry else {
                    return Ok(false);
                };
                take(&mut retry.text);
            }
            if let Some(retry) = &mut retry {
                let skipped = self.bytes_before_candidate(retry);
                account(1 + skipped / 16)?;
                retry.text = &retry.text[skipped..];
                (pattern, text) = (retry.pattern, retry.text);
            }
        }
    }

    /// If the pattern begins with a plain ASCII character, a match can begin only at that one.
    fn bytes_before_candidate(&self, retry: &Retry<'_>) -> usize {
        let specials = [self.any_text, self.any_character, self.set, self.escape];
        let is_plain = |byte: &&u8| byte.is_ascii() && !specials.contains(&u32::from(**byte));
        let Some(&first) = retry.pattern.first().filter(is_plain) else {
            return 0;
        };
        if let Some(&second) = retry.pattern.get(1).filter(|it| is_plain(it) && **it != 0) {
            return bytes_before_pair(retry.text, [first, second]);
        }
        let found = if self.is_case_sensitive {
            memchr::memchr2(first, 0, retry.text)
        } else {
            let (lower, upper) = (first.to_ascii_lowercase(), first.to_ascii_uppercase());
            memchr::memchr3(lower, upper, 0, retry.text)
        };
        found.unwrap_or(retry.text.len())
    }

    /// Whether `character` matches the element that begins with `first`. Takes the element's rest
    /// from `pattern`.
    fn accepts(&self, first: u32, pattern: &mut &[u8], character: u32) -> bool {
        if first == self.set {
            return set_contains(pattern, character);
        }
        let literal = if first == self.escape {
            take(pattern)
        } else if first == self.any_character {
            return true;
        } else {
            first
        };
        let fold = |code: u32| u8::try_from(code).map_or(code, |it| it.to_ascii_lowercase().into());
        literal == character || (!self.is_case_sensitive && fold(literal) == fold(character))
    }
}

/// The offset of the first NUL, or of two bytes that may be `pair` in any case. In most texts, one
/// character is too frequent to skip much.
// As a function of its own, the loop is vectorized in a profile-guided build too.
#[inline(never)]
fn bytes_before_pair(text: &[u8], pair: [u8; 2]) -> usize {
    const CASE_BIT: u8 = b'a' ^ b'A';
    const BLOCK_BYTES: usize = 16;
    let [first, second] = pair.map(|byte| byte | CASE_BIT);
    // Without branches, the compiler tests a whole block at once.
    let is_candidate = |(byte, next): (&u8, &u8)| {
        (*byte == 0) | ((byte | CASE_BIT == first) & (next | CASE_BIT == second))
    };
    let (blocks, _) = text.as_chunks::<BLOCK_BYTES>();
    let (shifted, _) = text.get(1..).unwrap_or_default().as_chunks::<BLOCK_BYTES>();
    let plain = blocks.iter().zip(shifted).take_while(|(block, shifted)| {
        let pairs = block.iter().zip(*shifted);
        !pairs.fold(false, |found, pair| found | is_candidate(pair))
    });
    let skipped = plain.count() * BLOCK_BYTES;
    let rest = &text[skipped..];
    let found = rest.iter().zip(rest.iter().skip(1)).position(is_candidate);
    skipped + found.unwrap_or(rest.len())
}

/// Takes a set such as `^a-z]` from `pattern`. A set without its bracket contains nothing.
fn set_contains(pattern: &mut &[u8], character: u32) -> bool {
    let mut skip = |prefix: &[u8]| {
        pattern
            .strip_prefix(prefix)
            .map(|it| *pattern = it)
            .is_some()
    };
    let is_negated = skip(b"^");
    let mut is_listed = skip(b"]") && character == CLOSE;
    let mut range_start = None;
    loop {
        match (take(pattern), range_start.take()) {
            (END, _) => return false,
            (CLOSE, _) => return is_listed != is_negated,
            (DASH, Some(start)) if !matches!(peek(pattern), END | CLOSE) => {
                is_listed |= (start..=take(pattern)).contains(&character);
            }
            (member, _) => {
                is_listed |= member == character;
                range_start = Some(member);
            }
        }
    }
}

const CLOSE: u32 = b']' as u32;
const DASH: u32 = b'-' as u32;

fn peek(mut text: &[u8]) -> u32 {
    take(&mut text)
}

/// Takes the first character. Like SQLite, this accepts any bytes: a stray continuation byte is a
/// character, and a leading byte has all continuation bytes that follow it.
#[inline]
fn take(text: &mut &[u8]) -> u32 {
    let Some(&first) = text.first().filter(|byte| **byte != 0) else {
        return END;
    };
    *text = &text[1..];
    if first < 0xc0 {
        return first.into();
    }
    let mut code = u32::from(first) & (0x7f >> first.leading_ones());
    while let [next @ 0x80..0xc0, rest @ ..] = *text {
        code = code << 6 | u32::from(next & 0x3f);
        *text = rest;
    }
    match code {
        ..0x80 | 0xd800..0xe000 => char::REPLACEMENT_CHARACTER.into(),
        code => code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_is_found_at_every_offset_as_in_sqlite() {
        let [plain, own] = [(); 2].map(|()| Connection::open_in_memory().unwrap());
        install_like(&own, false, || false).unwrap();
        install_glob(&own, || false).unwrap();
        let sql = "SELECT ?1 LIKE '%ab%', ?1 LIKE '%@b_', ?1 GLOB '*ab*', ?1 GLOB '*aB'";
        let middles = [
            "ab", "AB", "aB", "a", "aab", "\0ab", "a\0b", "`bc", "@B\u{e4}",
        ];
        for (before, after) in (0..36).flat_map(|it| [(it, 0), (it, 1), (it, 20)]) {
            for middle in middles {
                let text = ["x".repeat(before), middle.to_owned(), "y".repeat(after)].concat();
                let [expected, found] = [&plain, &own].map(|connection| {
                    let row = |row: &rusqlite::Row<'_>| <(bool, bool, bool, bool)>::try_from(row);
                    connection.query_row(sql, [&text], row).unwrap()
                });
                assert_eq!(found, expected, "{text:?}");
            }
        }
    }
}
