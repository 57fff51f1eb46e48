//! Computes due times from a cron expression and a time zone. All times are Unix milliseconds.
//!
//! Time-zone rules differ between versions, so `apply` must not use this module. Commands carry
//! the computed times instead.

use super::JobSpec;
use crate::syntax::quantity::{Span, parse_duration};
use crate::syntax::suggest::nearest;
use crate::time_zones;
use croner::parser::{CronParser, FixedTimeRule};
use croner::{CivilDateTime, Cron, CronDateTime, CronError, Resolution, Weekday};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp, ZonedDateTime, civil};
use std::cmp::Ordering;
use std::time::Duration;

/// 2025-01-01. Validation starts here, so that its result does not depend on a clock.
const REFERENCE_MS: u64 = 1_735_689_600_000;
/// Within a century, dates fall on the same weekdays again after this many years.
const CALENDAR_CYCLE_YEARS: i16 = 28;
/// Bounds the search for a rare schedule's due times. A year and a day covers every pair of adjacent dates.
const SAMPLE_SPAN_MS: u64 = 367 * 24 * 3_600_000;
const EXPRESSION_BYTES_MAX: usize = 256;
const FIELDS: [&str; 6] = [
    "second (0-59)",
    "minute (0-59)",
    "hour (0-23)",
    "day of the month (1-31)",
    "month (1-12 or JAN-DEC)",
    "day of the week (0-7 or SUN-SAT)",
];

pub struct Schedule {
    rule: Rule,
    zone: TimeZone,
}

enum Rule {
    Cron(Box<Cron>),
    /// Multiples of this many milliseconds since the Unix epoch.
    Every(u64),
}

impl Schedule {
    /// `None` if the job has no schedule, or one that this version cannot read.
    pub fn of(job: &JobSpec) -> Option<Self> {
        Self::new(job.schedule.as_ref()?, time_zones::database().get(&job.timezone).ok()?).ok()
    }

    /// # Errors
    /// A phrase that follows the key's name.
    pub fn new(expression: &str, zone: TimeZone) -> Result<Self, String> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(format!("is longer than {EXPRESSION_BYTES_MAX} characters"));
        }
        let lower = expression.trim().to_ascii_lowercase();
        let rule = match lower.trim_start_matches('@').strip_prefix("every ") {
            Some(period) => Rule::Every(parse_period(period.trim())?),
            None => Rule::Cron(Box::new(parse_cron(expression.trim())?)),
        };
        Ok(Self { rule, zone })
    }

    /// The first due time after `ms`.
    pub fn after(&self, ms: u64) -> Option<u64> {
        match &self.rule {
            Rule::Every(period) => (ms / period + 1).checked_mul(*period),
            Rule::Cron(cron) => cron.find_next_occurrence(&self.local(ms)?, false).ok()?.unix_ms(),
        }
    }

    /// The last due time that is not after `ms`.
    pub fn at_or_before(&self, ms: u64) -> Option<u64> {
        match &self.rule {
            Rule::Every(period) => Some(ms - ms % period),
            Rule::Cron(cron) => cron.find_previous_occurrence(&self.local(ms)?, true).ok()?.unix_ms(),
        }
    }

    /// The due times from `first_ms` to `last_ms`, both included.
    pub fn between(&self, first_ms: u64, last_ms: u64) -> impl Iterator<Item = u64> {
        let first = self.after(first_ms.saturating_sub(1));
        std::iter::successors(first, move |due| self.after(*due)).take_while(move |due| *due <= last_ms)
    }

    /// The shortest gap in a sample of due times; `None` if the schedule is never due.
    pub fn shortest_interval(&self) -> Option<Duration> {
        if matches!(&self.rule, Rule::Cron(cron) if !matches_any_date(cron)) {
            return None;
        }

        let mut previous = self.after(REFERENCE_MS - 1)?;
        let (end_ms, mut shortest_ms) = (previous + SAMPLE_SPAN_MS, u64::MAX);
        for _ in 1..32 {
            let due = self.after(previous)?;
            shortest_ms = shortest_ms.min(due - previous);
            previous = due;
            if due > end_ms {
                break;
            }
        }

        Some(Duration::from_millis(shortest_ms))
    }

    /// Whether it is a cron expression whose seconds field matches all sixty.
    pub(super) fn matches_every_second(&self) -> bool {
        let Rule::Cron(cron) = &self.rule else { return false };
        (0..60).all(|second| matches!(cron.pattern.second_match(second), Ok(true)))
    }

    /// Reads RFC 3339, a local time or a date. A date means its last moment if `is_end`.
    pub fn parse_time(&self, text: &str, is_end: bool) -> Result<u64, String> {
        let text = text.trim();
        let local = || {
            let time = match text.contains(['T', 't', ' ']) {
                true => text.parse::<civil::DateTime>().ok()?,
                false if is_end => text.parse::<civil::Date>().ok()?.at(23, 59, 59, 0),
                false => text.parse::<civil::Date>().ok()?.at(0, 0, 0, 0),
            };
            self.zone.to_timestamp(time).ok()
        };
        let time = text.parse::<Timestamp>().ok().or_else(local);
        time.and_then(|time| time.as_millisecond().try_into().ok()).ok_or_else(|| {
            format!("invalid time {text:?}: use 2026-03-01, \"2026-03-01 14:30\" or 2026-03-01T14:30:00Z")
        })
    }

    fn local(&self, ms: u64) -> Option<LocalTime> {
        let time = Timestamp::from_second((ms / 1000).try_into().ok()?).ok()?;
        Some(LocalTime(time.to_zoned_datetime(self.zone.clone())))
    }
}

