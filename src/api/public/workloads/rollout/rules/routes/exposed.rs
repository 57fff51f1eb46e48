//! Refuses routes that bypass a protection, or ask for a password over plain HTTP, and warns of those that may stay.
//! `model::routes::exposure` decides.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::refusals::exposed_routes;
use crate::public::workloads::rollout::rules::{Candidate, Occasion};
use nodectl_model::app::describe::differences;
use nodectl_model::finding::Finding;
use nodectl_model::routes::exposure;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let refused_on = |occasion| exposed_routes::refused_between(state, state, key, spec, occasion);

    let refused = match candidate.occasion {
        Occasion::Comparison | Occasion::Rollback => Vec::new(),
        _ if input.changes_only_settings || changes_only_variables(candidate) => {
            refused_on(exposure::Occasion::Edit)
        }
        _ => refused_on(exposure::Occasion::Deploy),
    };
    // The build may give the same image, and the deploy then changes only variables.
    let is_provisional = candidate.is_unbuilt() && refused_on(exposure::Occasion::Edit).is_empty();

    let mut findings = Vec::new();
    for text in &refused {
        findings.push(Finding { is_provisional, ..Finding::conflict(key, text) });
    }
    for text in exposed_routes::describe(state, key, spec).into_iter().filter(|text| !refused.contains(text))
    {
        findings.push(Finding::warning(key, text));
    }
    findings
}

/// `apply`, Compose and `deploy -e` change a variable or a secret by a deploy.
fn changes_only_variables(candidate: &Candidate<'_>) -> bool {
    let Candidate { state, spec, image, .. } = *candidate;
    let active = candidate.app().and_then(|app| state.active_release(app));
    let Some(active) = active.filter(|it| it.image == *image && it.spec.routes == spec.routes) else {
        return false;
    };

    let is_variable = |key: &str| key.split('.').any(|part| matches!(part, "env" | "secrets"));
    let changes = differences(Some(&active.spec), spec);
    !changes.is_empty() && changes.iter().all(|change| is_variable(&change.key))
}
