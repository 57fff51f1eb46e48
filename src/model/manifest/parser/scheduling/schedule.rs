//! Parses a process's `schedule`.

use crate::app::ProcessSpec;
use crate::app::job::schedule::find_zone;
use crate::app::job::schedule::stored_expression;
use crate::app::schedule::{Days, MINUTES_PER_DAY, Period, Times, Window};
use crate::ids::ProcessName;
use crate::manifest::parser::process::COUNT_MAX;
use crate::manifest::parser::reader::{Field, Keys, Section};
use std::time::Duration;

const KEYS: Keys = Keys {
    known: &["days", "start", "end", "timezone", "count", "min", "max"],
    later: &[],
    elsewhere: &[
        (&["from", "cron", "at"], "start = \"…\""),
        (&["to", "until", "duration"], "end = \"…\""),
        (&["tz"], "timezone = \"…\""),
    ],
};

const EXAMPLE: &str = "{ days = \"mon-fri\", start = \"08:00\", end = \"18:00\", count = 6 }";
/// The scheduler evaluates all of them whenever it plans the app.
const WINDOWS_MAX: usize = 20;
/// The search for a rarer time is slow.
const INTERVAL_MAX: Duration = Duration::from_hours(366 * 24);
const FULL_DAY_NAMES: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// The start or the end of a window.
enum Boundary {
    Minute(u32),
    Cron(String),
}

/// Call after the process's count, placement, volumes and autoscaling policy are read.
pub(in crate::manifest::parser) fn read(
    name: &ProcessName,
    process: &Section<'_>,
    spec: &ProcessSpec,
) -> Vec<Window> {
    let Some(field) = process.get("schedule") else { return Vec::new() };
    let items = field.elements();
    if field.is_string() {
        field.fail(format_args!(
            "must list windows, such as [{EXAMPLE}]; to run a command on a schedule, use [[job]]"
        ));
    } else if items.len() > WINDOWS_MAX {
        field.fail(format_args!("has {} windows; the limit is {WINDOWS_MAX}", items.len()));
    } else if spec.placement.extent.follows_nodes() {
        field.fail("cannot be combined with \"per_zone\" or \"everywhere\", which also set the count");
    } else {
        return items.iter().filter_map(|item| read_window(name, item, spec)).collect();
    }

    Vec::new()
}

fn read_window(name: &ProcessName, item: &Field<'_>, spec: &ProcessSpec) -> Option<Window> {
    let section = item.section(item.inside(), EXAMPLE)?;
    section.check_keys(&KEYS);

    let zone =
        section.get("timezone").and_then(|at| at.quantity("a time zone", "\"Europe/Berlin\"", find_zone));
    let timezone = zone.as_ref().and_then(|zone| zone.iana_name()).unwrap_or("UTC").to_owned();
    let (times, limits) = (read_times(item, &section), read_limits(item, &section, spec));

    let (min, max) = limits?;
    let window = Window { period: Period { times: times?, timezone }, min, max };
    check_window(name, item, spec, &window);
    Some(window)
}

fn read_limits(
    item: &Field<'_>,
    section: &Section<'_>,
    spec: &ProcessSpec,
) -> Option<(Option<u32>, Option<u32>)> {
    let [count, min, max] = ["count", "min", "max"].map(|key| section.get(key));
    let number = |field: &Field<'_>| field.integer(0..=COUNT_MAX.into(), 3).map(|number| number as u32);

    match (&count, min.as_ref().or(max.as_ref())) {
        (Some(count), None) => return number(count).map(|count| (Some(count), Some(count))),
        (Some(_), Some(limit)) => limit.fail("cannot be combined with \"count\": remove one of the two"),
        (None, Some(limit)) if spec.autoscale.is_none() => {
            limit.fail("applies only with autoscale: use count")
        }
        (None, Some(_)) => return Some((min.as_ref().and_then(number), max.as_ref().and_then(number))),
        (None, None) => item.fail("has a window without a count: add count, or min or max with autoscale"),
    }
    None
}

