//! Formats and parses ages, RFC 3339 timestamps, durations and sizes.

use jiff::Timestamp;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Milliseconds since 1970, by this machine's clock: only for ages and `--since`.
pub fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Formats the time since `at_ms`: `12s`, `3m`, `5h`, `4d`. A future time counts as now.
pub fn age(at_ms: u64) -> String {
    short_duration(Duration::from_millis(now_ms().saturating_sub(at_ms)))
}

pub fn short_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ 60..3600 => format!("{}m", seconds / 60),
        seconds @ 3600..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// `3.2 s`, `4 min 10 s`.
pub fn duration(ms: u64) -> String {
    match ms {
        ..60_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        _ => format!("{} min {} s", ms / 60_000, ms % 60_000 / 1000),
    }
}

/// `256 MB`, `22.9 GB`: decimal units, as manifests write them.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] =
        [("TB", 1_000_000_000_000), ("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1_000)];
    let Some((unit, size)) = UNITS.into_iter().find(|&(_, size)| bytes >= size) else {
        return format!("{bytes} B");
    };
    let tenths = bytes % size / (size / 10);
    if tenths == 0 { format!("{} {unit}", bytes / size) } else { format!("{}.{tenths} {unit}", bytes / size) }
}

/// Formats millicores as CPUs: `0.25`, `2`.
pub fn cpus(milli: u64) -> String {
    let text = format!("{}.{:03}", milli / 1000, milli % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// `2026-11-21T13:10:21.000Z`.
pub fn rfc3339(at_ms: u64) -> String {
    let time = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

/// A start time: relative to now, or absolute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Since {
    Ago(Duration),
    AtMs(u64),
}

impl Since {
    pub fn to_ms(self) -> u64 {
        match self {
            Since::Ago(ago) => now_ms().saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
            Since::AtMs(at) => at,
        }
    }
}

/// Reads `90s`, `5m`, `1h30m`, `2d`, or an RFC 3339 instant.
///
/// # Errors
/// The text is neither a duration nor a time.
pub fn parse_since(text: &str) -> Result<Since, String> {
    if let Some(ago) = parse_duration(text) {
        return Ok(Since::Ago(ago));
    }
    match parse_rfc3339(text) {
        Some(at) => Ok(Since::AtMs(at)),
        None => Err("expected a duration (90s, 5m, 2h, 1d) or a time (2026-11-21T13:00:00Z)".to_owned()),
    }
}

/// Reads `90s`, `5m`, `24h`, `7d`.
///
/// # Errors
/// The text is not a valid duration.
pub fn read_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .ok_or_else(|| format!("invalid duration {text:?}: use a value such as 90s, 5m, 24h or 7d"))
}

fn parse_duration(text: &str) -> Option<Duration> {
    let mut total: u64 = 0;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        let number: u64 = rest.get(..digits)?.parse().ok()?;
        let unit = rest.get(digits..)?.chars().next()?;
        let seconds = match unit {
            's' => 1,
            'm' => 60,
            'h' => 3600,
            'd' => 86_400,
            _ => return None,
        };
        total = total.checked_add(number.checked_mul(seconds)?)?;
        rest = rest.get(digits + 1..)?;
    }

    (!text.is_empty()).then(|| Duration::from_secs(total))
}

/// Parses RFC 3339, or a bare date as midnight UTC, into milliseconds since 1970.
fn parse_rfc3339(text: &str) -> Option<u64> {
    let time = text.parse::<Timestamp>().or_else(|_| format!("{text}T00:00:00Z").parse::<Timestamp>());
    u64::try_from(time.ok()?.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc3339_timestamps_round_trip() {
        for (text, ms) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("2026-11-21T13:10:21.007Z", 1_795_266_621_007),
            ("2000-02-29T23:59:59.999Z", 951_868_799_999),
        ] {
            assert_eq!(rfc3339(ms), text);
            assert_eq!(parse_rfc3339(text), Some(ms), "{text}");
        }
    }

    #[test]
    fn since_takes_durations_dates_and_zones() {
        let seconds = |s| Since::Ago(Duration::from_secs(s));
        for (text, since) in [
            ("90s", seconds(90)),
            ("5m", seconds(300)),
            ("1h30m", seconds(5400)),
            ("2d", seconds(172_800)),
            ("1970-01-02", Since::AtMs(86_400_000)),
            ("1970-01-01T01:00:00+01:00", Since::AtMs(0)),
            ("1970-01-01T00:00:00.5Z", Since::AtMs(500)),
        ] {
            assert_eq!(parse_since(text), Ok(since), "{text}");
        }

        for text in
            ["", "5", "5x", "m", "2026-13-01", "2026-02-30", "1970-01-01T00:00:00", "99999999999999999999s"]
        {
            assert!(parse_since(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_sizes_and_cpus_are_human_readable() {
        assert_eq!(short_duration(Duration::from_secs(59)), "59s");
        assert_eq!(short_duration(Duration::from_secs(200)), "3m");
        assert_eq!(short_duration(Duration::from_secs(90_000)), "25h");
        assert_eq!(duration(3_260), "3.2 s");
        assert_eq!(duration(250_000), "4 min 10 s");
        assert_eq!(bytes(999), "999 B");
        assert_eq!(bytes(256_000_000), "256 MB");
        assert_eq!(bytes(22_950_000_000), "22.9 GB");
        assert_eq!(cpus(250), "0.25");
        assert_eq!(cpus(2000), "2");
        assert_eq!(cpus(0), "0");
    }
}
