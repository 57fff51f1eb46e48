//! A deploy under the former name of a renamed app would create a second app, which needs consent.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::{Finding, Means};

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let former = candidate.key;
    let Some(renamed) = candidate.state.renamed_from(former) else { return Vec::new() };

    let text =
        format!("app {former} was renamed to {renamed}, so this would create a second app, without its data");
    let mut finding = Finding::warning(former, text);
    // The name of a project's app comes from its service.
    if candidate.spec.project_name().is_none() {
        finding.text.push_str(" (a git remote has the name in its URL)");
        finding = finding.with_remedy(
            format!("deploy to {renamed}"),
            Means::ManifestLine(format!("app = \"{}\"", renamed.app)),
        );
    }
    vec![finding.needing_consent(format!("create a second app named {former}"))]
}
