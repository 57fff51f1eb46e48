//! A release that would serve without one of the app's volumes needs consent.

use crate::public::workloads::rollout::rules::{Candidate, Occasion};
use crate::public::workloads::storage::volume_warnings::{mounts, unmount_warning, unmounted_volumes};
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let active = candidate.app().and_then(|app| state.active_release(app));
    // Nothing holds up a rollback.
    let may_ask = candidate.occasion != Occasion::Rollback;

    let mut findings = Vec::new();
    for record in unmounted_volumes(state, key, spec) {
        let mut finding = unmount_warning(&record);
        // A rollout that is already leaving a volume has had the consent.
        if may_ask && active.is_some_and(|active| mounts(key, &active.spec, &record)) {
            finding = finding.needing_consent(format!("leave the data of volume {} behind", record.key));
        }
        findings.push(finding);
    }
    findings
}
