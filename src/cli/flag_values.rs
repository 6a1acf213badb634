//! Values of flags as Go's programs take them, and what is wrong with others.

use std::time::Duration;

use wallaby_http::encoding::duration;

/// Why the flags make no configuration. The process ends with exit code 2.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum ConfigError {
    /// The data directory is a file.
    #[error("{0}")]
    DataDir(String),
    /// An address that others are told is one nobody can reach.
    #[error("advertised {what} address is not routable ({host}), specify it via -{flag}")]
    NotRoutable {
        /// `HTTP` or `Raft`.
        what: &'static str,
        /// The address without its port.
        host: String,
        /// The flags that set it.
        flag: &'static str,
    },
    /// A flag's value is not acceptable by itself.
    #[error("-{flag}: {problem}")]
    Flag {
        /// The flag.
        flag: &'static str,
        /// What is wrong with its value.
        problem: String,
    },
    /// Flags that contradict each other, in a sentence of its own.
    #[error("{0}")]
    Together(&'static str),
}

/// A duration as Go writes it.
pub(crate) fn span(text: &str) -> Result<Duration, String> {
    let malformed = || format!("`{text}` is not a duration such as 300ms, 1.5s or 2m30s");
    duration::parse(text).ok_or_else(malformed)
}

/// Like [`span`], but also accepts leading weeks and days: `2w`, `30d`, `1d12h`.
pub(crate) fn long_span(text: &str) -> Result<Duration, String> {
    let malformed = || format!("`{text}` is not a duration such as 30d, 1d12h or 90m");
    let (mut total, mut rest) = (Duration::ZERO, text);
    for (unit, hours) in [('w', 168), ('d', 24)] {
        if let Some((count, after)) = rest.split_once(unit) {
            count.parse::<f64>().map_err(|_| malformed())?;
            total += duration::parse(&format!("{count}h")).ok_or_else(malformed)? * hours;
            rest = if after.is_empty() { "0" } else { after };
        }
    }
    let rest = duration::parse(rest).filter(|_| !text.contains('-'));
    Ok(total + rest.ok_or_else(malformed)?)
}
