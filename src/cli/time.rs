//! Reads times and dates. Every command accepts the same forms; [`Purpose`] holds the defaults for the parts that a
//! form leaves open, [`Caller`] the zone and the refusals, and [`At::explain`] tells the user the result.

use crate::output::Out;
use crate::output::units::{self, parse_duration};
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use nodectl_model::time_zones;
use regex::Regex;
use std::io::{self, IsTerminal};

const EXPECTED: &str = "expected a time such as 5m, \"2 days ago\", yesterday, 14:30, 2026-03-01, \
    \"2026-03-01 14:30 Europe/Berlin\" or 2026-03-01T14:30:00Z";

/// A day, a time of day, an offset and the name of a zone, each optional, in lower case.
const FORM: &str = "^(?<day>today|yesterday|[0-9]{4}[-/][0-9]{1,2}[-/][0-9]{1,2}|[0-9]{8})?\
    (?:(?:t| *(?:at +)?)(?<clock>[0-9][0-9:.]*(?: *[ap]m\\b)?))? *(?<offset>[-+][0-9:]+)? *(?<zone>[a-z][!-~]*)?$";

/// The clocks of a client and the cluster may differ by this much.
const SKEW: SignedDuration = SignedDuration::from_secs(60);

/// The use of a time, which decides which end of a day or a minute it means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purpose {
    /// The start of a search of logs, events or the audit log.
    Since,
    /// The end of that search, which may be in the future.
    Until,
    /// The end of the day, minute or second, so that a time copied from a list selects that backup.
    Backup,
    /// The end of a day, but the start of a minute: a restore to 14:30 must exclude a mistake at 14:30:20.
    Database,
    /// As `Database`, but a second includes its backups.
    Cluster,
    /// The start of a period in a job's zone.
    JobFrom(TimeZone),
    /// The end of that period, which includes its last day.
    JobTo(TimeZone),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct At {
    /// Microseconds since 1970; `u64::MAX` asks a restore for its newest data.
    pub us: u64,
    /// The text had no zone or no time of day.
    is_inferred: bool,
    /// The offset of the zone in which the text was read.
    offset: Offset,
}

/// The reason that a time is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{}", EXPECTED)]
    Unreadable,
    #[error(
        "this machine is not in UTC, so a script must name the time's zone, such as \"{text} UTC\" or \"{text} {zone}\""
    )]
    MissingZone { text: String, zone: String },
    #[error("{0} is in the future")]
    Future(String),
}

/// The person or script that gave a time.
struct Caller {
    zone: TimeZone,
    /// A person sees how the time was understood.
    is_at_terminal: bool,
    now: Timestamp,
}

impl At {
    pub fn from_ms(ms: u64) -> Self {
        Self { us: ms.saturating_mul(1000), is_inferred: false, offset: Offset::UTC }
    }

    pub fn ms(self) -> u64 {
        if self.us == u64::MAX { self.us } else { self.us / 1000 }
    }

    /// Prints the time as it was understood, if its text left something open.
    pub fn explain(at: Option<Self>, flag: &str, out: &Out) {
        if let Some(at) = at.filter(|at| at.is_inferred) {
            out.note(format!("{flag} is read as {}", at.describe(&local_zone())));
        }
    }

    /// In UTC, and also in the zone of the text if that is another.
    fn describe(self, local: &TimeZone) -> String {
        let utc = units::rfc3339(self.ms());
        let Some(time) = self.timestamp().filter(|_| self.offset != Offset::UTC) else { return utc };
        let zone =
            if local.to_offset(time) == self.offset { local.clone() } else { TimeZone::fixed(self.offset) };
        format!("{utc} ({})", time.to_zoned_datetime(zone).strftime("%Y-%m-%d %H:%M:%S %Z"))
    }

    /// `None` for the newest data.
    fn timestamp(self) -> Option<Timestamp> {
        Timestamp::from_microsecond(self.us.try_into().ok()?).ok()
    }

    fn exact(time: Timestamp) -> Self {
        Self { us: time.as_microsecond().try_into().unwrap_or(0), is_inferred: false, offset: Offset::UTC }
    }

    fn in_zone(time: Timestamp, zone: &TimeZone, is_inferred: bool) -> Self {
        Self { is_inferred, offset: zone.to_offset(time), ..Self::exact(time) }
    }
}

/// The parser of `--since`.
pub fn parse_since(text: &str) -> Result<At, Error> {
    Purpose::Since.parse(text)
}

/// The parser of `--until`.
pub fn parse_until(text: &str) -> Result<At, Error> {
    Purpose::Until.parse(text)
}

impl Purpose {
    pub fn parse(&self, text: &str) -> Result<At, Error> {
        let is_at_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
        self.parse_for(text.trim(), &Caller { zone: local_zone(), is_at_terminal, now: Timestamp::now() })
    }

