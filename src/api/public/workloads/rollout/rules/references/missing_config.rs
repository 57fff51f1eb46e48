//! Refuses each config set and secret that the release names and that does not exist.

use crate::public::workloads::rollout::deploy_source::By;
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::Missing;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, .. } = *candidate;
    let refusal = |missing: &Missing| match (&input.source.by, missing) {
        (By::Manifest(manifest), Missing::Set(set)) => {
            input.refusal_at(missing, manifest.unknown_set(set, state.config_sets(&key.tenant)))
        }
        (By::Manifest(manifest), Missing::Secret(secret)) => {
            let known = state.secrets_of(&key.tenant).map(|secret| &secret.id.name);
            let known = known.filter(|name| !name.is_dependency_value());
            input.refusal_at(missing, manifest.unknown_secret(secret, known))
        }
        (By::Image { .. }, _) => {
            Finding::conflict(missing, format!("app {key} uses the {missing}, which does not exist"))
        }
    };
    input.missing.iter().map(refusal).collect()
}
