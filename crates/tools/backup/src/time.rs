//! Times and durations as people type and read them. A time is in milliseconds since the Unix epoch.

use std::fmt;
use std::time::Duration;

use chrono::{
    DateTime, Datelike, FixedOffset, Month, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat, Utc, Weekday,
};

pub(crate) const DAY_MS: u64 = 86_400_000;
const UNITS: [(&str, u64); 4] = [("d", DAY_MS), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
const ACCEPTED_TIMES: &str = "accepted: 2026-03-14T09:30:00+01:00, '2026-03-14 08:30' or 08:30:15 (both UTC), \
                              '10m ago', a Unix time, the output of date in English, or a backup's name";
const CLOCKS: [&str; 4] = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S%.f %p", "%I:%M %p"];
/// Dates in which the day and the month cannot be confused. `@` is one of the `CLOCKS`.
const LAYOUTS: [&str; 6] =
    ["%B %d @ %Y", "%d %B @ %Y", "%d %B %Y @", "%B %d %Y @", "%Y/%m/%d @", "%d/%B/%Y:@"];
/// Offsets in minutes. `CST` and `IST` are absent, because each is common in several parts of the world.
const ZONES: &[(&str, i32)] = &[
    ("HST", -600),
    ("AKST", -540),
    ("PST AKDT", -480),
    ("MST PDT", -420),
    ("MDT", -360),
    ("EST CDT", -300),
    ("AST EDT", -240),
    ("ADT", -180),
    ("UTC GMT WET", 0),
    ("CET BST WEST WAT", 60),
    ("EET CEST CAT SAST", 120),
    ("EEST MSK EAT IDT", 180),
    ("PKT", 300),
    ("WIB", 420),
    ("HKT SGT AWST", 480),
    ("JST KST", 540),
    ("ACST", 570),
    ("AEST", 600),
    ("ACDT", 630),
    ("AEDT", 660),
    ("NZST", 720),
    ("NZDT", 780),
];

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
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let accepted = "accepted: a duration from 1ms to 100 years, such as 5s, 10m, 6h or 7d";
    let duration = consort_parse::duration(text).map_err(|reason| format!("{accepted} ({reason})"))?;
    let range = Duration::from_millis(1)..Duration::from_millis(36_500 * DAY_MS);
    range.contains(&duration).then_some(duration).ok_or_else(|| accepted.into())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidTime {
    Syntax,
    Zone(String),
    Future { time_ms: u64 },
}

impl fmt::Display for InvalidTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax => f.write_str(ACCEPTED_TIMES),
            Self::Zone(zone) => write!(
                f,
                "the time zone {zone} is ambiguous or unknown; write its offset instead, such as -06:00 or +05:30"
            ),
            Self::Future { time_ms } => write!(
                f,
                "{} is in the future; for a local time, add the date and offset, as in 2026-03-14T09:30:00+01:00",
                format_time(*time_ms)
            ),
        }
    }
}

impl std::error::Error for InvalidTime {}

/// A time without an offset is UTC.
pub fn parse_time(text: &str) -> Result<u64, InvalidTime> {
    parse_time_at(text, now_ms())
}

fn parse_time_at(text: &str, now_ms: u64) -> Result<u64, InvalidTime> {
    let text = text.trim().trim_matches(['"', '\'', '[', ']']).to_ascii_lowercase();
    // Cluster time may be ahead of this machine's, so the form in which it is printed may be in the future.
    if let Some(time) = with_offset(&text) {
        return time.timestamp_millis().try_into().map_err(|_| InvalidTime::Syntax);
    }
    let time_ms = if text == "now" {
        Some(now_ms)
    } else if let Some(age) = text.strip_suffix("ago").or(text.strip_prefix('-')) {
        consort_parse::duration(age).ok().and_then(|age| now_ms.checked_sub(age.as_millis() as u64))
    } else if let Some(time_ms) = unix_ms(&text) {
        Some(time_ms)
    } else {
        let (local, offset_s) = split_zone(&text)?;
        let time = backup_name(&text)
            .map(|(_, time)| time)
            .or_else(|| without_offset(&local, date_time(now_ms).date_naive()));
        time.and_then(|time| (time.and_utc().timestamp_millis() - i64::from(offset_s) * 1000).try_into().ok())
    };
    match time_ms.ok_or(InvalidTime::Syntax)? {
        future if future > now_ms => Err(InvalidTime::Future { time_ms: future }),
        time_ms => Ok(time_ms),
    }
}

