//! Refuses a release whose release command or jobs could never have their volumes. `model::task::access` has the rules.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::Release;
use nodectl_model::finding::Finding;
use nodectl_model::ids::ReleaseNumber;
use std::sync::Arc;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    if !input.declared.metadata.requires_task_volumes {
        return Vec::new();
    }

    let mut after = candidate.state.clone();
    if input.resets_scale
        && let Some(app) = after.apps.get_mut(candidate.key)
    {
        Arc::make_mut(app).scale.clear();
    }
    let release = Release {
        app: candidate.key.clone(),
        number: ReleaseNumber::default(),
        hash: String::new(),
        image: candidate.image.clone(),
        image_name: input.image_name.clone(),
        spec: Arc::new(input.declared.clone()),
        created_at: after.now,
        created_by: String::new(),
    };
    let mut refused = after.refused_tasks(&release);

    // An obstacle that `scale` has added must not block a change of a variable or a domain.
    if input.changes_only_settings
        && let Some(base) = candidate.base()
    {
        let earlier = candidate.state.refused_tasks(base);
        refused.retain(|task, _| !earlier.contains_key(task));
    }
    refused.into_iter().map(|(task, refusal)| Finding::conflict(task, refusal)).collect()
}
