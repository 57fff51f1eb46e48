//! Refuses a secret whose value cannot be a variable, such as a binary one.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    Vec::from_iter(
        candidate.evidence.secret_variable_problem.clone().map(|it| Finding::refusal(candidate.key, it)),
    )
}
