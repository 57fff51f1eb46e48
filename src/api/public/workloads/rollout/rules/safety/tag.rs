//! Warns of an image's tag that was not followed, and refuses a deploy whose only possible change that was.

use crate::public::workloads::rollout::batch::needs_deploy;
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, action, .. } = *candidate;
    let mut findings = Vec::from_iter(input.tag.warning.iter().map(|text| Finding::warning(key, text)));

    if let Some(failure) = &input.tag.failure
        && candidate.app().is_some_and(|app| !app.stopped)
        && !needs_deploy(state, action)
    {
        let text = format!(
            "{failure}\napp {key} has no other change, and keeps running; an image that is named by its digest needs \
             no registry"
        );
        findings.push(Finding::conflict(key, text));
    }
    findings
}