/// # Errors
/// A phrase that follows the key's name.
pub(crate) fn find_zone(name: &str) -> Result<TimeZone, String> {
    time_zones::database().get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        let names: Vec<String> = time_zones::database().available().map(|name| name.to_string()).collect();
        let city = format!("/{}", name.to_ascii_lowercase().replace(' ', "_"));
        let by_city = names.iter().find(|known| known.to_ascii_lowercase().ends_with(&city));
        match by_city.map(String::as_str).or_else(|| nearest(name, names.iter().map(String::as_str))) {
            Some(suggestion) => format!("names the unknown time zone {name:?}: did you mean {suggestion:?}?"),
            None => {
                format!("names the unknown time zone {name:?}: use an IANA name, such as \"Europe/Berlin\"")
            }
        }
    })
}

/// RFC 3339 with the zone's offset, or in UTC if the zone is unknown.
pub fn format_time(ms: u64, zone: &str) -> String {
    let second = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
    let time = Timestamp::from_second(second).unwrap_or(Timestamp::MAX);
    match time_zones::database().get(zone).map(|zone| zone.to_offset(time)) {
        Ok(offset) if offset.seconds() != 0 => time.display_with_offset(offset).to_string(),
        _ => time.to_string(),
    }
}

/// croner would search three thousand years for a date such as 30 February.
fn matches_any_date(cron: &Cron) -> bool {
    let months = (2025..2025 + CALENDAR_CYCLE_YEARS)
        .flat_map(|year| (1..=12).map(move |month| civil::date(year, month, 1)));
    let mut months =
        months.filter(|first| matches!(cron.pattern.month_match(first.month() as u32), Ok(true)));

    months.any(|first| {
        (0..first.days_in_month() as u32).any(|offset| {
            let weekday = (first.weekday().to_sunday_zero_offset() as u32 + offset) % 7;
            let weekday = Weekday::from_days_from_sunday(weekday);
            matches!(
                cron.pattern.day_match(first.year().into(), first.month() as u32, offset + 1, weekday),
                Ok(true)
            )
        })
    })
}

/// A valid expression as a release stores it. An interval gets one number and one unit; release hashes depend on that.
pub fn stored_expression(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let lower = text.to_ascii_lowercase();
    let Some(period) = lower.trim_start_matches('@').strip_prefix("every ") else { return text };

    let unit = period.trim_start_matches(|c: char| c.is_ascii_digit()).trim_start();
    match parse_duration(period) {
        Ok(period) if !["ms", "s", "m", "h"].contains(&unit) => format!("@every {}", Span(period)),
        _ => text,
    }
}

fn parse_period(text: &str) -> Result<u64, String> {
    let period = parse_duration(text).map_err(|problem| format!("has an interval that {problem}"))?;
    if period < Duration::from_secs(1) || period > Duration::from_hours(366 * 24) || period.subsec_nanos() > 0
    {
        return Err("must have an interval of whole seconds, from 1s to one year".into());
    }
    Ok(period.as_secs() * 1000)
}

/// Joins the fields, with the weekdays spelled so that stored schedules keep their meaning in croner.
fn with_plain_weekdays(fields: &[&str]) -> String {
    let Some((weekdays, others)) = fields.split_last() else { return String::new() };
    let entries: Vec<String> = weekdays.split(',').map(plain_weekday).collect();
    format!("{} {}", others.join(" "), entries.join(","))
}

