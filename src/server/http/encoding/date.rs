//! Converts values of DATE, DATETIME and TIMESTAMP columns to RFC 3339, as rqlite does.
//!
//! | Stored | Becomes |
//! |---|---|
//! | integer, magnitude up to 1e12 | that many seconds after 1970, UTC |
//! | larger integer | that many milliseconds after 1970, UTC |
//! | text `YYYY-MM-DD`, optionally followed by `T` or spaces and a time of day | that time |
//! | time of day | `H:MM` or `HH:MM`, `:SS`, fraction after `.` or `,`, zone `+HH:MM` |
//! | one trailing `Z` | dropped before parsing; no zone means UTC |
//! | any other text | `0001-01-01T00:00:00Z` |
//!
//! A zone offset is preserved, not converted. Fractions are truncated to nine digits and lose
//! trailing zeros. `chrono` does the calendar arithmetic. The text is parsed here because chrono
//! accepts a different grammar than Go.

use std::fmt::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Datelike, NaiveDate, Timelike};

/// Go's zero time, which stands for any value that is not a valid date.
const ZERO: &str = "0001-01-01T00:00:00Z";

/// Formats an integer of a date column as RFC 3339.
#[must_use]
pub fn from_integer(value: i64) -> String {
    const MILLISECONDS_ABOVE: u64 = 1_000_000_000_000;
    let (seconds, nanoseconds) = if value.unsigned_abs() > MILLISECONDS_ABOVE {
        // Go's 64-bit multiplication wraps. Wrap too, so that extreme values also match rqlite.
        let nanoseconds = value.wrapping_mul(1_000_000);
        (
            nanoseconds.div_euclid(1_000_000_000),
            nanoseconds.rem_euclid(1_000_000_000),
        )
    } else {
        (value, 0)
    };
    from_unix(seconds, u32::try_from(nanoseconds).unwrap_or(0))
}

/// Formats a point in time as RFC 3339 in UTC.
pub(crate) fn timestamp(time: SystemTime) -> String {
    let since: Duration = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    from_unix(
        i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
        since.subsec_nanos(),
    )
}

/// Formats a Unix time as RFC 3339 in UTC. Returns Go's zero time beyond chrono's range of about
/// 262,000 years, which no column value reaches.
#[must_use]
pub fn from_unix(seconds: i64, nanoseconds: u32) -> String {
    let Some(time) = DateTime::from_timestamp(seconds, 0) else {
        return ZERO.to_owned();
    };
    // Unlike chrono, Go writes no `+` before a year with more than four digits.
    let sign = if time.year() < 0 { "-" } else { "" };
    let year = time.year().unsigned_abs();
    let month = time.month();
    let day = time.day();
    let hour = time.hour();
    let minute = time.minute();
    let second = time.second();
    let mut out = format!("{sign}{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}");
    fraction(&mut out, nanoseconds);
    out.push('Z');
    out
}

fn fraction(out: &mut String, nanoseconds: u32) {
    if nanoseconds > 0 {
        let digits = format!("{nanoseconds:09}");
        out.push('.');
        out.push_str(digits.trim_end_matches('0'));
    }
}

/// Converts text of a date column to RFC 3339.
#[must_use]
pub fn from_text(text: &[u8]) -> String {
    let text = text.strip_suffix(b"Z").unwrap_or(text);
    parse(&mut Cursor(text)).unwrap_or_else(|| ZERO.to_owned())
}

fn parse(cursor: &mut Cursor<'_>) -> Option<String> {
    let year = i32::from(cursor.two()?) * 100 + i32::from(cursor.two()?);
    cursor.literal(b'-')?;
    let month = cursor.two()?;
    cursor.literal(b'-')?;
    let day = cursor.two()?;
    let mut out = NaiveDate::from_ymd_opt(year, month.into(), day.into())?.to_string();
    if cursor.0.is_empty() {
        out.push_str("T00:00:00Z");
        return Some(out);
    }
    if cursor.literal(b'T').is_none() {
        cursor.literal(b' ')?;
        while cursor.literal(b' ').is_some() {}
    }
    let hour = cursor.one_or_two().filter(|&hour| hour < 24)?;
    cursor.literal(b':')?;
    let minute = cursor.two().filter(|&minute| minute < 60)?;
    if cursor.0.is_empty() {
        write!(out, "T{hour:02}:{minute:02}:00Z").ok()?;
        return Some(out);
    }
    cursor.literal(b':')?;
    let second = cursor.two().filter(|&second| second < 60)?;
    write!(out, "T{hour:02}:{minute:02}:{second:02}").ok()?;
    fraction(&mut out, cursor.nanoseconds());
    out.push_str(&cursor.zone()?);
    Some(out)
}

/// The unparsed remainder of a date.
struct Cursor<'a>(&'a [u8]);

impl Cursor<'_> {
    fn literal(&mut self, expected: u8) -> Option<()> {
        self.0 = self.0.strip_prefix(&[expected])?;
        Some(())
    }

    fn digit(&mut self) -> Option<u8> {
        let (&first, rest) = self.0.split_first()?;
        let digit = first.is_ascii_digit().then(|| first - b'0')?;
        self.0 = rest;
        Some(digit)
    }

    fn two(&mut self) -> Option<u8> {
        Some(self.digit()? * 10 + self.digit()?)
    }

    fn one_or_two(&mut self) -> Option<u8> {
        let first = self.digit()?;
        Some(self.digit().map_or(first, |second| first * 10 + second))
    }

    /// Parses an optional fraction of a second. A separator without a following digit is not
    /// consumed, which makes the date invalid.
    fn nanoseconds(&mut self) -> u32 {
        let [b'.' | b',', b'0'..=b'9', ..] = self.0 else {
            return 0;
        };
        self.0 = &self.0[1..];
        let mut nanoseconds = 0;
        let mut scale = 100_000_000;
        while let Some(digit) = self.digit() {
            nanoseconds += u32::from(digit) * scale;
            scale /= 10;
        }
        nanoseconds
    }

    /// Parses the optional zone offset, which must end the text. Go accepts 24 hours and 60
    /// minutes.
    fn zone(&mut self) -> Option<String> {
        let Some((&sign, rest)) = self.0.split_first() else {
            return Some("Z".to_owned());
        };
        if !matches!(sign, b'+' | b'-') {
            return None;
        }
        self.0 = rest;
        let hours = self.two().filter(|&hours| hours <= 24)?;
        self.literal(b':')?;
        let minutes = self.two().filter(|&minutes| minutes <= 60)?;
        let offset = u32::from(hours) * 60 + u32::from(minutes);
        match offset {
            _ if !self.0.is_empty() => None,
            0 => Some("Z".to_owned()),
            _ => Some(format!(
                "{}{:02}:{:02}",
                char::from(sign),
                offset / 60,
                offset % 60
            )),
        }
    }
}
