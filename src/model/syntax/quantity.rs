//! Strict parsing of quantities such as `250m`, `256MB`, `2s` and `25%` into integers. Ambiguous values need
//! a unit, overflow is an error, and the only rounding is to whole bytes.
//!
//! Each error is phrased to follow the key's name in a sentence.

use crate::app::Share;
use std::time::Duration;

/// Thousandths of a core: `250m`, `0.5`, `2`.
///
/// # Errors
/// The text is not a valid CPU quantity.
pub fn parse_cpu_milli(text: &str) -> Result<u64, String> {
    const SHAPE: &str = "must be a number of cores, such as \"250m\", \"0.5\" or \"2\"";

    if let Some(milli) = text.strip_suffix('m') {
        return digits(milli).map_err(|fault| fault.explain(SHAPE, text));
    }

    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    if fraction.len() > 3 {
        return Err(format!("must be a multiple of \"1m\" (a thousandth of a core); it is {text:?}"));
    }

    let scale = 10_u64.pow(3 - fraction.len() as u32);
    let parsed = digits(whole).and_then(|whole| {
        let fraction = digits(fraction)? * scale;
        whole.checked_mul(1000).and_then(|milli| milli.checked_add(fraction)).ok_or(Fault::TooLarge)
    });
    parsed.map_err(|fault| fault.explain(SHAPE, text))
}

/// Bytes: `256MB`, `1GiB`, `512 kB`. Without a unit it is refused: bytes or megabytes?
///
/// # Errors
/// The text is not a valid size.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    const SHAPE: &str = "must be a size with its unit, such as \"256MB\" or \"1GiB\"";

    let (number, unit) = split_unit(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let size: u64 = match unit.to_ascii_lowercase().as_str() {
        "b" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        // A single letter is binary, as in Docker.
        "k" | "ki" | "kib" => 1 << 10,
        "m" | "mi" | "mib" => 1 << 20,
        "g" | "gi" | "gib" => 1 << 30,
        "t" | "ti" | "tib" => 1 << 40,
        _ => return Err(Fault::Shape.explain(SHAPE, text)),
    };

    let parsed = digits(whole).and_then(|whole| {
        let whole = whole.checked_mul(size).ok_or(Fault::TooLarge)?;
        if !number.contains('.') {
            return Ok(whole);
        }
        let tenths = 10_u64.checked_pow(fraction.len() as u32).ok_or(Fault::Shape)?;
        let part = u128::from(digits(fraction)?) * u128::from(size);
        if size == 1 && !part.is_multiple_of(u128::from(tenths)) {
            return Err(Fault::Shape);
        }
        whole.checked_add((part / u128::from(tenths)) as u64).ok_or(Fault::TooLarge)
    });

    parsed.map_err(|fault| fault.explain(SHAPE, text))
}

/// A duration of whole milliseconds, as [`read_duration`] reads it.
///
/// # Errors
/// The text is not such a duration.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const SHAPE: &str = "must be a duration with its unit, such as \"500ms\", \"10s\" or \"5m\"";

    let whole = |duration: Duration| match duration.subsec_nanos() % 1_000_000 {
        0 => Ok(duration),
        _ => Err(Fault::Shape),
    };
    any_duration(text).and_then(whole).map_err(|fault| fault.explain(SHAPE, text))
}

/// Reads `500ms`, `1h30m`, `1.5h` and `2 days`, and whatever Go writes. A month has 30 days, and a year 365.
pub fn read_duration(text: &str) -> Option<Duration> {
    any_duration(text).ok()
}

/// As [`read_duration`], for the files of Docker and Fly. These have no times of day, so `00:01:30` is a duration too.
pub fn read_foreign_duration(text: &str) -> Option<Duration> {
    read_duration(text).or_else(|| read_with_jiff(text))
}

