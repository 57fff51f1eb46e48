//! Names each route that the release no longer has. A terminal asks before it goes on.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::{AppSpec, RouteSpec};
use nodectl_model::finding::Finding;
use std::collections::BTreeSet;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    candidate.compared().map(|compared| between(&compared.spec, candidate.spec)).unwrap_or_default()
}

pub(crate) fn between(before: &AppSpec, after: &AppSpec) -> Vec<Finding> {
    let names = |spec: &AppSpec| -> BTreeSet<String> { spec.routes.iter().map(name).collect() };

    let removed = &names(before) - &names(after);
    removed.iter().map(|name| Finding::note(name, format!("this removes the route {name}"))).collect()
}

/// `shop.example.com/`, `*/api`.
fn name(route: &RouteSpec) -> String {
    format!("{}{}", route.host.as_deref().unwrap_or("*"), route.path)
}
