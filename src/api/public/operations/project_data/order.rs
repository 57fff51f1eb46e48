//! Finds the dependencies among a project's services.

use super::content::Service;
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, AppName};
use nodectl_model::operation::start_order::{Condition, Dependencies};
use nodectl_model::operation::{Plan, project_rollout};
use std::collections::BTreeMap;

/// The dependencies that the project's latest deploy and its manifests declare.
pub(super) fn declared(
    state: &ClusterState,
    project: &AppKey,
    services: &BTreeMap<String, Service>,
) -> Dependencies {
    let deployed = latest_rollout(state, project);
    // An app may have been renamed since.
    let find = |name: &str, app: &AppName| {
        deployed.iter().find(|it| it.app == *app || it.name.eq_ignore_ascii_case(name))
    };

    let mut dependencies = Dependencies::new();
    for (name, Service { release, .. }) in services {
        let own = find(name, &release.app.app);
        for (other_name, other) in services {
            let other_app = &other.release.app;
            let is_in_manifest =
                release.spec.network.depends_on.iter().any(|it| it.key(&project.tenant) == *other_app);
            let condition = match own.zip(find(other_name, &other_app.app)) {
                Some((own, other)) if own.waits_for_start.contains(&other.name) => Condition::Started,
                Some((own, other)) if own.waits_for.contains(&other.name) => Condition::Ready,
                _ if is_in_manifest => Condition::Started,
                _ => continue,
            };
            dependencies.entry(name.clone()).or_default().insert(other_name.clone(), condition);
        }
    }
    dependencies
}

pub(crate) fn latest_rollout(state: &ClusterState, project: &AppKey) -> Vec<project_rollout::Service> {
    for operation in state.operations() {
        if let Plan::ProjectRollout(plan) = operation.plan
            && operation.tenant.as_ref() == Some(&project.tenant)
            && plan.name == project.app.as_str()
        {
            return plan.services;
        }
    }
    Vec::new()
}
