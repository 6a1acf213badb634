//! The values of a flag in a URL.

/// Parses the value of a flag, in any case. A flag without a value is on.
pub(crate) fn parse(text: &str) -> Option<bool> {
    let is_one_of = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_one_of(&["", "true", "1", "on", "yes"]) {
        Some(true)
    } else {
        is_one_of(&["false", "0", "off", "no"]).then_some(false)
    }
}