/// Finds a backup's name, or only the stamp that it begins with, at the end of a path. Returns it in
/// lowercase, with the time of the stamp.
pub(crate) fn backup_name(text: &str) -> Option<(String, NaiveDateTime)> {
    let text = text.trim().trim_matches(['"', '\'', '[', ']', '/']);
    let name = text.rsplit('/').next()?.to_ascii_lowercase();
    let (time, rest) = NaiveDateTime::parse_and_remainder(&name, "%Y%m%dt%H%M%Sz").ok()?;
    let is_id = |id: &str| id.bytes().all(|byte| byte.is_ascii_hexdigit());
    (rest.is_empty() || rest.strip_prefix('-').is_some_and(is_id)).then_some((name, time))
}

/// From seconds to nanoseconds. Other lengths are more likely a mistyped date than a Unix time.
fn unix_ms(text: &str) -> Option<u64> {
    let text = text.trim_start_matches(['@', '+']);
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let digits = format!("{whole}{fraction}000");
    let is_valid =
        matches!(whole.len(), 10 | 13 | 16 | 19) && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| digits[..13].parse().ok())?
}

fn with_offset(text: &str) -> Option<DateTime<FixedOffset>> {
    let text = text.replace("utc", "z").replacen('t', " ", 1).replace(',', ".");
    let formats = ["%Y-%m-%d %H:%M:%S%.f %#z", "%Y-%m-%d %H:%M %#z"];
    formats.iter().find_map(|format| DateTime::parse_from_str(&text, format).ok())
}

/// Returns the text without its time zone and weekday, and the zone's offset in seconds.
fn split_zone(text: &str) -> Result<(String, i32), InvalidTime> {
    // JavaScript and mail headers explain the offset in parentheses.
    let (text, comment) = text.split_once(" (").unwrap_or((text, ""));
    let (mut kept, mut offset_s, mut zone) = (Vec::new(), None, None);
    for word in text.split_whitespace().map(|word| word.trim_end_matches(',')) {
        let offset = word.trim_start_matches("gmt").trim_start_matches("utc");
        if offset.starts_with(['+', '-']) && offset_s.is_none() {
            let time = with_offset(&format!("2000-01-01 00:00 {offset}")).ok_or(InvalidTime::Syntax)?;
            offset_s = Some(time.offset().local_minus_utc());
        } else if (3..=5).contains(&word.len())
            && word.bytes().all(|byte| byte.is_ascii_alphabetic())
            && word.parse::<Month>().is_err()
            && zone.is_none()
            && kept.iter().any(|earlier: &&str| earlier.contains(':'))
        {
            zone = Some(word.to_ascii_uppercase());
        } else {
            kept.push(word);
        }
    }
    // Without a date, a weekday must not pass for today.
    if kept.len() > 2 && kept[0].parse::<Weekday>().is_ok() && !kept[1].contains(':') {
        kept.remove(0);
    }
    let offset_s = match (offset_s, zone) {
        (Some(offset_s), _) => offset_s,
        (None, _) if !comment.is_empty() => return Err(InvalidTime::Syntax),
        (None, None) => 0,
        (None, Some(zone)) => match ZONES.iter().find(|(names, _)| names.split(' ').any(|name| name == zone))
        {
            Some((_, minutes)) => minutes * 60,
            None => {
                return Err(InvalidTime::Zone(zone));
            }
        },
    };
    Ok((kept.join(" ").replace(',', "."), offset_s))
}

