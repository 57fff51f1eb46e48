//! Scaling by schedule: the periods in which a process has another count, or other autoscaling limits.
//!
//! Time-zone rules differ between versions, so `apply` never evaluates a [`Period`]. The scheduler does,
//! and stores the names of the open ones in [`App::open_periods`].

use crate::app::job::schedule::{Schedule, find_zone, format_time};
use crate::app::{App, AppSpec, ProcessSpec};
use crate::ids::ProcessName;
use std::fmt;

pub const DAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
pub const MINUTES_PER_DAY: u32 = 24 * 60;
/// A period of whole days passes up to six ends before one closes it.
const BOUNDARIES_MAX: usize = 8;
const CHANGES_SHOWN: usize = 3;
/// Bounds the search for changes, where windows hide each other or change nothing.
const SEARCH_STEPS_MAX: usize = 100;

/// One entry of a process's `schedule`. Without autoscaling, both limits are its count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    pub period: Period,
    pub min: Option<u32>,
    pub max: Option<u32>,
}

/// A recurring span of time. Its `Display` form is its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    pub times: Times,
    /// An IANA name.
    pub timezone: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Times {
    /// Minutes after local midnight. An end that is not after the start is on the next day.
    Weekly {
        days: Days,
        start_minute: u32,
        end_minute: u32,
    },
    Cron {
        start: String,
        end: String,
    },
}

/// A set of weekdays; Monday is the lowest bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Days(pub u32);

/// The state of a period at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub is_open: bool,
    /// It keeps that state at least until this Unix time.
    pub until_ms: Option<u64>,
}

/// The range of a process's count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    pub min: u32,
    pub max: u32,
}

impl Period {
    /// A period that this version cannot read is closed.
    pub fn status(&self, now_ms: u64) -> Status {
        let Some((starts, ends)) = self.boundaries() else { return Status::default() };
        // A day-long period starts again as it ends. One that daylight saving time skips stays closed.
        let spans_midnight = matches!(
            self.times,
            Times::Weekly { start_minute, end_minute, .. } if end_minute % MINUTES_PER_DAY <= start_minute
        );
        let is_open_at = |ms: u64| {
            let (start, end) = (starts.at_or_before(ms), ends.at_or_before(ms));
            start > end || (spans_midnight && start == end)
        };

        let is_open = is_open_at(now_ms);
        let mut until_ms = None;
        for ms in (if is_open { &ends } else { &starts }).between(now_ms + 1, u64::MAX).take(BOUNDARIES_MAX) {
            until_ms = Some(ms);
            if is_open_at(ms) != is_open {
                break;
            }
        }

        Status { is_open, until_ms }
    }

    fn boundaries(&self) -> Option<(Schedule, Schedule)> {
        let (start, end) = match &self.times {
            Times::Cron { start, end } => (start.clone(), end.clone()),
            Times::Weekly { days, start_minute, end_minute } => {
                let cron =
                    |minute: u32, days: &str| format!("{} {} * * {days}", minute % 60, minute / 60 % 24);
                let days: Vec<&str> = days.indexes().map(|day| DAY_NAMES[day]).collect();
                (cron(*start_minute, &days.join(",")), cron(*end_minute, "*"))
            }
        };

        let zone = find_zone(&self.timezone).ok()?;
        Some((Schedule::new(&start, zone.clone()).ok()?, Schedule::new(&end, zone).ok()?))
    }
}

impl Days {
    pub const ALL: Days = Days(0x7f);

    fn indexes(self) -> impl Iterator<Item = usize> {
        (0..DAY_NAMES.len()).filter(move |day| self.0 & (1 << day) != 0)
    }
}

impl App {
    /// The window that applies now: of those that are open, the last in the list.
    pub fn open_window<'a>(&self, spec: &'a ProcessSpec) -> Option<&'a Window> {
        spec.schedule.iter().rfind(|window| self.open_periods.contains(&window.period.to_string()))
    }

    /// The limits that apply now, unless `scale` overrides them.
    pub fn limits(&self, spec: &ProcessSpec) -> Limits {
        spec.limits_in(self.open_window(spec))
    }
}

