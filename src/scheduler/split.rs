//! Warns of a split project: one whose services share no node, so that UDP cannot pass between some of them.

use crate::simulate::after_drain;
use crate::volume_drain::moving_instances;
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, InstanceId, NodeId, NodeName};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::resources::Resources;
use std::collections::{BTreeMap, BTreeSet};

const EFFECT: &str = "UDP does not pass between services on different nodes, and TCP is slower";

/// The destinations of instances that move with their volumes.
type Moves = BTreeMap<InstanceId, NodeName>;

/// A warning if the app's project is split now. It names no other app, since the reader may not see them.
pub fn warning(state: &ClusterState, app: &AppKey) -> Option<String> {
    let project = project_of(state, app)?;
    let nodes = split_over(state, &instances_of(state, &project), &Moves::new())?;
    Some(format!("project {} is split over {nodes}: {EFFECT}", project.app))
}

/// A warning for each project on a draining node that will be split afterwards.
pub fn drain_warnings(state: &ClusterState, node: NodeId) -> Vec<String> {
    let projects: BTreeSet<AppKey> =
        state.instances_on(node).filter_map(|it| project_of(state, &it.app)).collect();
    let Some(node) = state.nodes.get(&node).filter(|_| !projects.is_empty()) else { return Vec::new() };

    let after = after_drain(state, node);
    let moves: Moves = moving_instances(&after).into_iter().map(|(it, to)| (it.id, to)).collect();
    let mut warnings = Vec::new();
    for project in projects {
        let instances = instances_of(&after, &project);
        let name = project.qualified();
        if let Some(nodes) = split_over(&after, &instances, &moves) {
            warnings.push(format!("project {name} will be split over {nodes}: {EFFECT}"));
        } else if let Some(full) = overfilled(&after, &instances, &moves) {
            warnings
                .push(format!("project {name} will be split, because it does not fit on {full}: {EFFECT}"));
        }
    }
    warnings
}

/// The tenant and the name of the app's project.
fn project_of(state: &ClusterState, app: &AppKey) -> Option<AppKey> {
    Some(AppKey { tenant: app.tenant.clone(), app: state.project_of(app)? })
}

/// The project's instances that keep running.
fn instances_of<'a>(state: &'a ClusterState, project: &AppKey) -> Vec<&'a Instance> {
    let mut instances: Vec<&Instance> = Vec::new();
    for app in state.apps_of(&project.tenant) {
        if state.membership_of(app).is_some_and(|it| it.name == project.app) {
            instances.extend(state.instances_of(&app.key).map(|instance| &**instance));
        }
    }
    instances.retain(|it| it.desired == Desired::Run && it.observed.phase != Phase::Stopped);
    instances.retain(|it| !it.observed.has_exited() && state.spec_of(it).is_some_and(|spec| !spec.once));
    instances
}

/// Lists the nodes of the instances, unless one of them runs every app.
fn split_over(state: &ClusterState, instances: &[&Instance], moves: &Moves) -> Option<String> {
    let mut apps_on: BTreeMap<&str, BTreeSet<&AppKey>> = BTreeMap::new();
    for instance in instances {
        let Some(node) = state.nodes.get(&instance.node) else { continue };
        let name = moves.get(&instance.id).unwrap_or(&node.name);
        apps_on.entry(name.as_str()).or_default().insert(&instance.app);
    }

    let all: BTreeSet<&AppKey> = apps_on.values().flatten().copied().collect();
    let most = apps_on.values().map(BTreeSet::len).max()?;
    (most < all.len()).then(|| Vec::from_iter(apps_on.into_keys()).join(", "))
}

/// A node that cannot take all instances that are headed for it. Each move is planned as if it were the only one.
fn overfilled(state: &ClusterState, instances: &[&Instance], moves: &Moves) -> Option<NodeName> {
    let full = state.nodes.values().find(|node| {
        let arriving = instances.iter().filter(|it| moves.get(&it.id) == Some(&node.name));
        let need = arriving.map(|it| state.need_of(it)).fold(Resources::default(), Resources::saturating_add);
        !node.capacity.saturating_sub(state.used_on(node.id)).covers(need)
    });
    full.map(|node| node.name.clone())
}