fn plain_weekday(entry: &str) -> String {
    match entry.split_once('/') {
        // croner stops a step such as `5/2` at Saturday, which leaves out Sunday as day 7.
        Some((first, step)) if !first.is_empty() && first.chars().all(char::is_alphanumeric) => {
            format!("{first}-7/{step}")
        }
        // croner refuses `5#2L` and `5LL`, which mean the last Friday. Their jobs and backups would stop.
        None if entry.ends_with(['L', 'l']) => {
            format!("{}L", entry.split(['#', 'L', 'l']).next().unwrap_or_default())
        }
        _ => entry.to_owned(),
    }
}

fn parse_cron(expression: &str) -> Result<Cron, String> {
    let fields: Vec<&str> = expression.split_whitespace().collect();
    // A schedule for every hour follows elapsed time. Any other names times of day, which must
    // occur once a day even if daylight saving time skips or repeats them.
    let hour = fields.len().checked_sub(4).map(|index| fields[index]);
    let is_hourly = matches!(hour, Some("*" | "*/1")) || expression.eq_ignore_ascii_case("@hourly");
    let rule = if is_hourly { FixedTimeRule::NoWildcard } else { FixedTimeRule::All };
    let parser = CronParser::builder().sloppy_ranges(true).fixed_time_rule(rule).build();
    if expression.contains("TZ=") {
        return Err("must not contain a time zone: use the key \"timezone\"".into());
    }
    if expression.starts_with('@') {
        let known = "@hourly, @daily, @weekly, @monthly, @yearly or \"@every 10m\"";
        return parser.parse(expression).map_err(|_| format!("is {expression:?}: use {known}"));
    }
    if !(5..=6).contains(&fields.len()) {
        return Err(format!(
            "must have five fields (minute, hour, day, month, weekday), such as \"30 2 * * *\", or six with \
             seconds first; it is {expression:?}"
        ));
    }

    parser.parse(&with_plain_weekdays(&fields)).map_err(|error| {
        let is_invalid = |index: &usize| {
            let mut alone = vec!["*"; fields.len()];
            alone[*index] = fields[*index];
            parser.parse(&alone.join(" ")).is_err()
        };
        match (0..fields.len()).find(is_invalid) {
            Some(index) => {
                format!("has {:?}, which is not a valid {}", fields[index], FIELDS[index + 6 - fields.len()])
            }
            None => format!("is not a valid cron expression: {error}"),
        }
    })
}

/// Adapts our version of jiff to croner, whose own adapter is for another major version.
#[derive(Clone)]
struct LocalTime(ZonedDateTime);

impl LocalTime {
    fn unix_ms(&self) -> Option<u64> {
        self.0.timestamp().as_millisecond().try_into().ok()
    }
}

impl CronDateTime for LocalTime {
    fn to_civil(&self) -> CivilDateTime {
        let time = &self.0;
        CivilDateTime::new(
            croner::CivilDate::from_parts_unchecked(
                time.year().into(),
                time.month() as u32,
                time.day() as u32,
            ),
            croner::CivilTime::from_parts_unchecked(
                time.hour() as u32,
                time.minute() as u32,
                time.second() as u32,
            ),
        )
    }

    fn civil_weekday(&self) -> Weekday {
        Weekday::from_days_from_sunday(self.0.weekday().to_sunday_zero_offset() as u32)
    }

