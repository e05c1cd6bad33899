//! Times and durations as people type and read them. A time is in milliseconds since the Unix epoch.

use std::time::Duration;

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat, Utc};

pub(crate) const DAY_MS: u64 = 86_400_000;
const UNITS: [(&str, u64); 4] = [("d", DAY_MS), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];

pub fn now_ms() -> u64 {
    Utc::now().timestamp_millis().max(0) as u64
}

pub(crate) fn date_time(time_ms: u64) -> DateTime<Utc> {
    let time = i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<Utc>::MAX_UTC)
}

/// RFC 3339 in UTC, which [`parse_time`] reads back exactly.
pub fn format_time(time_ms: u64) -> String {
    date_time(time_ms).to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// The two largest units, such as `3h 20m`.
pub fn format_duration(mut ms: u64) -> String {
    let mut parts = Vec::new();
    for (name, unit_ms) in UNITS {
        if ms >= unit_ms || !parts.is_empty() {
            parts.push(format!("{}{name}", ms / unit_ms));
            ms %= unit_ms;
        }
    }
    parts.truncate(2);
    if parts.is_empty() { format!("{ms}ms") } else { parts.join(" ") }
}

/// Parses a positive duration, such as `500ms`, `1h30m` or `7 days`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let accepted = "accepted: a duration from 1ms to 100 years, such as 5s, 10m, 6h or 7d";
    let duration = consort_parse::duration(text).map_err(|reason| format!("{accepted} ({reason})"))?;
    let range = Duration::from_millis(1)..Duration::from_millis(36_500 * DAY_MS);
    range.contains(&duration).then_some(duration).ok_or_else(|| accepted.into())
}

/// Parses the argument of `--to`. A time without an offset is UTC.
pub fn parse_time(text: &str) -> Result<u64, String> {
    parse_time_at(text, now_ms())
}

fn parse_time_at(text: &str, now_ms: u64) -> Result<u64, String> {
    let text = text.trim().to_ascii_lowercase();
    let time_ms = if text == "now" {
        Some(now_ms)
    } else if let Some(age) = text.strip_suffix("ago").or(text.strip_prefix('-')) {
        consort_parse::duration(age).ok().and_then(|age| now_ms.checked_sub(age.as_millis() as u64))
    } else if let Ok(number) = text.trim_start_matches('@').parse::<u64>() {
        // Other lengths are more likely a mistyped date than a Unix time.
        [(9, 1000), (12, 1)]
            .into_iter()
            .find_map(|(digits, unit_ms)| (number.checked_ilog10() == Some(digits)).then(|| number * unit_ms))
    } else if let Some(time) = with_offset(&text) {
        u64::try_from(time.timestamp_millis()).ok()
    } else {
        let today = date_time(now_ms).date_naive();
        let time_ms =
            without_offset(&text, today).and_then(|time| time.and_utc().timestamp_millis().try_into().ok());
        if let Some(future) = time_ms.filter(|time_ms| *time_ms > now_ms) {
            return Err(format!(
                "{} is in the future; for a local time, add the date and offset, as in 2026-03-14T09:30:00+01:00",
                format_time(future)
            ));
        }
        time_ms
    };
    time_ms.ok_or_else(|| {
        "accepted: 2026-03-14T09:30:00+01:00, '2026-03-14 08:30' or 08:30:15 (both UTC), '10m ago', or a Unix \
         time in seconds or milliseconds"
            .into()
    })
}

fn with_offset(text: &str) -> Option<DateTime<chrono::FixedOffset>> {
    let text = text.replace("utc", "z").replacen('t', " ", 1);
    let formats = ["%Y-%m-%d %H:%M:%S%.f %#z", "%Y-%m-%d %H:%M %#z"];
    formats.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok())
}

fn without_offset(text: &str, today: NaiveDate) -> Option<NaiveDateTime> {
    let text = text.trim_end_matches("utc").trim_end_matches('z').trim_end();
    let (date, time) = match text.strip_prefix("yesterday") {
        Some(time) => (today.pred_opt()?, time),
        None => NaiveDate::parse_and_remainder(text, "%Y-%m-%d")
            .unwrap_or((today, text.strip_prefix("today").unwrap_or(text))),
    };
    let time = time.trim_start_matches(['t', ' ']);
    if time.is_empty() && !text.is_empty() {
        return Some(date.and_time(NaiveTime::MIN));
    }
    let time =
        ["%H:%M:%S%.f", "%H:%M"].iter().find_map(|format| NaiveTime::parse_from_str(time, format).ok());
    Some(date.and_time(time?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-03-14T12:00:00Z
    const NOW_MS: u64 = 1_773_489_600_000;

    #[test]
    fn parses_the_times_that_people_type() {
        for (text, expected) in [
            ("2026-03-14T09:30:00.250Z", "2026-03-14T09:30:00.250Z"),
            ("2026-03-14T09:30:00+01:00", "2026-03-14T08:30:00.000Z"),
            ("2026-03-14 09:30:00 -0200", "2026-03-14T11:30:00.000Z"),
            ("2026-03-14T09:30+01", "2026-03-14T08:30:00.000Z"),
            ("2026-03-14 09:30:05 UTC", "2026-03-14T09:30:05.000Z"),
            ("2026-03-14 09:30", "2026-03-14T09:30:00.000Z"),
            ("2026-03-13", "2026-03-13T00:00:00.000Z"),
            ("9:30:15", "2026-03-14T09:30:15.000Z"),
            ("yesterday 23:00", "2026-03-13T23:00:00.000Z"),
            ("10 minutes ago", "2026-03-14T11:50:00.000Z"),
            ("-1h30m", "2026-03-14T10:30:00.000Z"),
            ("now", "2026-03-14T12:00:00.000Z"),
            ("@1773489599", "2026-03-14T11:59:59.000Z"),
            ("1773489599123", "2026-03-14T11:59:59.123Z"),
        ] {
            assert_eq!(parse_time_at(text, NOW_MS).map(format_time).as_deref(), Ok(expected), "{text}");
        }
        for text in
            ["", "ago", "10m", "20260314", "14.03.2026", "2026-02-30", "1969-01-01", "99999w ago", "é"]
        {
            assert!(parse_time_at(text, NOW_MS).unwrap_err().starts_with("accepted"), "{text}");
        }
        assert!(parse_time_at("13:00", NOW_MS).unwrap_err().contains("in the future"));
    }

    #[test]
    fn parses_and_formats_durations() {
        assert_eq!(parse_duration("7 days"), Ok(Duration::from_secs(7 * 86_400)));
        assert_eq!(parse_duration("1m 500ms"), Ok(Duration::from_millis(60_500)));
        for text in ["", "5", "0s", "0.5ms", "h", "18446744073709551615w"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!([12, 61_000, DAY_MS + 5].map(format_duration), ["12ms", "1m 1s", "1d 0h"]);
    }
}