fn check_window(name: &ProcessName, item: &Field<'_>, spec: &ProcessSpec, window: &Window) {
    let (limits, is_autoscaled) = (spec.limits_in(Some(window)), spec.autoscale.is_some());
    // `web` gets its port from the image.
    let can_wake = spec.port.is_some() || name.as_str() == "web";

    let problem = if limits.max < limits.min {
        "has a window whose max is below its min"
    } else if limits.max > 1 && spec.placement.exclusive {
        "allows more than one instance, but the process is exclusive"
    } else if is_autoscaled && limits.max > 1 && spec.volumes().next().is_some() {
        "allows more than one instance, but an autoscaled process with a volume needs max = 1"
    } else if is_autoscaled && limits.min == 0 && !can_wake {
        "allows 0 instances, but no request can wake an autoscaled process without a port: use at least 1"
    } else if is_autoscaled && limits.max == 0 {
        "cannot switch off an autoscaled process: set min = 0, and it sleeps while it gets no requests"
    } else {
        return;
    };
    item.fail(problem);
}

fn read_times(item: &Field<'_>, section: &Section<'_>) -> Option<Times> {
    let days_field = section.get("days");
    let days = days_field.as_ref().map_or(Some(Days::ALL), read_days);
    let (start, end) = match (section.get("start"), section.get("end")) {
        (Some(start), Some(end)) => (read_boundary(&start), read_boundary(&end)),
        (None, None) if days_field.is_some() => {
            (Some(Boundary::Minute(0)), Some(Boundary::Minute(MINUTES_PER_DAY)))
        }
        _ => {
            item.fail(format_args!("has a window that needs both start and end, such as {EXAMPLE}"));
            return None;
        }
    };

    let problem = match (start?, end?, days?) {
        (Boundary::Minute(MINUTES_PER_DAY), ..) => "has a window that starts at 24:00: use 00:00",
        (Boundary::Minute(start), Boundary::Minute(end), Days::ALL) if start == end % MINUTES_PER_DAY => {
            "has a window that never ends: limit its days or times"
        }
        (Boundary::Minute(start_minute), Boundary::Minute(end_minute), days) => {
            return Some(Times::Weekly { days, start_minute, end_minute });
        }
        (Boundary::Cron(_), Boundary::Cron(_), _) if days_field.is_some() => {
            "has a window with both days and cron expressions: write the days in the expressions"
        }
        (Boundary::Cron(start), Boundary::Cron(end), _) if start == end => {
            "has a window that ends when it starts"
        }
        (Boundary::Cron(start), Boundary::Cron(end), _) => return Some(Times::Cron { start, end }),
        _ => "has a window that mixes a time of day with a cron expression: use one kind for start and end",
    };
    item.fail(problem);
    None
}

fn read_boundary(field: &Field<'_>) -> Option<Boundary> {
    // TOML has a type for times of day, which needs no quotes.
    let text =
        if field.is_string() { field.string("a time", "\"08:00\"")? } else { field.as_written() }.trim();
    if let Some(minute) = parse_minute(text) {
        return Some(Boundary::Minute(minute));
    }

    let fields: Vec<&str> = text.split_whitespace().collect();
    if !field.is_string() || (fields.len() < 3 && !text.starts_with('@')) {
        field.fail(format_args!(
            "must be a time of day, such as \"08:00\", or a cron expression; it is {text:?}"
        ));
        return None;
    }
    match field.cache().schedule_interval(text) {
        Ok(Some(interval)) if interval <= INTERVAL_MAX => {
            return Some(Boundary::Cron(stored_expression(text)));
        }
        Ok(_) => field.fail(format_args!("must occur at least once a year; {text:?} does not")),
        Err(problem) => field.fail(problem),
    }
    None
}

/// Reads `8:30`, `08:30:00`, `24:00` or `6pm` as minutes after midnight.
fn parse_minute(text: &str) -> Option<u32> {
    let text = text.to_ascii_lowercase();
    let halves = [("am", 0), ("pm", 12)];
    let half =
        halves.into_iter().find_map(|(suffix, hours)| Some((text.strip_suffix(suffix)?.trim_end(), hours)));
    let digits = half.map_or(text.as_str(), |(digits, _)| digits);
    let parts: Vec<u32> =
        digits.split(':').map(|part| part.parse::<u8>().ok().map(u32::from)).collect::<Option<_>>()?;

    let (hour, minute) = match parts[..] {
        [hour] if half.is_some() => (hour, 0),
        [hour, minute] | [hour, minute, 0] if minute < 60 => (hour, minute),
        _ => return None,
    };
    let hour = match half {
        Some((_, hours)) => (1..=12).contains(&hour).then_some(hour % 12 + hours)?,
        None => hour,
    };
    Some(hour * 60 + minute).filter(|minute| *minute <= MINUTES_PER_DAY)
}

