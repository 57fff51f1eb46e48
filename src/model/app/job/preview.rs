//! Describes a job's schedule for `validate` and `plan`: its next due times, and likely misreadings.

use super::JobSpec;
use super::schedule::{Schedule, format_time};

const TIMES_SHOWN: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preview {
    /// RFC 3339, with the offset of the job's zone.
    pub next: Vec<String>,
    /// Each is a sentence about the schedule.
    pub warnings: Vec<String>,
}

impl Preview {
    /// `None` if the job has no schedule.
    pub fn of(job: &JobSpec, now_ms: u64) -> Option<Self> {
        let (schedule, expression) = (Schedule::of(job)?, job.schedule.as_ref()?);
        let times = schedule.between(now_ms + 1, u64::MAX).take(TIMES_SHOWN);
        let next = times.map(|due_ms| format_time(due_ms, &job.timezone)).collect();

        let fields: Vec<&str> = expression.split_whitespace().collect();
        let problems = [stepped_day(&fields), every_second(&fields, &schedule), quartz_weekday(&fields)];
        let warnings = problems.into_iter().flatten().map(|problem| format!("{expression:?} {problem}"));

        Some(Self { next, warnings: warnings.collect() })
    }

    /// The due times and the warnings as notes about `subject`, such as `job nightly`.
    pub fn notes(&self, subject: &str) -> Vec<String> {
        let warnings = self.warnings.iter().map(|warning| format!("warning: {subject}: {warning}"));
        std::iter::once(format!("{subject} is next due at {}", self.next.join(", ")))
            .chain(warnings)
            .collect()
    }
}

/// Vixie cron and cronie take any day field that starts with `*` for unrestricted, and then require both.
fn stepped_day(fields: &[&str]) -> Option<String> {
    let [_, _, .., day, _, weekday] = fields else { return None };
    let is_any = |field: &str| matches!(field.split(',').next(), Some("*" | "?"));
    let is_stepped = |field: &str| field.starts_with("*/");

    let differs = (is_stepped(day) || is_stepped(weekday)) && !is_any(day) && !is_any(weekday);
    (differs && !weekday.starts_with('+')).then(|| {
        format!(
            "is due on days that match either the day {day:?} or the weekday {weekday:?}, but Vixie cron \
             and cronie require both; to require both, write the weekday as \"+{weekday}\""
        )
    })
}

/// A sixth field may have been meant as a year, or be a slip.
fn every_second(fields: &[&str], schedule: &Schedule) -> Option<String> {
    let [_, rest @ ..] = fields else { return None };
    schedule.matches_every_second().then(|| {
        format!(
            "has six fields, so the first is the second, and the job is due every second of each matching \
             minute; for one run in such a minute, write {:?}",
            rest.join(" ")
        )
    })
}

/// Six fields with a `?` are the usual form in Quartz, which counts weekdays from 1.
fn quartz_weekday(fields: &[&str]) -> Option<String> {
    let [_, _, _, "?", _, weekday] = fields else { return None };
    weekday.starts_with(|first: char| first.is_ascii_digit()).then(|| {
        "has a numeric weekday, where 1 is Monday, but in Quartz 1 is Sunday; write names such as MON"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ProcessName;

    /// Thursday, 2026-01-01.
    const NOW_MS: u64 = 1_767_225_600_000;

    fn preview(expression: &str) -> Preview {
        let job = JobSpec::new(ProcessName::new("j").unwrap());
        let job = JobSpec { schedule: Some(expression.into()), timezone: "Europe/Berlin".into(), ..job };
        Preview::of(&job, NOW_MS).unwrap()
    }

    #[test]
    fn next_three_times_are_in_the_zone_of_the_job() {
        for (expression, days) in [("0 9 */2 * MON", [1, 3, 5]), ("0 9 */4 * +MON-FRI", [1, 5, 9])] {
            assert_eq!(preview(expression).next, days.map(|day| format!("2026-01-0{day}T09:00:00+01:00")));
        }
    }

    #[test]
    fn only_schedules_that_are_easily_misread_get_a_warning() {
        for (expression, expected) in [
            ("0 9 */2 * MON", Some("\"+MON\"")),
            ("0 0 9 */2 * 1-5", Some("require both")),
            ("0 9 1 * */2", Some("require both")),
            ("* */5 * * * *", Some("write \"*/5 * * * *\"")),
            ("0-59 0 3 * * *", Some("every second")),
            ("0 0 9 ? * 2-6", Some("Quartz")),
            ("0 9 */2 * +MON", None),
            ("0 9 */2 * *", None),
            ("*/5 */2 * * MON", None),
            ("0 9 1 * MON", None),
            ("* * * * *", None),
            ("*/10 * * * * *", None),
            ("0 0 9 ? * MON", None),
            ("@every 1s", None),
            ("@daily", None),
        ] {
            match (&preview(expression).warnings[..], expected) {
                ([], None) => {}
                ([warning], Some(part)) => assert!(warning.contains(part), "{warning}"),
                (warnings, _) => panic!("{expression}: {warnings:?}"),
            }
        }
    }
}