impl ProcessSpec {
    /// A limit that the window does not set is the usual one, moved as far as the other requires.
    pub fn limits_in(&self, window: Option<&Window>) -> Limits {
        let (min, max) = self.autoscale.as_ref().map_or((self.count, self.count), |it| (it.min, it.max));
        let (own_min, own_max) = window.map_or((None, None), |window| (window.min, window.max));
        Limits {
            min: own_min.unwrap_or(min.min(own_max.unwrap_or(min))),
            max: own_max.unwrap_or(max.max(own_min.unwrap_or(max))),
        }
    }

    /// The highest count that the schedule alone brings about; 0 without one.
    pub fn scheduled_peak(&self) -> u32 {
        let peak = self.schedule.iter().map(|window| self.limits_in(Some(window)).min).max();
        peak.map_or(0, |peak| peak.max(self.limits_in(None).min))
    }
}

/// A process's limits now, and their next changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forecast {
    pub now: Limits,
    /// Each time is in RFC 3339, with the offset of its window's zone.
    pub changes: Vec<(String, Limits)>,
}

impl Forecast {
    /// `None` if the process has no schedule.
    pub fn of(spec: &ProcessSpec, now_ms: u64) -> Option<Self> {
        spec.schedule.first()?;
        let mut windows: Vec<(&Window, Status)> =
            spec.schedule.iter().map(|window| (window, window.period.status(now_ms))).collect();
        let limits = |windows: &[(&Window, Status)]| {
            spec.limits_in(windows.iter().rfind(|(_, status)| status.is_open).map(|(window, _)| *window))
        };

        let mut forecast = Self { now: limits(&windows), changes: Vec::new() };
        for _ in 0..SEARCH_STEPS_MAX {
            let ends = windows.iter().filter_map(|(window, status)| Some((status.until_ms?, *window)));
            let Some((at_ms, cause)) = ends.min_by_key(|(at_ms, _)| *at_ms) else { break };
            for (window, status) in windows.iter_mut().filter(|(_, status)| status.until_ms == Some(at_ms)) {
                *status = window.period.status(at_ms);
            }

            if limits(&windows) != forecast.changes.last().map_or(forecast.now, |(_, last)| *last) {
                forecast.changes.push((format_time(at_ms, &cause.period.timezone), limits(&windows)));
            }
            if forecast.changes.len() == CHANGES_SHOWN {
                break;
            }
        }

        Some(forecast)
    }

    /// The forecast of each process that has a schedule.
    pub fn of_app(spec: &AppSpec, now_ms: u64) -> impl Iterator<Item = (&ProcessName, Self)> {
        spec.processes.iter().filter_map(move |(name, process)| Some((name, Self::of(process, now_ms)?)))
    }
}

/// Follows the name of the process.
impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "is scheduled for {} now", self.now)?;
        self.changes.iter().try_for_each(|(at, limits)| write!(f, ", {limits} from {at}"))
    }
}

/// `6 instances` or `2 to 10 instances`.
impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.min, self.max) {
            (1, 1) => f.write_str("1 instance"),
            (min, max) if min == max => write!(f, "{min} instances"),
            (min, max) => write!(f, "{min} to {max} instances"),
        }
    }
}

/// `mon-fri 08:00 to 18:00 Europe/Berlin`.
impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.times {
            Times::Cron { start, end } => write!(f, "\"{start}\" to \"{end}\" {}", self.timezone),
            Times::Weekly { days, start_minute, end_minute } => {
                let (start, end) = (format_minute(*start_minute), format_minute(*end_minute));
                write!(f, "{days} {start} to {end} {}", self.timezone)
            }
        }
    }
}

