//! Refuses a release that needs a container, if the cluster is in trial mode.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let result = candidate.state.check_trial_deploy(&input.declared, input.image.facts().is_static_site);
    Vec::from_iter(result.err().map(|rejection| Finding::refusal(candidate.key, rejection)))
}