    fn parse_for(&self, text: &str, caller: &Caller) -> Result<At, Error> {
        let at = self.read(text, caller).ok_or(Error::Unreadable)?;

        // Nobody sees how a script's time was understood, and version 0.7 read it as UTC.
        if self.is_restore() && !caller.is_at_terminal && self.depends_on_zone(text, caller) {
            let zone = caller.zone.iana_name().map_or_else(|| at.offset.to_string(), str::to_owned);
            return Err(Error::MissingZone { text: text.to_owned(), zone });
        }

        let is_future = at.timestamp().is_some_and(|time| time.duration_since(caller.now) > SKEW);
        if is_future && (self.is_restore() || *self == Self::Since) {
            return Err(Error::Future(at.describe(&caller.zone)));
        }
        Ok(at)
    }

    /// Whether the text has no zone, while the caller's differs from UTC in summer or in winter.
    fn depends_on_zone(&self, text: &str, caller: &Caller) -> bool {
        let read_in = |zone: TimeZone| self.read(text, &Caller { zone, ..*caller });
        let lacks_zone = read_in(TimeZone::UTC) != read_in(TimeZone::fixed(Offset::constant(1)));

        let differs_after = |days: i64| {
            let time = caller.now.checked_add(SignedDuration::from_hours(24 * days));
            time.is_ok_and(|time| caller.zone.to_offset(time) != Offset::UTC)
        };
        lacks_zone && [0, 122, 244].into_iter().any(differs_after)
    }

    fn is_restore(&self) -> bool {
        matches!(self, Self::Backup | Self::Database | Self::Cluster)
    }

    fn is_search(&self) -> bool {
        matches!(self, Self::Since | Self::Until)
    }

    fn read(&self, text: &str, caller: &Caller) -> Option<At> {
        let now = caller.now;
        let lower = text.to_lowercase();
        if matches!(lower.as_str(), "now" | "latest") {
            return Some(if self.is_restore() { At::from_ms(u64::MAX) } else { At::exact(now) });
        }
        if let Some(ago) = parse_duration(lower.trim_start_matches('-').trim_end_matches("ago")) {
            return Some(At::exact(now.checked_sub(ago).unwrap_or(Timestamp::UNIX_EPOCH)));
        }
        if let Some(time) = read_unix_time(text) {
            return Some(At::exact(time));
        }

        self.read_civil(&lower, caller).or_else(|| self.read_iso_8601(text, caller))
    }

    fn read_civil(&self, text: &str, caller: &Caller) -> Option<At> {
        let now = caller.now;
        let parts = Regex::new(FORM).expect("a valid pattern").captures(text)?;
        let [day, clock, offset, zone] =
            ["day", "clock", "offset", "zone"].map(|name| parts.name(name).map(|part| part.as_str()));

        let is_date_alone = clock.is_none() && day?.starts_with(|c: char| c.is_ascii_digit());
        let is_inferred = clock.is_none() || offset.or(zone).is_none();
        let zone = match (offset, zone) {
            (Some(offset), _) => read_offset(offset)?,
            (None, Some("z")) => TimeZone::UTC,
            (None, Some(name)) => time_zones::database().get(name).ok()?,
            (None, None) if is_date_alone && self.is_search() && !caller.is_at_terminal => TimeZone::UTC,
            (None, None) => self.zone(caller),
        };

        let time = match (clock, self) {
            (Some(clock), _) => self.read_clock(clock)?,
            (None, Self::Since | Self::Until | Self::JobFrom(_)) => Time::midnight(),
            (None, _) => Time::constant(23, 59, 59, 999_000_000),
        };
        let on = |date: Date| zone.to_timestamp(date.to_datetime(time)).ok();

        // A time alone is its last occurrence, unless it is only a little ahead: `--until 15:00` at five to three.
        let today = zone.to_datetime(now).date();
        let ahead_max_seconds = if self.is_search() { 3600 } else { 60 };
        let date = match day {
            Some("today") => today,
            None if on(today)?.duration_since(now).as_secs() <= ahead_max_seconds => today,
            Some("yesterday") | None => today.yesterday().ok()?,
            Some(date) => {
                Date::strptime("%Y-%m-%d", date.replace('/', "-")).or_else(|_| date.parse()).ok()?
            }
        };

        // A day that has begun is not in the future, although its end is.
        let mut time = on(date)?;
        if self.is_restore() && clock.is_none() && date == today {
            time = time.min(now);
        }
        Some(At::in_zone(time, &zone, is_inferred))
    }

