//! The `backup` key of a volume, and the syntax of backup schedules and retention periods.

pub mod drill;

use super::job::schedule::Schedule;
use crate::syntax::quantity::Span;
use crate::syntax::quantity::read_duration;
use jiff::tz::TimeZone;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY_SECONDS: u64 = 86_400;
const RETENTION_MAX: Duration = Duration::from_secs(3650 * DAY_SECONDS);

/// A volume's departures from the cluster's backup settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSpec {
    pub is_opted_out: bool,
    /// A cron expression, or `@every 6h`.
    pub schedule: Option<String>,
    /// An IANA name; `None` is UTC.
    pub timezone: Option<String>,
    pub retention: Option<Duration>,
    /// Paths below the mount point that backups leave out.
    pub exclude: Vec<String>,
    /// Runs in the instance before each copy; empty if there is none.
    pub dump: Vec<String>,
    pub dump_timeout: Option<Duration>,
    /// The longest time that the instance may be paused for a copy.
    pub max_pause: Option<Duration>,
    pub skips_drills: bool,
}

impl BackupSpec {
    /// The value of the key in a manifest, on one line.
    pub fn to_toml(&self) -> String {
        if self.is_opted_out {
            return "false".into();
        }

        // A JSON string is a TOML string, except that TOML also escapes DEL.
        let quoted = |text: &str| serde_json::Value::from(text).to_string().replace('\u{7f}', "\\u007f");
        let span = |duration: Duration| quoted(&Span(duration).to_string());
        let list = |items: &[String]| {
            let items: Vec<String> = items.iter().map(|item| quoted(item)).collect();
            (!items.is_empty()).then(|| format!("[{}]", items.join(", ")))
        };
        let keys = [
            ("schedule", self.schedule.as_deref().map(quoted)),
            ("timezone", self.timezone.as_deref().map(quoted)),
            ("retention", self.retention.map(|retention| quoted(&format_period(retention)))),
            ("exclude", list(&self.exclude)),
            ("dump", list(&self.dump)),
            ("dump_timeout", self.dump_timeout.map(span)),
            ("max_pause", self.max_pause.map(span)),
            ("drill", self.skips_drills.then(|| "false".to_owned())),
        ];

        let pairs: Vec<String> =
            keys.into_iter().filter_map(|(key, value)| Some(format!("{key} = {}", value?))).collect();
        format!("{{ {} }}", pairs.join(", "))
    }
}

/// Reads a cron expression, `daily` and the like, or an interval, and returns it as [`Schedule`] reads it.
///
/// # Errors
/// A phrase that follows the key's name.
pub fn parse_schedule(text: &str) -> Result<String, String> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let lower = text.to_ascii_lowercase();
    let word = lower.trim_start_matches('@');

    let expression = match parse_period(word.strip_prefix("every ").unwrap_or(word)) {
        Some(period) => format!("@every {}", Span(period)),
        None if matches!(word, "hourly" | "daily" | "weekly" | "monthly") => format!("@{word}"),
        None if !text.contains([' ', '@']) => {
            return Err(format!(
                "must be \"hourly\", \"daily\", \"weekly\", an interval such as \"6h\", or a cron expression \
                 such as \"30 2 * * *\"; it is {text:?}"
            ));
        }
        None => text.clone(),
    };

    match Schedule::new(&expression, TimeZone::UTC)?.shortest_interval() {
        None => Err(format!("is never due: no date matches {text:?}")),
        Some(interval) if interval < MINUTE => Err("must leave at least a minute between two backups".into()),
        Some(_) => Ok(expression),
    }
}

/// # Errors
/// A phrase that follows the key's name.
pub fn parse_retention(text: &str) -> Result<Duration, String> {
    match parse_period(text) {
        Some(period) if (HOUR..=RETENTION_MAX).contains(&period) => Ok(period),
        Some(_) => Err(format!("must be from \"1h\" to \"10y\"; it is {text:?}")),
        None => {
            Err(format!("must be a period with its unit, such as \"30d\", \"8w\" or \"1y\"; it is {text:?}"))
        }
    }
}

/// A duration of whole seconds, in any case.
pub fn parse_period(text: &str) -> Option<Duration> {
    read_duration(&text.to_ascii_lowercase()).filter(|period| period.subsec_nanos() == 0)
}

/// `30d`, or `36h` if it is no whole number of days.
pub fn format_period(period: Duration) -> String {
    match period.as_secs() {
        seconds if seconds > 0 && seconds.is_multiple_of(DAY_SECONDS) => {
            format!("{}d", seconds / DAY_SECONDS)
        }
        _ => Span(period).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_read_as_people_write_them() {
        for (text, expression) in [
            ("Daily", "@daily"),
            ("@hourly", "@hourly"),
            ("6h", "@every 6h"),
            ("every 2 days", "@every 48h"),
            ("@every 90m", "@every 90m"),
            (" 30  2 * * MON ", "30 2 * * MON"),
        ] {
            assert_eq!(parse_schedule(text).as_deref(), Ok(expression), "{text}");
        }

        for (text, problem) in [
            ("", "must be \"hourly\""),
            ("nightly", "must be \"hourly\""),
            ("10s", "at least a minute"),
            ("* * * * * *", "at least a minute"),
            ("0 0 30 2 *", "never due"),
            ("61 * * * *", "not a valid minute"),
        ] {
            assert!(parse_schedule(text).unwrap_err().contains(problem), "{text}");
        }
    }

    #[test]
    fn retention_takes_days_weeks_and_years_within_limits() {
        for (text, shown) in
            [("30d", "30d"), ("2 Weeks", "14d"), ("1y", "365d"), ("1d12h", "36h"), ("1.5d", "36h")]
        {
            assert_eq!(parse_retention(text).map(format_period).as_deref(), Ok(shown), "{text}");
        }
        for text in ["", "30", "d", "-1d", "0d", "5m", "11y", "99999999999999999999d", "1.5", "３d"] {
            assert!(parse_retention(text).is_err(), "{text}");
        }
    }
}
