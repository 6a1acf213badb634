//! Parsing and formatting of timestamps.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, NaiveDate, NaiveDateTime, SecondsFormat};
use wallaby_wal::CommitTime;

/// The current wall-clock time.
#[must_use]
pub fn now() -> CommitTime {
    of(SystemTime::now())
}

/// Converts a wall-clock time.
#[must_use]
pub fn of(time: SystemTime) -> CommitTime {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    CommitTime(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX))
}

/// Converts a commit timestamp.
#[must_use]
pub fn system_time(time: CommitTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(time.0)
}

/// Formats a timestamp as RFC 3339 in UTC.
#[must_use]
pub fn text(time: CommitTime) -> String {
    let microseconds = i64::try_from(time.0).ok();
    let time = microseconds.and_then(DateTime::from_timestamp_micros);
    time.map_or_else(
        || "an unknown time".to_owned(),
        |time| time.to_rfc3339_opts(SecondsFormat::AutoSi, true),
    )
}

/// Parses an ISO 8601 date with optional time, seconds and offset. The default time zone is UTC.
#[must_use]
pub fn parse(text: &str) -> Option<CommitTime> {
    let text = text
        .trim()
        .to_uppercase()
        .replace("UTC", "Z")
        .replace('T', " ");
    let with_time = ["%F %H:%M:%S%.f", "%F %H:%M"].into_iter().find_map(|form| {
        let zoned = DateTime::parse_from_str(&text, &format!("{form} %#z"));
        let zoned = zoned.map(|time| time.naive_utc());
        zoned
            .or_else(|_| NaiveDateTime::parse_from_str(&text, form))
            .ok()
    });
    let midnight = || {
        NaiveDate::parse_from_str(&text, "%F")
            .ok()?
            .and_hms_opt(0, 0, 0)
    };
    let time = with_time.or_else(midnight)?.and_utc();
    u64::try_from(time.timestamp_micros()).ok().map(CommitTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_timestamp_forms_are_parsed() {
        let expected = CommitTime(1_797_793_903_250_000);
        assert_eq!(text(expected), "2026-12-20T19:11:43.250Z");
        for same in [
            "2026-12-20T19:11:43.25Z",
            "2026-12-20T20:11:43.25+01:00",
            "2026-12-20 19:11:43.25",
            "2026-12-20T19:11:43.25",
        ] {
            assert_eq!(parse(same), Some(expected), "{same}");
        }
        assert_eq!(
            parse("2026-12-20").map(text).as_deref(),
            Some("2026-12-20T00:00:00Z")
        );
        for time in [
            " 19:11",
            "T19:11",
            "T19:11Z",
            " 19:11 UTC",
            "T20:11+01:00",
            " 20:11:00+01",
        ] {
            let parsed = parse(&format!("2026-12-20{time}")).map(text);
            assert_eq!(parsed.as_deref(), Some("2026-12-20T19:11:00Z"), "{time}");
        }
        for none in ["", "yesterday", "20.12.2026", "1969-01-01"] {
            assert_eq!(parse(none), None, "{none:?}");
        }
    }
}
