//! Refuses mounted files that were not uploaded, or whose upload lacks one of them.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    Vec::from_iter(
        candidate.evidence.stored_files_problem.clone().map(|it| Finding::refusal(candidate.key, it)),
    )
}
