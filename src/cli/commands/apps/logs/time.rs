//! Reads the times of `--since` and `--until` as people write them.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{Offset, TimeZone};
use jiff::{Timestamp, Zoned};
use std::time::Duration;

const EXPECTED: &str = "expected a duration (90s, 5m, 2h, 1d), today, yesterday, or a time \
    (14:30, \"2026-11-21 14:30\", 2026-11-21T13:00:00Z)";

/// Returns milliseconds since 1970.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let time = read_time(text, &Timestamp::now().to_zoned(local_zone())).ok_or(EXPECTED)?;
    Ok(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

/// Reads `90s`, `1h30m`, `1.5h` and `2 days`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let (mut rest, mut total) = (text.trim(), None::<f64>);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let seconds = match unit.trim() {
            "ms" => 0.001,
            "s" | "sec" | "secs" | "second" | "seconds" => 1.0,
            "m" | "min" | "mins" | "minute" | "minutes" => 60.0,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3600.0,
            "d" | "day" | "days" => 86_400.0,
            "w" | "week" | "weeks" => 604_800.0,
            _ => return None,
        };
        (rest, total) = (after, Some(total.unwrap_or(0.0) + number.parse::<f64>().ok()? * seconds));
    }
    Duration::try_from_secs_f64(total?).ok()
}

fn read_time(text: &str, now: &Zoned) -> Option<Timestamp> {
    let (text, lower) = (text.trim(), text.trim().to_lowercase());
    if lower == "now" {
        return Some(now.timestamp());
    }
    if let Some(ago) = parse_duration(lower.trim_start_matches('-').trim_end_matches("ago")) {
        return Some(now.timestamp().checked_sub(ago).unwrap_or(Timestamp::UNIX_EPOCH));
    }
    if let Some(time) = text.parse::<Timestamp>().ok().or_else(|| read_unix_time(text)) {
        return Some(time);
    }

    // A bare date has always meant midnight UTC.
    if let Some(date) = read_date(text) {
        return Some(date.to_zoned(TimeZone::UTC).ok()?.timestamp());
    }
    match text.rsplit_once(' ').and_then(|(time, zone)| Some((time, read_zone(zone)?))) {
        Some((time, zone)) => read_civil(&time.trim().to_lowercase(), &now.with_time_zone(zone)),
        None => read_civil(&lower, now),
    }
}

/// Seconds or milliseconds. A short number is more likely a duration without its unit.
fn read_unix_time(text: &str) -> Option<Timestamp> {
    let text = text.strip_prefix('@').unwrap_or(text);
    let number = text.parse::<f64>().ok()?;
    match number {
        1e9..1e10 => Timestamp::from_millisecond((number * 1000.0).round() as i64).ok(),
        1e12..1e13 => Timestamp::from_millisecond(number as i64).ok(),
        _ => None,
    }
}

/// A day, a time of day or both, in the zone of `now`. A time alone is its last occurrence.
fn read_civil(text: &str, now: &Zoned) -> Option<Timestamp> {
    let at = |time: DateTime| Some(time.to_zoned(now.time_zone().clone()).ok()?.timestamp());
    if let Some(time) = read_clock(text) {
        let today = at(now.date().to_datetime(time))?;
        // A time that is only a little ahead is today's: `--until 15:00` at five to three.
        let is_today = today.as_second() <= now.timestamp().as_second() + 3600;
        return if is_today { Some(today) } else { at(now.date().yesterday().ok()?.to_datetime(time)) };
    }

    let separator = if text.starts_with(|c: char| c.is_ascii_digit()) { &[' ', 't'][..] } else { &[' '][..] };
    let (day, clock) = text.split_once(separator).unwrap_or((text, "0:00"));
    let date = match day {
        "today" => now.date(),
        "yesterday" => now.date().yesterday().ok()?,
        _ => read_date(day)?,
    };
    at(date.to_datetime(read_clock(clock.trim())?))
}

fn read_date(text: &str) -> Option<Date> {
    Date::strptime("%Y-%m-%d", text.replace('/', "-")).ok()
}

fn read_clock(text: &str) -> Option<Time> {
    let text = text.replace(' ', "");
    let formats = ["%H:%M", "%H:%M:%S%.f", "%I%p", "%I:%M%p"];
    formats.into_iter().find_map(|format| Time::strptime(format, &text).ok())
}

/// `UTC`, `+02:00` or `Europe/Berlin`.
fn read_zone(text: &str) -> Option<TimeZone> {
    match text.starts_with(['+', '-']) {
        true => {
            let midnight: Timestamp = format!("1970-01-01T00:00{text}").parse().ok()?;
            Some(TimeZone::fixed(Offset::from_seconds(-i32::try_from(midnight.as_second()).ok()?).ok()?))
        }
        false => TimeZone::get(text).ok(),
    }
}

/// This machine's zone, or else UTC.
fn local_zone() -> TimeZone {
    let named = std::env::var("TZ").ok().and_then(|name| {
        let name = name.trim_start_matches(':');
        TimeZone::get(name).or_else(|_| TimeZone::posix(name)).ok()
    });
    let system = || TimeZone::tzif("local", &std::fs::read("/etc/localtime").ok()?).ok();
    named.or_else(system).unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<String> {
        let now: Timestamp = "2026-11-21T13:00:00Z".parse().unwrap();
        read_time(text, &now.to_zoned(TimeZone::get("Europe/Berlin").unwrap())).map(|time| time.to_string())
    }

    #[test]
    fn times_are_read_in_their_usual_forms() {
        for (expected, texts) in [
            (
                "2026-11-21T13:00:00Z",
                &["now", "0s", "14:00", "2pm", "13:00 UTC", "1795266000", "@1795266000.0"][..],
            ),
            (
                "2026-11-21T13:00:00Z",
                &["1795266000000", "2026-11-21T14:00", "2026/11/21 14:00:00", "Today 2:00 PM"],
            ),
            (
                "2026-11-21T13:00:00Z",
                &["2026-11-21 13:00:00Z", "2026-11-21T15:00+02:00", "2026-11-21 08:00 -0500"],
            ),
            ("2026-11-21T11:30:00Z", &["90m", "1h30m", "1.5h", "-90m", "90 minutes ago", "1 Hour 30 min"]),
            ("2026-11-21T13:30:00Z", &["14:30", "22:30 Asia/Tokyo"]),
            ("2026-11-20T22:15:00Z", &["23:15", "yesterday 23:15"]),
            ("2026-11-19T23:00:00Z", &["yesterday"]),
            ("2026-11-20T23:00:00Z", &["today"]),
            ("2026-11-14T13:00:00Z", &["1w", "7d"]),
            ("2026-11-20T00:00:00Z", &["2026-11-20"]),
        ] {
            for text in texts {
                assert_eq!(read(text).as_deref(), Some(expected), "{text}");
            }
        }
    }

    #[test]
    fn ambiguous_and_impossible_times_are_refused() {
        for text in
            ["", "10", "h", "5 months", "1e9s", "25:00", "2026-02-30", "14:00 Mars", "soon", "nan", "é"]
        {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
