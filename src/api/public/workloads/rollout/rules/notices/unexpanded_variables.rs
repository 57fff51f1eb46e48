//! Warns of a new value that seems to refer to another variable.

use crate::public::workloads::configuration::references;
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    let serving = candidate.app().and_then(|app| candidate.state.release(candidate.key, app.serving?));
    references::of_deploy(candidate.spec, serving.map(|release| &*release.spec))
}
