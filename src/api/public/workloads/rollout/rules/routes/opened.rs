//! Warns of an edit that removes an app's last restriction.

use crate::public::edits::domains::is_restricted;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Candidate { key, spec, .. } = *candidate;
    let was_restricted = candidate.base().is_some_and(|base| is_restricted(&base.spec));
    if !was_restricted || spec.network.is_private || is_restricted(spec) {
        return Vec::new();
    }
    vec![Finding::warning(
        key,
        format!("no route restricts access any more, so app {key} is open to everyone"),
    )]
}
