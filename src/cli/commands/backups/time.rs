//! Reads the time of `backups restore --at` and `db restore --at`.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan, Zoned};
use nodectl_model::app::backup::parse_period;

/// Returns the last millisecond of the day, minute or second that `text` names, so that a time copied from a
/// listing selects that backup. A time without a zone is in UTC, like every time that nodectl prints.
pub(super) fn parse(text: &str, now_ms: u64) -> Result<u64, String> {
    parse_us(text, now_ms, Edge::End).map(|us| if us == u64::MAX { us } else { us / 1000 })
}

/// Like [`parse`], but returns microseconds, and the start of a minute or second: a restore to 14:30 must not
/// include a mistake that was made at 14:30:20.
pub(crate) fn parse_instant_us(text: &str, now_ms: u64) -> Result<u64, String> {
    parse_us(text, now_ms, Edge::Start)
}

/// For `restore --from --at`. A second includes its backups, as in [`parse`], but a minute stands for its first
/// second, since it may be that of a mistake.
pub(crate) fn parse_second(text: &str, now_ms: u64) -> Result<u64, String> {
    let start_ms = parse_instant_us(text, now_ms)? / 1000;
    Ok(parse(text, now_ms)?.min(start_ms + 999))
}

/// The instant that a minute or a second stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edge {
    Start,
    End,
}

fn parse_us(text: &str, now_ms: u64, edge: Edge) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    if matches!(lower.as_str(), "now" | "latest") {
        return Ok(u64::MAX);
    }
    if let Some(ago) = parse_period(lower.trim_start_matches('-').trim_end_matches("ago")) {
        return Ok(now_ms.saturating_sub(ago.as_secs().saturating_mul(1000)) * 1000);
    }

    absolute(&lower, now_ms, edge).ok_or_else(|| {
        format!(
            "invalid time {text:?}: use \"2h ago\", yesterday, \"yesterday 18:00\", 2026-03-01, \
             \"2026-03-01 14:30\" (UTC) or 2026-03-01T14:30:00+01:00"
        )
    })
}

fn absolute(text: &str, now_ms: u64, edge: Edge) -> Option<u64> {
    let text = text.trim_end_matches("utc").trim_end_matches("gmt").trim_end_matches('z').trim_end();
    let now: Zoned = Timestamp::from_millisecond(now_ms.try_into().ok()?).ok()?.to_zoned(TimeZone::UTC);

    let (date, rest) = if let Some(rest) = text.strip_prefix("yesterday") {
        (Some(now.date().yesterday().ok()?), rest)
    } else if let Some(rest) = text.strip_prefix("today") {
        (Some(now.date()), rest)
    } else if let Some(date) = text.get(..10).and_then(|date| date.replace('/', "-").parse::<Date>().ok()) {
        (Some(date), text.get(10..)?.trim_start_matches('t'))
    } else {
        (None, text)
    };

    let rest = rest.trim().trim_start_matches("at ");
    let (clock, offset) = rest.split_at(rest.find(['+', '-']).unwrap_or(rest.len()));
    let time = match clock.trim() {
        "" if date.is_some() => Time::constant(23, 59, 59, 999_000_000),
        clock => time_of_day(clock, edge)?,
    };

    let local = DateTime::from_parts(date.unwrap_or(now.date()), time);
    let offset = if offset.is_empty() { "Z" } else { offset };
    let mut instant: Timestamp = format!("{local}{offset}").parse().ok()?;
    // A bare time of day is the last one that has passed.
    if date.is_none() && instant > now.timestamp() + 1.minute() {
        instant -= 24.hours();
    }
    instant.as_microsecond().try_into().ok()
}

/// Reads `14:30`, `14:30:05` or `2pm`. A time with a fraction is exact.
fn time_of_day(clock: &str, edge: Edge) -> Option<Time> {
    let (clock, half_day) = match (clock.strip_suffix("am"), clock.strip_suffix("pm")) {
        (Some(clock), _) => (clock.trim(), Some(0)),
        (_, Some(clock)) => (clock.trim(), Some(12)),
        _ => (clock, None::<i8>),
    };
    if clock.contains('.') {
        return clock.parse().ok().filter(|_| half_day.is_none() && clock.contains(':'));
    }

    let parts: Vec<i8> = clock.split(':').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let (last_second, nanosecond) = if edge == Edge::End { (59, 999_000_000) } else { (0, 0) };
    let (hour, minute, second) = match parts[..] {
        [hour] if half_day.is_some() => (hour, 0, last_second),
        [hour, minute] => (hour, minute, last_second),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let hour = match half_day {
        Some(start) if (1..=12).contains(&hour) => hour % 12 + start,
        Some(_) => return None,
        None => hour,
    };
    Time::new(hour, minute, second, nanosecond).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::units::rfc3339;

    /// 2026-11-21T13:10:21.007Z.
    const NOW_MS: u64 = 1_795_266_621_007;

    #[test]
    fn times_are_read_as_people_write_them() {
        for (text, expected) in [
            ("2h", "2026-11-21T11:10:21.007Z"),
            ("3 days ago", "2026-11-18T13:10:21.007Z"),
            ("Yesterday", "2026-11-20T23:59:59.999Z"),
            ("yesterday at 6pm", "2026-11-20T18:00:59.999Z"),
            ("today 9:05", "2026-11-21T09:05:59.999Z"),
            ("12:00", "2026-11-21T12:00:59.999Z"),
            ("18:00", "2026-11-20T18:00:59.999Z"),
            ("2026-03-01", "2026-03-01T23:59:59.999Z"),
            ("2026/03/01 14:30 UTC", "2026-03-01T14:30:59.999Z"),
            ("2026-03-01T14:30:05Z", "2026-03-01T14:30:05.999Z"),
            ("2026-03-01T14:30:05.250Z", "2026-03-01T14:30:05.250Z"),
            ("2026-03-01 14:30:05 +01:00", "2026-03-01T13:30:05.999Z"),
            ("2026-03-01T14:30:05-0500", "2026-03-01T19:30:05.999Z"),
        ] {
            assert_eq!(parse(text, NOW_MS).map(rfc3339).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn point_in_time_is_the_start_of_its_minute_and_keeps_the_microseconds_of_postgres() {
        let after_ten = |text: &str| parse_instant_us(text, NOW_MS).unwrap() - 1_795_255_200_000_000;
        assert_eq!(after_ten("10:00"), 0);
        assert_eq!(after_ten("2026-11-21T10:00:05Z"), 5_000_000);
        assert_eq!(after_ten("2026-11-21 11:00:05.123456+01"), 5_123_456);
    }

    #[test]
    fn unclear_times_are_refused() {
        for text in
            ["", "5", "soon", "2026-02-30", "03/01/2026", "25:00", "13pm", "2026-03-01 14:30 CET", "é"]
        {
            assert!(parse(text, NOW_MS).is_err(), "{text}");
        }
    }
}