    /// Reads `14:30`, `14:30:05` or `2pm`. A time with a fraction is exact.
    fn read_clock(&self, clock: &str) -> Option<Time> {
        let clock = clock.replace(' ', "");
        if clock.contains('.') {
            return Time::strptime("%H:%M:%S%.f", &clock).ok();
        }

        let formats = ["%H:%M", "%H:%M:%S", "%I%p", "%I:%M%p", "%I:%M:%S%p"];
        let start = formats.into_iter().find_map(|format| Time::strptime(format, &clock).ok())?;
        let included_ms = match self {
            Self::Backup if clock.matches(':').count() < 2 => 59_999,
            Self::Backup | Self::Cluster => 999,
            _ => 0,
        };
        start.checked_add(SignedDuration::from_millis(included_ms)).ok()
    }

    /// The rarer forms, such as `20260301T143000Z`.
    fn read_iso_8601(&self, text: &str, caller: &Caller) -> Option<At> {
        match text.parse::<Timestamp>() {
            Ok(time) => Some(At::exact(time)),
            Err(_) => {
                let zone = self.zone(caller);
                Some(At::in_zone(zone.to_timestamp(text.parse::<DateTime>().ok()?).ok()?, &zone, true))
            }
        }
    }

    fn zone(&self, caller: &Caller) -> TimeZone {
        match self {
            Self::JobFrom(zone) | Self::JobTo(zone) => zone.clone(),
            _ => caller.zone.clone(),
        }
    }
}

/// Seconds or milliseconds. A short number is more likely a duration without its unit.
fn read_unix_time(text: &str) -> Option<Timestamp> {
    let number = text.strip_prefix('@').unwrap_or(text).parse::<f64>().ok()?;
    match number {
        1e9..1e10 => Timestamp::from_millisecond((number * 1000.0).round() as i64).ok(),
        1e12..1e13 => Timestamp::from_millisecond(number as i64).ok(),
        _ => None,
    }
}

/// `+02:00`, `-0500` or `+01`.
fn read_offset(text: &str) -> Option<TimeZone> {
    let midnight: Timestamp = format!("1970-01-01T00:00{text}").parse().ok()?;
    Some(TimeZone::fixed(Offset::from_seconds(-i32::try_from(midnight.as_second()).ok()?).ok()?))
}

