//! Parsers for the values of flags: durations in Go's syntax, and sizes.

use std::time::Duration;

use wallaby_http::encoding::duration;

/// The reason the value of a duration flag is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum DurationError {
    #[error("`{text}` is not a duration such as {examples}")]
    Malformed {
        text: String,
        examples: &'static str,
    },
    #[error("`{0}m` could mean months or minutes; write {days}d or 0h{0}m", days = .0 * 30.0)]
    Ambiguous(f64),
    /// The wording is rqlite's.
    #[error("must be greater than 0 if given")]
    Negative,
}

/// Parses a duration in Go's syntax.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    duration::parse(text).ok_or_else(|| DurationError::Malformed {
        text: text.to_owned(),
        examples: "300ms, 1.5s or 2m30s",
    })
}

/// Like [`parse_duration`], but rejects a negative value with rqlite's message.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, DurationError> {
    if text.starts_with('-') {
        return Err(DurationError::Negative);
    }
    parse_duration(text)
}

/// Like [`parse_duration`], but also accepts leading weeks and days: `2w`, `30d`, `1d12h`.
pub(crate) fn parse_long_duration(text: &str) -> Result<Duration, DurationError> {
    let malformed = || DurationError::Malformed {
        text: text.to_owned(),
        examples: "30d, 1d12h or 90m",
    };
    let mut total = Duration::ZERO;
    let mut rest = text;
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

/// Like [`parse_long_duration`], for a period that may well be months. Taking `6m` for minutes
/// would expire what was meant to be kept.
pub(crate) fn parse_retention(text: &str) -> Result<Duration, DurationError> {
    let duration = parse_long_duration(text)?;
    match text.strip_suffix('m').and_then(|count| count.parse().ok()) {
        Some(count) => Err(DurationError::Ambiguous(count)),
        None => Ok(duration),
    }
}

/// The value of a size flag is invalid.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("`{0}` is not a size such as 4096, 64KiB, 256MiB or 1.5GB")]
pub(crate) struct SizeError(String);

/// Parses a number of bytes with an optional unit. `MB` is a million bytes, and `MiB` is 2^20.
pub(crate) fn parse_size<T: TryFrom<u64>>(text: &str) -> Result<T, SizeError> {
    let size = text.parse::<bytesize::ByteSize>().ok();
    let bytes = size.and_then(|size| T::try_from(size.as_u64()).ok());
    bytes.ok_or_else(|| SizeError(text.to_owned()))
}