fn read_days(field: &Field<'_>) -> Option<Days> {
    let text = field.strings("weekdays", "\"mon-fri\"")?.join(",");
    let days =
        text.split(',').try_fold(0, |days, part| Some(days | parse_days(&part.trim().to_ascii_lowercase())?));
    if days.is_none() {
        field.fail(format_args!("must name weekdays, such as \"mon-fri\" or \"sat,sun\"; it is {text:?}"));
    }
    days.map(Days)
}

/// Reads one day or a range, which may wrap around the week.
fn parse_days(text: &str) -> Option<u32> {
    let (first, last) = match text {
        "weekdays" => ("mon", "fri"),
        "weekend" | "weekends" => ("sat", "sun"),
        "daily" | "*" => ("mon", "sun"),
        _ => text.split_once('-').unwrap_or((text, text)),
    };
    let index = |name: &str| FULL_DAY_NAMES.iter().position(|day| name.len() >= 3 && day.starts_with(name));

    let (first, last) = (index(first.trim())?, index(last.trim())?);
    Some((0..=(last + 7 - first) % 7).fold(0, |days, offset| days | (1 << ((first + offset) % 7))))
}

#[cfg(test)]
mod tests {
    fn parse(lines: &str) -> Result<String, String> {
        match crate::manifest::parse("f", &format!("app = 'shop'\n[process.web]\n{lines}")) {
            Ok(manifest) => {
                let spec = manifest.spec.processes.values().next().unwrap();
                Ok(format!("{}: {}", spec.schedule[0].period, spec.limits_in(spec.schedule.first())))
            }
            Err(errors) => Err(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")),
        }
    }

    #[test]
    fn windows_are_read_in_their_usual_spellings() {
        const AUTOSCALE: &str = "autoscale = { min = 2, max = 5 }";

        for (window, other, expected) in [
            (
                "days = 'Mon-Fri', start = '8:00', end = '6pm', count = 6",
                "",
                "mon-fri 08:00 to 18:00 UTC: 6 instances",
            ),
            (
                "days = ['friday-mon', 'wed'], count = 0",
                "",
                "mon,wed,fri-sun 00:00 to 24:00 UTC: 0 instances",
            ),
            ("start = 22:00:00, end = '12 AM', count = 1", "", "mon-sun 22:00 to 00:00 UTC: 1 instance"),
            (
                "start = '0  8 1 * *', end = '@weekly', timezone = 'asia/tokyo', count = 2",
                "",
                "\"0 8 1 * *\" to \"@weekly\" Asia/Tokyo: 2 instances",
            ),
            ("days = 'sun', min = 0", AUTOSCALE, "sun 00:00 to 24:00 UTC: 0 to 5 instances"),
            ("days = 'sun', min = 8", AUTOSCALE, "sun 00:00 to 24:00 UTC: 8 instances"),
            ("days = 'sun', max = 1", AUTOSCALE, "sun 00:00 to 24:00 UTC: 1 instance"),
        ] {
            assert_eq!(parse(&format!("schedule = [{{ {window} }}]\n{other}")).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_window_that_cannot_work_is_refused_with_its_line() {
        for (window, other, expected) in [
            ("days = 'sun'", "", "without a count"),
            ("days = 'sun', min = 1", "", "only with autoscale"),
            ("days = 'sun', min = 3, max = 2", "autoscale.max = 5", "max is below its min"),
            ("days = 'sun', count = 0", "autoscale.max = 5", "set min = 0"),
            ("days = 'sun', count = 2", "exclusive = true", "is exclusive"),
            ("days = 'sun', count = 2", "everywhere = true", "also set the count"),
            ("days = 'so', count = 2", "", "must name weekdays"),
            ("days = [], count = 2", "", "must name weekdays"),
            ("days = 'daily', count = 2", "", "never ends"),
            ("days = 'sun', timezone = 'Berlin', count = 2", "", "Europe/Berlin"),
            ("start = '08:00', count = 2", "", "both start and end"),
            ("start = '25:00', end = '8:00', count = 2", "", "must be a time of day"),
            ("start = 8, end = '9:00', count = 2", "", "must be a time of day"),
            ("start = '8:00', end = '0 9 * * *', count = 2", "", "mixes"),
            ("start = '0 0 29 2 *', end = '@daily', count = 2", "", "once a year"),
            ("start = '61 * * * *', end = '@daily', count = 2", "", "not a valid minute"),
        ] {
            let error = parse(&format!("schedule = [{{ {window} }}]\n{other}")).unwrap_err();
            assert!(error.starts_with("f:3:") && error.contains(expected), "{window}: {error}");
        }
    }
}