fn any_duration(text: &str) -> Result<Duration, Fault> {
    // jiff would read the time of day `14:30:05` as fourteen and a half hours.
    sum_of_parts(text).or_else(|fault| read_with_jiff(text).filter(|_| !text.contains(':')).ok_or(fault))
}

/// jiff has Go's forms, but gives a day no length, and takes only one fraction and only descending units.
fn read_with_jiff(text: &str) -> Option<Duration> {
    text.parse::<jiff::SignedDuration>().ok()?.try_into().ok()
}

fn sum_of_parts(text: &str) -> Result<Duration, Fault> {
    const DAY_MS: u64 = 86_400_000;

    let mut rest = text.trim().strip_prefix('+').unwrap_or(text.trim());
    let mut total_ns = 0_u128;
    loop {
        let (number, after) = split_unit(rest);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let unit_ms = match unit.trim() {
            "ms" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => 1_000,
            "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => DAY_MS,
            "w" | "week" | "weeks" => 7 * DAY_MS,
            "mo" | "month" | "months" => 30 * DAY_MS,
            "y" | "year" | "years" => 365 * DAY_MS,
            _ => return Err(Fault::Shape),
        };

        // Digits past the 18th of a fraction are below a nanosecond.
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let fraction = &fraction[..fraction.len().min(18)];
        if whole.is_empty() && fraction.is_empty() {
            return Err(Fault::Shape);
        }
        let value = |text: &str| if text.is_empty() { Ok(0) } else { digits(text).map(u128::from) };
        let unit_ns = u128::from(unit_ms) * 1_000_000;
        total_ns += value(whole)? * unit_ns + value(fraction)? * unit_ns / 10_u128.pow(fraction.len() as u32);

        let total_ms = u64::try_from(total_ns / 1_000_000).map_err(|_| Fault::TooLarge)?;
        if after.is_empty() {
            return Ok(Duration::from_millis(total_ms) + Duration::from_nanos((total_ns % 1_000_000) as u64));
        }
        rest = after;
    }
}

/// A percentage of the desired count, `25%`; a plain number is written without quotes.
///
/// # Errors
/// The text is not a percentage from 0 to 100.
pub fn parse_percent(text: &str) -> Result<Share, String> {
    const SHAPE: &str = "must be a number of instances, such as 1, or a percentage, such as \"25%\"";
    let number = text.strip_suffix('%').ok_or(Fault::Shape);
    let percent = number.and_then(digits).map_err(|fault| fault.explain(SHAPE, text))?;
    match u32::try_from(percent) {
        Ok(percent) if percent <= 100 => Ok(Share::Percent(percent)),
        _ => Err(format!("must be at most \"100%\"; it is {text:?}")),
    }
}

/// Displays a duration in the largest exact unit: `5m`, `1500ms`.
pub struct Span(pub Duration);

impl std::fmt::Display for Span {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = self.0.as_millis();
        for (unit, size) in [("h", 3_600_000), ("m", 60_000), ("s", 1_000)] {
            if ms >= size && ms.is_multiple_of(size) {
                return write!(f, "{}{unit}", ms / size);
            }
        }
        if ms == 0 { f.write_str("0s") } else { write!(f, "{ms}ms") }
    }
}

/// Why a number was refused.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Shape,
    TooLarge,
}

impl Fault {
    fn explain(self, shape: &str, text: &str) -> String {
        match self {
            Fault::Shape => format!("{shape}; it is {text:?}"),
            Fault::TooLarge => format!("is too large: {text:?}"),
        }
    }
}

/// ASCII digits only: `parse` alone would take a sign.
fn digits(text: &str) -> Result<u64, Fault> {
    if text.is_empty() || !text.bytes().all(|b| b.is_ascii_digit()) {
        return Err(Fault::Shape);
    }
    text.parse().map_err(|_| Fault::TooLarge)
}