/// `mon-fri` or `mon,wed,sat-sun`.
impl fmt::Display for Days {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let days: Vec<usize> = self.indexes().collect();
        let runs = days.chunk_by(|day, next| day + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{}-{}", DAY_NAMES[*first], DAY_NAMES[*last]),
            _ => DAY_NAMES[run[0]].to_owned(),
        });
        f.write_str(&runs.collect::<Vec<_>>().join(","))
    }
}

/// `08:30`.
pub fn format_minute(minute: u32) -> String {
    format!("{:02}:{:02}", minute / 60, minute % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The count at a local time in Berlin, and the next changes without their year and seconds.
    fn forecast(windows: &str, local_time: &str) -> String {
        let windows = windows.replace('}', ", timezone = 'Europe/Berlin' }");
        let text = format!("app = 'shop'\n[process.web]\nschedule = [{windows}]");
        let spec = crate::manifest::parse("nodectl.toml", &text).unwrap().spec;
        let clock = Schedule::new("@daily", find_zone("Europe/Berlin").unwrap()).unwrap();

        let (_, forecast) =
            Forecast::of_app(&spec, clock.parse_time(local_time, false).unwrap()).next().unwrap();
        let changes = forecast.changes.iter().map(|(at, limits)| format!(" {}={}", &at[5..16], limits.min));
        format!("{}{}", forecast.now.min, changes.collect::<String>())
    }

    #[test]
    fn windows_open_and_close_at_local_times() {
        const OFFICE: &str = "{ days = 'mon-fri', start = '08:00', end = '18:00', count = 6 }";
        const CHRISTMAS: &str = "{ start = '0 0 24 12 *', end = '0 0 27 12 *', count = 0 }";

        // 2 January 2026 is a Friday.
        for (windows, now, expected) in [
            (OFFICE, "2026-01-02 07:59", "1 01-02T08:00=6 01-02T18:00=1 01-05T08:00=6"),
            (OFFICE, "2026-01-02 08:00", "6 01-02T18:00=1 01-05T08:00=6 01-05T18:00=1"),
            (OFFICE, "2026-01-02 18:00", "1 01-05T08:00=6 01-05T18:00=1 01-06T08:00=6"),
            (
                "{ days = 'fri', start = '22:00', end = '6:00', count = 3 }",
                "2026-01-03 01:00",
                "3 01-03T06:00=1 01-09T22:00=3 01-10T06:00=1",
            ),
            (
                "{ days = 'weekends', count = 0 }",
                "2026-01-03 12:00",
                "0 01-05T00:00=1 01-10T00:00=0 01-12T00:00=1",
            ),
            (
                &format!("{OFFICE}, {CHRISTMAS}"),
                "2026-12-23 19:00",
                "1 12-24T00:00=0 12-27T00:00=1 12-28T08:00=6",
            ),
        ] {
            assert_eq!(forecast(windows, now), expected, "{windows} at {now}");
        }
    }

    #[test]
    fn daylight_saving_time_neither_repeats_a_window_nor_leaves_it_open() {
        for (start, end, now, expected) in [
            ("02:15", "02:45", "2026-03-29 01:00", "1 03-30T02:15=2 03-30T02:45=1 03-31T02:15=2"),
            ("02:15", "02:45", "2026-03-29 12:00", "1 03-30T02:15=2 03-30T02:45=1 03-31T02:15=2"),
            ("02:30", "06:00", "2026-03-29 01:00", "1 03-29T03:00=2 03-29T06:00=1 03-30T02:30=2"),
            ("02:15", "02:45", "2026-10-25 01:00", "1 10-25T02:15=2 10-25T02:45=1 10-26T02:15=2"),
            ("02:15", "02:45", "2026-10-25T02:30:00+01:00", "1 10-26T02:15=2 10-26T02:45=1 10-27T02:15=2"),
        ] {
            let window = format!("{{ start = '{start}', end = '{end}', count = 2 }}");
            assert_eq!(forecast(&window, now), expected, "{window} at {now}");
        }
    }
}
