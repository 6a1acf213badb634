//! Converts values of DATE, DATETIME and TIMESTAMP columns to RFC 3339, which rqlite's clients
//! expect, if they certainly denote that time.
//!
//! | Stored | Becomes |
//! |---|---|
//! | integer of 9 or 10 digits | that many seconds after 1970, UTC: 1973 to 2286 |
//! | integer of 13 digits | that many milliseconds after 1970, UTC: 2001 to 2286 |
//! | text `YYYY-MM-DD`, optionally followed by `T` or spaces and a time of day | that time |
//! | time of day | `H:MM` or `HH:MM`, `:SS`, fraction after `.` or `,`, zone `Z` or `+HH:MM` |
//!
//! Nothing else is converted. An integer has no unit, and one of another size could be a year, a
//! Julian day, `20270108`, or microseconds.
//!
//! A zone offset is preserved, and no zone means UTC. Fractions lose their trailing zeros. `chrono`
//! does the calendar arithmetic. The text is parsed here because chrono accepts a different grammar
//! than Go.

use std::fmt::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Datelike, NaiveDate, Timelike};

/// Go's zero time.
const ZERO: &str = "0001-01-01T00:00:00Z";

/// Formats an integer of a date column as RFC 3339, if its size shows its unit.
#[must_use]
pub fn from_integer(value: i64) -> Option<String> {
    match value {
        100_000_000..10_000_000_000 => Some(from_unix(value, 0)),
        1_000_000_000_000..10_000_000_000_000 => {
            let milliseconds = u32::try_from(value % 1000).ok()?;
            Some(from_unix(value / 1000, milliseconds * 1_000_000))
        }
        _ => None,
    }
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

/// Converts text of a date column to RFC 3339, if that loses nothing.
#[must_use]
pub fn from_text(text: &[u8]) -> Option<String> {
    match text.strip_suffix(b"Z") {
        Some(utc) => parse(&mut Cursor(utc)).filter(|time| time.ends_with('Z')),
        None => parse(&mut Cursor(text)),
    }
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
    fraction(&mut out, cursor.nanoseconds()?);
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
    /// consumed, which makes the date invalid. Returns `None` if the fraction is too fine.
    fn nanoseconds(&mut self) -> Option<u32> {
        let [b'.' | b',', b'0'..=b'9', ..] = self.0 else {
            return Some(0);
        };
        self.0 = &self.0[1..];
        let mut nanoseconds = 0;
        let mut scale = 100_000_000;
        while let Some(digit) = self.digit() {
            if scale == 0 && digit > 0 {
                return None;
            }
            nanoseconds += u32::from(digit) * scale;
            scale /= 10;
        }
        Some(nanoseconds)
    }

    /// Parses the optional zone offset, which must end the text.
    fn zone(&mut self) -> Option<String> {
        let Some((&sign, rest)) = self.0.split_first() else {
            return Some("Z".to_owned());
        };
        if !matches!(sign, b'+' | b'-') {
            return None;
        }
        self.0 = rest;
        let hours = self.two().filter(|&hours| hours < 24)?;
        self.literal(b':')?;
        let minutes = self.two().filter(|&minutes| minutes < 60)?;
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