/// Number and unit, with at most one space between them.
fn split_unit(text: &str) -> (&str, &str) {
    let end = text.find(|c| !is_numeric(c)).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    (number, unit.strip_prefix(' ').unwrap_or(unit))
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_day_is_a_duration_only_in_foreign_files() {
        assert_eq!(read_duration("02:00:00"), None);
        assert!(crate::app::backup::parse_schedule("02:00:00").is_err());
        assert_eq!(read_foreign_duration("00:01:30"), Some(Duration::from_secs(90)));
        assert_eq!(read_foreign_duration("1d"), Some(Duration::from_secs(86_400)));
    }

    #[test]
    fn cpu_is_parsed_with_millicore_precision() {
        for (text, milli) in
            [("250m", 250), ("0.5", 500), ("2", 2000), ("1.025", 1025), ("0", 0), ("1.5", 1500)]
        {
            assert_eq!(parse_cpu_milli(text), Ok(milli), "{text}");
        }

        for text in ["", "m", "-1", "+1", "1.", ".5", "1,5", "0.0001", "2 cores", "1e3", "½", "0.5m"] {
            assert!(parse_cpu_milli(text).is_err(), "{text}");
        }

        assert_eq!(
            parse_cpu_milli("18446744073709551"),
            Ok(18_446_744_073_709_551_000),
            "just below the limit"
        );

        for text in ["18446744073709552", "18446744073709551.616", "99999999999999999999m"] {
            assert_eq!(parse_cpu_milli(text), Err(format!("is too large: {text:?}")));
        }
    }

    #[test]
    fn sizes_require_a_valid_unit() {
        for (text, bytes) in [
            ("256MB", 256_000_000),
            ("1GiB", 1 << 30),
            ("1.5GiB", 3 << 29),
            ("0.5 GB", 500_000_000),
            ("512kB", 512_000),
            ("7B", 7),
            ("64Mi", 64 << 20),
            ("512m", 512 << 20),
            ("1g", 1 << 30),
            ("1.2G", 1_288_490_188),
            ("256mb", 256_000_000),
            ("16777215TiB", 16_777_215 << 40),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }

        for text in ["", "MB", "256", "-1MB", "1e3MB", "0.3B", "1.MB", "1..5MB", "256  MB", "256MB "] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
        assert_eq!(parse_bytes("16777216TiB"), Err("is too large: \"16777216TiB\"".into()));
        assert!(parse_bytes("0.00000000000000000000001TB").is_err());
    }

    #[test]
    fn durations_are_sums_of_numbers_with_units() {
        for (text, ms) in [("500ms", 500), ("2s", 2000), ("5m", 300_000), ("1h", 3_600_000), ("0s", 0)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
            assert_eq!(Span(Duration::from_millis(ms)).to_string(), text);
        }
        for (text, seconds) in [
            ("1h30m", 5400),
            ("30m 1h", 5400),
            ("1.1h", 3960),
            (".5h", 1800),
            ("1.5d", 129_600),
            ("2 weeks", 1_209_600),
            ("1mo", 2_592_000),
            ("1y", 31_536_000),
            ("2000000us", 2),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert_eq!(read_duration("1.5ms"), Some(Duration::from_micros(1500)));
        for text in
            ["", "2", "s", ".s", "1..5s", "1.5ms", "-1s", "1m30", "2 s s", "6M", "99999999999999999999s"]
        {
            assert!(parse_duration(text).is_err(), "{text}");
        }

        assert_eq!(
            parse_duration("18446744073709551615h"),
            Err("is too large: \"18446744073709551615h\"".into())
        );
    }

    #[test]
    fn percentage_cannot_exceed_100() {
        assert_eq!(parse_percent("25%"), Ok(Share::Percent(25)));
        assert_eq!(parse_percent("101%"), Err("must be at most \"100%\"; it is \"101%\"".into()));
        for text in ["", "%", "25", "-1%", "2.5%", "1 %", "99999999999999999999%"] {
            assert!(parse_percent(text).is_err(), "{text}");
        }
    }
}
