//! Reports the store's own refusal of the command, such as a quota or a rollout in progress.

use super::trial;
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use crate::public::workloads::rollout::rules::references::{dependencies, missing_config};
use crate::public::workloads::rollout::rules::routes::taken_names;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Some(rejection) = &candidate.evidence.store_rejection else { return Vec::new() };

    // The store stops at its first objection, which these rules have described better.
    let earlier = [trial::check, missing_config::check, taken_names::check, dependencies::check];
    if earlier.iter().any(|check| !check(candidate, input).is_empty()) {
        return Vec::new();
    }
    vec![Finding::refusal(candidate.key, rejection.clone())]
}