fn without_offset(text: &str, today: NaiveDate) -> Option<NaiveDateTime> {
    let text = text.trim_end_matches("utc").trim_end_matches('z').trim_end();
    let written = |text: &str, layout: &str| {
        let parse = |clock: &&str| NaiveDateTime::parse_from_str(text, &layout.replace('@', clock)).ok();
        // Spaces are optional to the parser, which could otherwise take a year from part of another number.
        CLOCKS.iter().filter_map(parse).find(|time| time.year() >= 1970)
    };
    // The system log omits the year.
    let this_year = || written(&format!("{} {text}", today.year()), "%Y %B %d @");
    if let Some(time) = LAYOUTS.iter().find_map(|layout| written(text, layout)).or_else(this_year) {
        return Some(time);
    }
    let (date, time) = match text.strip_prefix("yesterday") {
        Some(time) => (today.pred_opt()?, time),
        None => NaiveDate::parse_and_remainder(text, "%Y-%m-%d")
            .unwrap_or((today, text.strip_prefix("today").unwrap_or(text))),
    };
    let time = time.trim_start_matches(['t', ' ']);
    if time.is_empty() && !text.is_empty() {
        return Some(date.and_time(NaiveTime::MIN));
    }
    Some(date.and_time(CLOCKS.iter().find_map(|format| NaiveTime::parse_from_str(time, format).ok())?))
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
            assert!(parse_time_at(text, NOW_MS).unwrap_err().to_string().starts_with("accepted"), "{text}");
        }
        for text in
            ["13:00", "1773489601", "1773489600.001", "20260315T000000Z", "Sat Mar 14 09:00:00 EDT 2026"]
        {
            assert!(parse_time_at(text, NOW_MS).unwrap_err().to_string().contains("in the future"), "{text}");
        }
        assert_eq!(parse_time_at(&format_time(NOW_MS + 1), NOW_MS), Ok(NOW_MS + 1));
    }

    #[test]
    fn parses_the_times_that_people_paste() {
        let parse = |text| parse_time_at(text, NOW_MS).map(format_time);
        for text in [
            "20260304T203005Z",
            "20260304T203005Z-5c1e0b7a92d4",
            "/srv/backups/20260304T203005Z-5c1e0b7a92d4/",
            "Wed Mar  4 20:30:05 UTC 2026\n",
            "Wed Mar  4 09:30:05 PM CET 2026",
            "Wed 04 Mar 2026 12:30:05 PM PST",
            "Wed  4 Mar 20:30:05 GMT 2026",
            "Wed Mar  4 17:30:05 -03 2026",
            "Thu, 05 Mar 2026 02:00:05 +0530",
            "Wed Mar 4 21:30:05 2026 +0100",
            "Wed 2026-03-04 21:30:05 CET",
            "2026-03-04 14:30:05 -0600 CST",
            "Wed Mar 04 2026 21:30:05 GMT+0100 (Central European Standard Time)",
            "Wednesday, March 4, 2026 8:30:05\u{202f}PM",
            "Mar 04 20:30:05",
            "2026/03/04 20:30:05",
            "[04/Mar/2026:20:30:05 +0000]",
            "\"2026-03-04T20:30:05Z\"",
        ] {
            assert_eq!(parse(text).as_deref(), Ok("2026-03-04T20:30:05.000Z"), "{text}");
        }
        for text in [
            "1772656205.040000",
            "@1772656205.04",
            "1772656205040999",
            "1772656205040999999",
            "04 Mar 2026 20:30:05.040",
            "2026-03-04 20:30:05,040",
            "2026-03-04T20:30:05,040000000+00:00",
        ] {
            assert_eq!(parse(text).as_deref(), Ok("2026-03-04T20:30:05.040Z"), "{text}");
        }
        for text in
            ["03/04/2026 20:30", "03/04/26 20:30", "Wed 08:30", "Wed 08:30 am", "08:30 (CET)", "1772656205.x"]
        {
            assert!(parse(text).unwrap_err().to_string().starts_with("accepted"), "{text}");
        }
        assert!(parse("Wed Mar  4 20:30:05 IST 2026").unwrap_err().to_string().contains("IST is ambiguous"));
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