    fn resolve_civil(&self, time: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        let year = i16::try_from(time.year()).map_err(|_| CronError::InvalidDate)?;
        let [month, day, hour, minute, second] =
            [time.month(), time.day(), time.hour(), time.minute(), time.second()].map(|part| part as i8);
        let time = civil::DateTime::new(year, month, day, hour, minute, second, 0);
        let ambiguous =
            self.0.time_zone().to_ambiguous_zoned_datetime(time.map_err(|_| CronError::InvalidDate)?);
        let resolved =
            |time: Result<ZonedDateTime, jiff::Error>| time.map(Self).map_err(|_| CronError::InvalidTime);

        Ok(match ambiguous.offset() {
            AmbiguousOffset::Unambiguous { .. } => Resolution::Single(resolved(ambiguous.earlier())?),
            AmbiguousOffset::Fold { .. } => {
                Resolution::Ambiguous(resolved(ambiguous.clone().earlier())?, resolved(ambiguous.later())?)
            }
            AmbiguousOffset::Gap { .. } => Resolution::Gap,
        })
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        self.0.checked_add(SignedDuration::from_secs(seconds)).ok().map(Self)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.timestamp().cmp(&other.0.timestamp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_interval_without_one_plain_unit_is_rewritten() {
        for kept in ["@every 60s", "Every 5 M", "30 2 * * *"] {
            assert_eq!(stored_expression(kept), kept);
        }
        assert_eq!(stored_expression("every  1h30m"), "@every 90m");
        assert_eq!(stored_expression("@every 2 days"), "@every 48h");
    }

    #[test]
    fn due_times_follow_the_daylight_saving_rules_in_both_directions() {
        const ZONE: &str = "Europe/Berlin";

        for (expression, start, expected) in [
            ("30 2 * * *", "2026-03-29", ["03-29T03:00:00+02", "03-30T02:30:00+02", "03-31T02:30:00+02"]),
            ("30 2 * * *", "2026-10-25", ["10-25T02:30:00+02", "10-26T02:30:00+01", "10-27T02:30:00+01"]),
            ("0,30 2,3 * * *", "2026-03-29", ["03-29T03:00:00+02", "03-29T03:30:00+02", "03-30T02:00:00+02"]),
            ("0 */2 * * *", "2026-10-25", ["10-25T00:00:00+02", "10-25T02:00:00+02", "10-25T04:00:00+01"]),
            (
                "30 * * * *",
                "2026-10-25 01:45",
                ["10-25T02:30:00+02", "10-25T02:30:00+01", "10-25T03:30:00+01"],
            ),
            ("@hourly", "2026-03-29 01:00", ["03-29T01:00:00+01", "03-29T03:00:00+02", "03-29T04:00:00+02"]),
            (
                "@every 90s",
                "2026-01-01T00:00:01Z",
                ["01-01T01:01:30+01", "01-01T01:03:00+01", "01-01T01:04:30+01"],
            ),
            (
                "0 9 * * mon-fri",
                "2026-01-02",
                ["01-02T09:00:00+01", "01-05T09:00:00+01", "01-06T09:00:00+01"],
            ),
        ] {
            let schedule = Schedule::new(expression, find_zone(ZONE).unwrap()).unwrap();
            let start = schedule.parse_time(start, false).unwrap();
            let times: Vec<u64> = schedule.between(start, u64::MAX).take(3).collect();
            let shown: Vec<String> =
                times.iter().map(|due| format_time(*due, ZONE)[5..22].to_owned()).collect();
            assert_eq!(shown, expected, "{expression}");
            for pair in times.windows(2) {
                assert_eq!(schedule.at_or_before(pair[1] - 1), Some(pair[0]), "{expression}");
                assert_eq!(schedule.at_or_before(pair[1]), Some(pair[1]), "{expression}");
            }
        }
    }

    #[test]
    fn step_of_weekdays_reaches_sunday() {
        for expression in ["0 0 * * 5/2", "0 0 * * FRI/2", "0 0 * * 3,1/2", "0 0 * * SUN/3"] {
            let schedule = Schedule::new(expression, TimeZone::UTC).unwrap();
            let saturday = schedule.parse_time("2026-01-03 12:00", false).unwrap();
            assert_eq!(format_time(schedule.after(saturday).unwrap(), "UTC"), "2026-01-04T00:00:00Z");
        }
    }

    #[test]
    fn weekday_that_ends_in_l_is_the_last_of_its_month() {
        for weekday in ["5L", "5#L", "5#2L", "5LL", "fri#2l"] {
            let schedule = Schedule::new(&format!("0 0 * * {weekday}"), TimeZone::UTC).unwrap();
            let new_year = schedule.parse_time("2026-01-01", false).unwrap();
            assert_eq!(format_time(schedule.after(new_year).unwrap(), "UTC"), "2026-01-30T00:00:00Z");
        }
    }

    #[test]
    fn a_date_covers_its_whole_day() {
        let schedule = Schedule::new("@daily", find_zone("asia/tokyo").unwrap()).unwrap();
        let shown = |is_end| format_time(schedule.parse_time("2026-01-02", is_end).unwrap(), "UTC");
        assert_eq!([shown(false), shown(true)], ["2026-01-01T15:00:00Z", "2026-01-02T14:59:59Z"]);
        assert!(schedule.parse_time("01/02/2026", false).is_err());
    }

    #[test]
    fn shortest_interval_is_found_for_rare_schedules_and_missing_for_impossible_ones() {
        for (expression, hours) in [
            ("0 1,3 * * *", Some(2)),
            ("0 0,23 1,15,16 * *", Some(1)),
            ("0 0 29 2 *", Some(1461 * 24)),
            ("0 0 * 2 MON#5", Some(10_227 * 24)),
            ("@every 3h", Some(3)),
            ("0 0 30 2 *", None),
            ("0 0 31 2,4,6,9,11 *", None),
        ] {
            let interval = Schedule::new(expression, TimeZone::UTC).unwrap().shortest_interval();
            assert_eq!(interval, hours.map(Duration::from_hours), "{expression}");
        }
    }
}
