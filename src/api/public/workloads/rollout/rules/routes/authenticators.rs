//! Warns of a route whose authenticator cannot answer.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let problems = candidate.state.authenticator_problems(candidate.key, candidate.spec, &input.pending);
    problems.into_iter().map(|text| Finding::warning(candidate.key, text)).collect()
}
