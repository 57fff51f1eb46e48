//! Formats ages, RFC 3339 timestamps, durations and sizes, and parses durations.

use jiff::Timestamp;
use nodectl_model::syntax::quantity;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Milliseconds since 1970, by this machine's clock: only for ages.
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

/// Reads a duration of whole seconds, such as `90s`, `24h` or `2 weeks`.
///
/// # Errors
/// The text is not such a duration.
pub fn read_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .filter(|duration| duration.subsec_nanos() == 0)
        .ok_or_else(|| format!("invalid duration {text:?}: use a value such as 90s, 5m, 24h or 7d"))
}

/// Reads a duration, rounded to the millisecond.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let nanoseconds = quantity::read_duration(text)?.as_nanos();
    u64::try_from((nanoseconds + 500_000) / 1_000_000).ok().map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_rfc3339_with_milliseconds() {
        for (text, ms) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("2026-11-21T13:10:21.007Z", 1_795_266_621_007),
            ("2000-02-29T23:59:59.999Z", 951_868_799_999),
        ] {
            assert_eq!(rfc3339(ms), text);
        }
    }

    #[test]
    fn durations_are_whole_seconds_in_any_unit() {
        for (text, seconds) in
            [("90s", 90), ("1h30m", 5400), ("1.1h", 3960), ("2d", 172_800), ("1 week", 604_800)]
        {
            assert_eq!(read_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "5", "5x", "m", "500ms", "99999999999999999999s"] {
            assert!(read_duration(text).is_err(), "{text}");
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