/// This machine's zone, or else UTC.
fn local_zone() -> TimeZone {
    let named = std::env::var("TZ").ok().and_then(|name| {
        let name = name.trim_start_matches(':');
        time_zones::database().get(name).or_else(|_| TimeZone::posix(name)).ok()
    });
    let system = || TimeZone::tzif("local", &std::fs::read("/etc/localtime").ok()?).ok();
    named.or_else(system).unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn berlin() -> TimeZone {
        time_zones::database().get("Europe/Berlin").unwrap()
    }

    fn purposes() -> [Purpose; 6] {
        use Purpose::*;
        [Until, Backup, Database, Cluster, JobFrom(berlin()), JobTo(berlin())]
    }

    fn read(purpose: &Purpose, text: &str) -> Option<At> {
        purpose.read(text, &caller(if purpose.is_restore() { "UTC" } else { "Europe/Berlin" }, false))
    }

    fn caller(zone: &str, is_at_terminal: bool) -> Caller {
        Caller {
            zone: time_zones::database().get(zone).unwrap(),
            is_at_terminal,
            now: "2026-11-21T13:00:00Z".parse().unwrap(),
        }
    }

    fn shown(purpose: &Purpose, text: &str) -> String {
        units::rfc3339(read(purpose, text).expect(text).ms())
    }

    #[test]
    fn complete_times_mean_the_same_second_in_every_command() {
        let texts = "90m|1h30m|1.5h|-90m|90 minutes ago|1 Hour 30 min|1795260600|@1795260600.0|1795260600000|\
            2026-11-21T11:30:00Z|2026-11-21 11:30:00z|2026/11/21 11:30:00 UTC|20261121T113000Z|\
            2026-11-21T13:30:00+02:00|2026-11-21 06:30:00 -0500|today at 12:30:00 CET|6:30:00 America/New_York";
        for purpose in purposes() {
            for text in texts.split('|') {
                assert_eq!(&shown(&purpose, text)[..19], "2026-11-21T11:30:00", "{text} for {purpose:?}");
                assert!(!read(&purpose, text).unwrap().is_inferred, "{text}");
            }
        }
    }

    #[test]
    fn incomplete_times_of_scripts_keep_their_released_meaning() {
        let [search, backup, database, cluster, from, to] = &purposes();
        for (purpose, text, expected) in [
            (search, "Today 2:00 PM", "11-21T13:00:00.000"),
            (search, "2026-11-21T14:00", "11-21T13:00:00.000"),
            (search, "14:30", "11-21T13:30:00.000"),
            (search, "14:30:05", "11-21T13:30:05.000"),
            (search, "23:15", "11-20T22:15:00.000"),
            (search, "yesterday", "11-19T23:00:00.000"),
            (search, "2026-11-20", "11-20T00:00:00.000"),
            (backup, "Yesterday", "11-20T23:59:59.999"),
            (backup, "yesterday at 6pm", "11-20T18:00:59.999"),
            (backup, "today 9:05", "11-21T09:05:59.999"),
            (backup, "13:30", "11-20T13:30:59.999"),
            (backup, "2026-03-01", "03-01T23:59:59.999"),
            (backup, "2026-03-01 14:30:05", "03-01T14:30:05.999"),
            (backup, "2026-03-01 14:30:05.250", "03-01T14:30:05.250"),
            (database, "10:00", "11-21T10:00:00.000"),
            (database, "10:00:05", "11-21T10:00:05.000"),
            (database, "2026-03-01", "03-01T23:59:59.999"),
            (cluster, "10:00", "11-21T10:00:00.999"),
            (from, "2026-03-01", "02-28T23:00:00.000"),
            (to, "2026-03-01", "03-01T22:59:59.999"),
            (to, "2026-03-01T14", "03-01T13:00:00.000"),
        ] {
            assert_eq!(shown(purpose, text), format!("2026-{expected}Z"), "{text} for {purpose:?}");
            assert!(read(purpose, text).unwrap().is_inferred, "{text}");
        }
    }

    #[test]
    fn restores_keep_the_microseconds_of_postgres_and_take_now_as_the_newest() {
        assert_eq!(
            read(&Purpose::Database, "2026-11-21 11:00:05.123456+01").unwrap().us,
            1_795_255_205_123_456
        );
        assert_eq!(read(&Purpose::Backup, "now").unwrap().ms(), u64::MAX);
        assert_eq!(shown(&Purpose::Until, "now"), "2026-11-21T13:00:00.000Z");
    }

    #[test]
    fn terminal_gives_every_command_the_local_time_and_shows_the_zone() {
        let tokyo = caller("Asia/Tokyo", true);
        let described =
            |purpose: Purpose, text: &str| purpose.parse_for(text, &tokyo).unwrap().describe(&tokyo.zone);
        for purpose in [Purpose::Since, Purpose::Until, Purpose::Database] {
            assert_eq!(described(purpose, "21:00"), "2026-11-21T12:00:00.000Z (2026-11-21 21:00:00 JST)");
        }
        assert_eq!(
            described(Purpose::Since, "2026-11-20"),
            "2026-11-19T15:00:00.000Z (2026-11-20 00:00:00 JST)"
        );
        assert_eq!(described(Purpose::Backup, "today"), "2026-11-21T13:00:00.000Z (2026-11-21 22:00:00 JST)");
    }

    #[test]
    fn script_outside_utc_must_name_the_zone_of_a_restore() {
        for purpose in [Purpose::Backup, Purpose::Database, Purpose::Cluster] {
            for zone in ["Asia/Tokyo", "Europe/London"] {
                let script = caller(zone, false);
                for text in ["10:00", "yesterday", "today", "2026-11-20", "2026-11-20T10:00:00"] {
                    assert!(
                        purpose
                            .parse_for(text, &script)
                            .unwrap_err()
                            .to_string()
                            .contains("name the time's zone"),
                        "{text}"
                    );
                    assert!(purpose.parse_for(text, &caller("UTC", false)).is_ok(), "{text}");
                }
                for text in [
                    "10m ago",
                    "now",
                    "10:00 UTC",
                    "yesterday UTC",
                    "2026-11-20T10:00:00+09:00",
                    "1795260600",
                ] {
                    assert!(purpose.parse_for(text, &script).is_ok(), "{text}");
                }
            }
        }
        assert!(Purpose::Since.parse_for("10:00", &caller("Asia/Tokyo", false)).is_ok());
    }

    #[test]
    fn only_the_end_of_a_search_may_be_in_the_future() {
        let person = caller("UTC", true);
        for purpose in [Purpose::Since, Purpose::Backup, Purpose::Database, Purpose::Cluster] {
            assert!(
                purpose
                    .parse_for("today 13:05", &person)
                    .unwrap_err()
                    .to_string()
                    .ends_with("is in the future")
            );
            assert!(purpose.parse_for("today 13:00", &person).is_ok());
        }
        assert!(Purpose::Until.parse_for("today 13:05", &person).is_ok());
    }

    #[test]
    fn ambiguous_and_impossible_times_are_refused() {
        let texts = "|10|h|1e9s|25:00|13pm|2026-02-30|03/01/2026|14:00 Mars|UTC|+01:00|soon|nan|é";
        for purpose in purposes() {
            texts.split('|').for_each(|text| assert_eq!(read(&purpose, text), None, "{text}"));
        }
    }
}
