//! Refuses routes that bypass a protection, or ask for a password over plain HTTP, and warns of those that may stay.
//! `model::routes::exposure` decides.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::refusals::exposed_routes;
use crate::public::workloads::rollout::rules::{Candidate, Occasion};
use nodectl_model::app::RouteSpec;
use nodectl_model::app::describe::differences;
use nodectl_model::finding::Finding;
use nodectl_model::routes::exposure;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let refused_on = |occasion| exposed_routes::refused_between(state, state, key, spec, occasion);

    let is_edit = input.changes_only_settings || changes_only_variables(candidate);
    let refused = match candidate.occasion {
        Occasion::Comparison | Occasion::Rollback => Vec::new(),
        _ if is_edit => refused_on(exposure::Occasion::Edit),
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

    let may_stay = is_edit || candidate.occasion != Occasion::Deploy || input.environment.adds_restriction;
    for text in exposed_routes::describe_dropped(key, spec, &production_routes(candidate, input)) {
        let is_provisional =
            candidate.is_unbuilt() && candidate.base().is_some_and(|it| it.spec.routes == spec.routes);
        findings.push(match may_stay {
            true => Finding::warning(key, text),
            false => Finding { is_provisional, ..Finding::conflict(key, text) },
        });
    }

    if candidate.occasion == Occasion::Deploy
        && input.declared.metadata.protects_pages
        && let Some(base) = candidate.base()
    {
        let ways = state.unprotected_pages(key, &base.spec);
        findings.extend(ways.iter().map(|way| Finding::note(key, format!("until this deploy, {way}"))));
    }
    findings
}

/// The routes whose restrictions an environment must not drop. Without a manifest, they are those of the running
/// production, unless an earlier deploy has compared them.
fn production_routes(candidate: &Candidate<'_>, input: &Input) -> Vec<RouteSpec> {
    let is_compared = candidate.base().is_none_or(|base| base.spec.metadata.protects_pages);
    match candidate.app() {
        Some(app) if input.environment.is_remembered && !is_compared => {
            candidate.state.routes_of_production(app)
        }
        _ => input.environment.production_routes.clone(),
    }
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
