//! Warns of an edited variable that has no effect, because the app's config overrides it.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::config::Origin;
use nodectl_model::finding::{Finding, Means};

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Candidate { key, spec, .. } = *candidate;
    let Some(base) = candidate.base() else { return Vec::new() };

    let mut findings = Vec::new();
    for (name, value) in spec.manifest_env() {
        if base.spec.manifest_env().get(name) != Some(value) && spec.origin(name) == Origin::App {
            let command = Means::Command(format!("nodectl config unset {name} -a {key}"));
            let finding = Finding::warning(name, format!("the app's config overrides {name}"));
            findings.push(finding.with_remedy("use the new value", command));
        }
    }
    findings
}
