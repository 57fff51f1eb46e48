//! Refuses a static site that asks for a password, unless its routes restrict every path.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::command::Rejection;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let result = nodectl_project::staticfile::check_access(&input.image.labels, &input.declared);
    let refusal = result.err().map(|error| Rejection::Invalid(error.to_string()));
    Vec::from_iter(refusal.map(|rejection| Finding::refusal(candidate.key, rejection)))
}
