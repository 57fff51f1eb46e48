//! Parses `[alerts]`.

use super::process::duration;
use super::reader::{Field, Keys, Section};
use crate::app::alert::{APP_RULES, AlertSpec, parse_team};
use crate::syntax::suggest::nearest;
use std::collections::BTreeSet;
use std::time::Duration;

const ALERT_KEYS: Keys =
    Keys { known: &["team", "runbook", "error_ratio", "after", "disable"], later: &[], elsewhere: &[] };

/// Keys that would name a receiver, which only operators may configure.
const RECEIVER_KEYS: [&str; 7] = ["webhook", "slack", "email", "smtp", "url", "receiver", "receivers"];
const RUNBOOK_BYTES_MAX: usize = 500;

pub(super) fn read(top: &Section<'_>) -> Option<AlertSpec> {
    let section = top.get("alerts")?.section("in [alerts]".into(), "{ team = \"payments\" }")?;
    match RECEIVER_KEYS.iter().find_map(|key| section.get(key)) {
        Some(field) => field.fail(
            "is not a manifest key: set team here, and have an operator run \
             `nodectl alert receiver add NAME --team TEAM`",
        ),
        None => section.check_keys(&ALERT_KEYS),
    }

    let text = |key: &str, description: &str, example: &str, parse: fn(&str) -> Result<String, String>| {
        section.get(key).and_then(|field| field.quantity(description, example, parse)).unwrap_or_default()
    };
    let spec = AlertSpec {
        team: text("team", "a team's name", "\"payments\"", parse_team),
        runbook: text("runbook", "a URL", "\"https://wiki.example.com/shop\"", parse_runbook),
        error_basis_points: section
            .get("error_ratio")
            .and_then(|field| field.quantity("a percentage", "\"5%\"", parse_basis_points)),
        after: section
            .get("after")
            .and_then(|field| duration(&field, Duration::ZERO, Duration::from_secs(24 * 3600), "5m")),
        disabled: section.get("disable").map(|field| read_rules(&field)).unwrap_or_default(),
    };

    (spec != AlertSpec::default()).then_some(spec)
}

fn read_rules(field: &Field<'_>) -> BTreeSet<String> {
    let rules = field.strings("a rule's name", "\"error-ratio\"").unwrap_or_default();
    for rule in rules.iter().filter(|rule| !APP_RULES.contains(&rule.as_str())) {
        let hint = match nearest(rule, APP_RULES) {
            Some(suggestion) => format!("did you mean {suggestion:?}?"),
            None => format!("use {}", APP_RULES.join(", ")),
        };
        field.fail(format_args!("names the unknown rule {rule:?}: {hint}"));
    }
    rules.into_iter().collect()
}

/// Percent-encodes the characters that would end a link in a message.
fn parse_runbook(text: &str) -> Result<String, String> {
    let text = text.trim();
    let is_url = text.split_once("://").is_some_and(|(scheme, rest)| {
        matches!(scheme.to_ascii_lowercase().as_str(), "http" | "https") && !rest.is_empty()
    });
    if !is_url || text.contains(char::is_control) {
        return Err(format!(
            "must be an http or https URL, such as \"https://wiki.example.com/shop\"; it is {text:?}"
        ));
    }
    if text.len() > RUNBOOK_BYTES_MAX {
        return Err(format!("is too long: the limit is {RUNBOOK_BYTES_MAX} bytes"));
    }

    let encode =
        |c: char| if " <>|\"`".contains(c) { format!("%{:02X}", u32::from(c)) } else { c.to_string() };
    Ok(text.chars().map(encode).collect())
}

fn parse_basis_points(text: &str) -> Result<u32, String> {
    let parse = || {
        let number = text.strip_suffix('%')?.trim();
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = format!("{whole}{fraction:0<2}");
        let is_plain = fraction.len() <= 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<u32>().ok().filter(|points| is_plain && (1..=10_000).contains(points))
    };
    parse().ok_or_else(|| format!("must be a percentage from \"0.01%\" to \"100%\"; it is {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::parse;

    fn alerts(keys: &str) -> Result<Option<AlertSpec>, String> {
        let text = format!("app = \"shop\"\nimage = \"shop:1\"\n[alerts]\n{keys}\n");
        let manifest = parse("nodectl.toml", &text).map_err(|errors| errors[0].to_string())?;
        Ok(manifest.spec.alerts.clone())
    }

    #[test]
    fn settings_are_normalized() {
        let keys = "team = \"Payments EU\"\nrunbook = \"https://wiki/a b|c\"\nerror_ratio = \"0.5%\"\n\
                    after = \"0s\"\ndisable = \"oom\"";
        let expected = AlertSpec {
            team: "payments eu".into(),
            runbook: "https://wiki/a%20b%7Cc".into(),
            error_basis_points: Some(50),
            after: Some(Duration::ZERO),
            disabled: ["oom".to_owned()].into(),
        };
        assert_eq!(alerts(keys), Ok(Some(expected)));
        assert_eq!(alerts(""), Ok(None));
    }

    #[test]
    fn bad_settings_are_refused_with_their_line_and_fix() {
        for (keys, expected) in [
            ("team = \"<!channel>\"", "such as \"payments\""),
            ("runbook = \"javascript:alert(1)\"", "must be an http or https URL"),
            ("runbook = \"https://a\\nBcc: b\"", "must be an http or https URL"),
            ("error_ratio = \"0%\"", "from \"0.01%\" to \"100%\""),
            ("error_ratio = \"0.05\"", "from \"0.01%\" to \"100%\""),
            ("disable = [\"crashloop\"]", "did you mean \"crash-loop\"?"),
            ("webhook = \"https://example.com\"", "nodectl alert receiver add"),
        ] {
            let error = alerts(keys).unwrap_err();
            assert!(error.contains(expected) && error.contains(":4"), "{keys}: {error}");
        }
    }
}
