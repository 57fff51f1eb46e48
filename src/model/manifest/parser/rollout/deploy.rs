//! Parses `[deploy]`, the rollout strategy. Its `release_command` is read in `release.rs`.

use super::canary;
use crate::app::canary::Canary;
use crate::app::{DeployPolicy, Share, Strategy};
use crate::backup::restore_point::TIMEOUT_MAX;
use crate::manifest::parser::networking::network::read_dependencies;
use crate::manifest::parser::process::duration;
use crate::manifest::parser::reader::{Field, Keys, Section};
use crate::syntax::quantity::{Span, parse_percent};
use std::time::Duration;

pub(crate) const DEPLOY_KEYS: Keys = Keys {
    known: &[
        "strategy",
        "max_surge",
        "max_unavailable",
        "deadline",
        "auto_revert",
        "watch",
        "auto_promote",
        "canary",
        "release_command",
        "rehearse",
        "rehearsal_depends_on",
        "restore_point_timeout",
    ],
    later: &["groups", "gates", "bluegreen", "pause", "zones"],
    elsewhere: &[(&["weight", "judge", "min_requests", "sticky"], "canary = { … }")],
};

/// The policy, and which of its values are defaults.
pub(in crate::manifest::parser) fn read(section: &Section<'_>) -> (DeployPolicy, Vec<String>) {
    section.check_keys(&DEPLOY_KEYS);
    let mut policy = DeployPolicy::default();
    let mut defaults = Vec::new();
    match section.get("strategy") {
        Some(field) => policy.strategy = strategy(&field).unwrap_or(policy.strategy),
        None => defaults.push("strategy rolling".into()),
    }
    if let Some(field) = section.get("max_surge") {
        policy.max_surge = share(&field).unwrap_or(policy.max_surge);
        only_rolling(&field, policy.strategy);
    }
    if let Some(field) = section.get("max_unavailable") {
        policy.max_unavailable = share(&field).unwrap_or(policy.max_unavailable);
        only_rolling(&field, policy.strategy);
    }

    let is_zero = |share| matches!(share, Share::Count(0) | Share::Percent(0));
    if is_zero(policy.max_surge) && is_zero(policy.max_unavailable) {
        let field = section.get("max_surge").or_else(|| section.get("max_unavailable"));
        if let Some(field) = field.filter(|_| matches!(policy.strategy, Strategy::Rolling | Strategy::Canary))
        {
            field.fail("and max_unavailable cannot both be 0: nothing could ever be replaced");
        }
    }

    match section.get("deadline") {
        Some(field) => {
            let day = Duration::from_secs(24 * 3600);
            policy.deadline = duration(&field, Duration::from_secs(1), day, "5m").unwrap_or(policy.deadline);
        }
        None => defaults.push("deadline 5m".into()),
    }

    if let Some(auto_revert) = section.get("auto_revert").and_then(|field| field.boolean()) {
        policy.auto_revert = auto_revert;
    }

    if let Some(field) = section.get("watch") {
        policy.watch = duration(&field, Duration::ZERO, Duration::from_secs(3600), "1m");
    }

    if let Some(field) = section.get("restore_point_timeout") {
        policy.restore_point_timeout = duration(&field, Duration::ZERO, TIMEOUT_MAX, "10m");
    }

    policy.rehearse = section.get("rehearse").and_then(|field| field.boolean()).unwrap_or(false);
    if let Some(field) = section.get("rehearsal_depends_on") {
        policy.rehearsal_depends_on = read_dependencies(&field, None).into_keys().collect();
        if !policy.rehearse {
            field.fail("requires rehearse = true: set that, or remove it");
        }
    }

    if let Some(field) = section.get("auto_promote") {
        policy.auto_promote = field.boolean().unwrap_or(policy.auto_promote);
        if !policy.strategy.tries_first() {
            field.fail("requires strategy \"canary\" or \"bluegreen\": set one, or remove it");
        }
    }

    let canary = section.get("canary");
    match (policy.strategy, canary) {
        (Strategy::Canary, Some(field)) => policy.canary = Some(canary::read(&field, policy.deadline)),
        (Strategy::Canary, None) => {
            let canary = Canary::default();
            if let Some(field) = section.get("deadline").filter(|_| canary.window >= policy.deadline) {
                let window = Span(canary.window);
                field.fail(format_args!(
                    "expires before the canary analysis ends, after {window}: raise it, or \
                     set canary = {{ for = \"…\" }}"
                ));
            }
            defaults.push("canary 5% for 2m, errors < 1%".into());
            policy.canary = Some(canary);
        }
        (_, Some(field)) => field.fail("requires strategy = \"canary\": set that, or remove it"),
        (_, None) => {}
    }

    (policy, defaults)
}

fn strategy(field: &Field<'_>) -> Option<Strategy> {
    match field.string("a strategy", "\"rolling\"")? {
        "rolling" => Some(Strategy::Rolling),
        "recreate" => Some(Strategy::Recreate),
        "bluegreen" => Some(Strategy::BlueGreen),
        "canary" => Some(Strategy::Canary),
        other => {
            field.fail(format_args!(
                "must be \"rolling\", \"recreate\", \"bluegreen\" or \"canary\"; it is {other:?}"
            ));
            None
        }
    }
}

fn share(field: &Field<'_>) -> Option<Share> {
    if field.is_integer() {
        let count = field.integer(0..=crate::manifest::parser::process::COUNT_MAX.into(), 1)?;
        return u32::try_from(count).ok().map(Share::Count);
    }
    field.quantity("a number of instances, such as 1, or a percentage", "\"25%\"", parse_percent)
}

fn only_rolling(field: &Field<'_>, strategy: Strategy) {
    match strategy {
        Strategy::Recreate => {
            field.fail("cannot be used with strategy \"recreate\", which stops everything first: remove it");
        }
        Strategy::BlueGreen => {
            field
                .fail("cannot be used with strategy \"bluegreen\", which starts everything first: remove it");
        }
        Strategy::Rolling | Strategy::Canary => {}
    }
}
