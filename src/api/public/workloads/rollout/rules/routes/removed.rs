//! Names each route that the release no longer has. A terminal asks before it goes on.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::{AppSpec, RouteSpec};
use nodectl_model::finding::Finding;
use std::collections::BTreeSet;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Some(compared) = candidate.compared() else { return Vec::new() };
    let names = |spec: &AppSpec| -> BTreeSet<String> { spec.routes.iter().map(name).collect() };

    let removed = &names(&compared.spec) - &names(candidate.spec);
    removed.iter().map(|name| Finding::note(name, format!("this removes the route {name}"))).collect()
}

/// `shop.example.com/`, `*/api`.
fn name(route: &RouteSpec) -> String {
    format!("{}{}", route.host.as_deref().unwrap_or("*"), route.path)
}
