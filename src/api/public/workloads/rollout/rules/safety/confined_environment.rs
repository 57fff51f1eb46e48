//! A deploy that closes production's apps to an existing environment needs consent.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let (Some(base), Some(confinement)) = (candidate.base(), &spec.network.confinement) else {
        return Vec::new();
    };
    let Some(lost) = state.describe_lost_apps(key, &base.spec.network, &spec.network) else {
        return Vec::new();
    };

    let text = format!(
        "{key} will no longer reach production's {lost}; if it calls one, add that to depends_on in [environment.{}]",
        confinement.environment
    );
    vec![Finding::warning(key, text).needing_consent(format!("close production to {key}"))]
}
