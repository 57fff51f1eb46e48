//! `canary = { weight = 5, judge = "errors < 1% and p95 < 500ms", for = "2m" }` of `[deploy]`: the
//! canary's traffic share and success criteria.

use crate::app::canary::{Canary, Condition};
use crate::manifest::parser::process::duration;
use crate::manifest::parser::reader::{Field, Keys, Section};
use crate::syntax::quantity::parse_duration;
use std::time::Duration;

const CANARY_KEYS: Keys = Keys {
    known: &["weight", "judge", "for", "min_requests", "sticky"],
    later: &["steps", "groups", "zones"],
    elsewhere: &[(&["auto_promote", "deadline", "strategy"], "[deploy]")],
};

/// `deadline` is that of the trial stage, within which the verdict must be reached.
pub(in crate::manifest::parser) fn read(field: &Field<'_>, deadline: Duration) -> Canary {
    let mut canary = Canary::default();
    let Some(section) = field.section(field.inside(), "{ weight = 5, for = \"2m\" }") else { return canary };
    section.check_keys(&CANARY_KEYS);
    if let Some(weight) = section.get("weight").and_then(|field| field.integer(1..=99, 5)) {
        canary.weight = weight as u32;
    }

    if let Some(judge) = section
        .get("judge")
        .and_then(|field| field.quantity("conditions", "\"errors < 1% and p95 < 500ms\"", parse_judge))
    {
        canary.judge = judge;
    }

    read_window(&section, field, deadline, &mut canary);
    if let Some(least) = section.get("min_requests").and_then(|field| field.integer(1..=1_000_000_000, 50)) {
        canary.min_requests = least;
    }
    if let Some(sticky) = section.get("sticky").and_then(|field| field.boolean()) {
        canary.sticky = sticky;
    }

    canary
}

fn read_window(section: &Section<'_>, canary_field: &Field<'_>, deadline: Duration, canary: &mut Canary) {
    use crate::syntax::quantity::Span;

    let field = section.get("for");
    if let Some(field) = &field {
        let day = Duration::from_secs(24 * 3600);
        canary.window = duration(field, Duration::from_secs(1), day, "2m").unwrap_or(canary.window);
    }

    if canary.window >= deadline {
        let (window, deadline) = (Span(canary.window), Span(deadline));
        let field = field.as_ref().unwrap_or(canary_field);
        field.fail(format_args!(
            "sets an analysis window of {window}, which does not fit in the [deploy] \
             deadline of {deadline}: raise deadline, or shorten for = \"…\""
        ));
    }
}

/// `errors < 1% and p95 < 500ms`.
fn parse_judge(text: &str) -> Result<Vec<Condition>, String> {
    text.split(" and ").map(|part| parse_condition(part.trim())).collect()
}

fn parse_condition(text: &str) -> Result<Condition, String> {
    let shape = || {
        format!(
            "must be conditions such as \"errors < 1%\" or \"p95 < 500ms\", joined by \"and\"; it is {text:?}"
        )
    };

    let (what, bound) = text.split_once('<').ok_or_else(shape)?;
    let (what, bound) = (what.trim(), bound.trim());
    if what == "errors" {
        let below_ppm = parse_ppm(bound).ok_or_else(|| {
            format!(
                "needs a percentage after \"errors <\", above 0 and at most 100%, such as 1% \
             or 0.5%; it is {bound:?}"
            )
        })?;
        return Ok(Condition::Errors { below_ppm });
    }

    let percentile = what.strip_prefix('p').and_then(|number| number.parse().ok());
    let percentile = percentile.filter(|percentile| (1..=99).contains(percentile)).ok_or_else(shape)?;
    match parse_duration(bound) {
        Ok(below) if !below.is_zero() => Ok(Condition::Latency { percentile, below }),
        _ => Err(format!("needs a duration after \"{what} <\", such as 500ms; it is {bound:?}")),
    }
}

/// Parses a percentage such as `0.5%` into whole parts per million.
fn parse_ppm(text: &str) -> Option<u32> {
    let number = text.strip_suffix('%')?.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) || whole.len() > 3 || fraction.len() > 4 {
        return None;
    }
    let ppm = whole.parse::<u32>().ok()? * 10_000 + format!("{fraction:0<4}").parse::<u32>().ok()?;
    (1..=1_000_000).contains(&ppm).then_some(ppm)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_conditions_are_parsed() {
        let errors = |below_ppm| Condition::Errors { below_ppm };
        let latency = |percentile, ms| Condition::Latency { percentile, below: Duration::from_millis(ms) };
        for (text, expected) in [
            ("errors < 1%", vec![errors(10_000)]),
            ("errors<0.25%", vec![errors(2500)]),
            ("errors < 1% and p95 < 500ms", vec![errors(10_000), latency(95, 500)]),
            ("p50 < 1s and p99 < 2s", vec![latency(50, 1000), latency(99, 2000)]),
        ] {
            assert_eq!(parse_judge(text), Ok(expected), "{text}");
        }

        for text in [
            "",
            "errors",
            "errors > 1%",
            "errors < 1",
            "errors < 0%",
            "errors < 101%",
            "p0 < 1s",
            "p95 < 5",
            "p95 < 0s",
            "errors < 1% or p95 < 1s",
        ] {
            assert!(parse_judge(text).is_err(), "{text}");
        }
    }
}
