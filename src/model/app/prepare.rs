//! The steps of preparing a deploy that depend only on the state: checks, the image's part of the spec, and notes.

use super::AppSpec;
use super::variants::{Platforms, without_cpu_variant};
use crate::ClusterState;
use crate::cluster::node::{Node, NodeStatus};
use crate::command::{ImageRecord, Rejection};
use crate::ids::{AppKey, AppName, TenantName};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Different sources, and different versions of a stack, can give the same image. A deploy names only the digest,
/// so the app's own newest build of it decides which of them the release records.
pub fn with_own_provenance(
    state: &ClusterState,
    tenant: &TenantName,
    app: &AppName,
    record: Arc<ImageRecord>,
) -> Arc<ImageRecord> {
    let prefix = format!("{app}:");
    let own =
        state.images_of(tenant).filter(|(name, it)| name.starts_with(&prefix) && it.digest == record.digest);
    let newest = own.max_by_key(|(_, it)| it.loaded_at).and_then(|(_, it)| it.provenance.clone());
    match newest {
        Some(provenance) => {
            Arc::new(ImageRecord { provenance: Some(provenance), ..ImageRecord::clone(&record) })
        }
        None => record,
    }
}

/// Rejects a deploy while an app of the same name is still being removed.
pub fn check_not_leaving(state: &ClusterState, key: &AppKey) -> Result<(), Rejection> {
    if state.app(key).is_none_or(|app| !app.removing) {
        return Ok(());
    }

    let left = match state.instances_of(key).count() {
        0 => String::new(),
        1 => ", and 1 instance is still stopping".to_owned(),
        count => format!(", and {count} instances are still stopping"),
    };
    Err(Rejection::Conflict(format!(
        "app {key} is being removed{left}: deploy it again once it is gone (`nodectl app \
         rm {key}` waits for that)"
    )))
}

/// Checks that some node supports the image's platform. The scheduler chooses the node.
pub fn check_platform(state: &ClusterState, name: &str, record: &ImageRecord) -> Result<(), Rejection> {
    let nodes: BTreeSet<&str> = state
        .nodes
        .values()
        .filter(|node| node.status == NodeStatus::Up)
        .map(|node| node.platform.as_str())
        .collect();

    let platform = &record.platform;
    let runs =
        |node: &str| node == without_cpu_variant(platform) || record.variants.images.contains_key(node);
    if nodes.is_empty() || nodes.iter().any(|node| runs(without_cpu_variant(node))) {
        return Ok(());
    }

    let nodes: Vec<&str> = nodes.into_iter().collect();
    Err(Rejection::Conflict(format!(
        "image {name} is {platform}, this cluster's nodes are {}: build or load it for one of those",
        nodes.join(", ")
    )))
}

/// Checks that a sidecar's image runs on every node that its process may be placed on.
pub fn check_sidecar_platforms(state: &ClusterState, spec: &AppSpec) -> Result<(), Rejection> {
    let runs_app = |node: &Node| spec.images.is_empty() || Platforms::Listed(&spec.images).include(node);
    for process in spec.all_processes() {
        let placement = &process.placement;
        let is_eligible = |node: &Node| {
            !node.witness
                && runs_app(node)
                && placement.pool.has(node)
                && placement.constraints.iter().all(|rule| rule.holds(node))
        };

        let images = process.sidecars.iter().filter_map(|sidecar| sidecar.image.as_ref());
        for image in images.filter(|image| !image.platforms.is_empty()) {
            let platforms = Platforms::Listed(&image.platforms);
            if let Some(node) =
                state.nodes.values().find(|node| is_eligible(node) && !platforms.include(node))
            {
                return Err(Rejection::Conflict(format!(
                    "the sidecar image {} is for {platforms}, but node {} is {}: use an image for that too, or keep \
                     the process off such nodes with `where`",
                    image.name, node.name, node.platform
                )));
            }
        }
    }
    Ok(())
}

/// `spec` without its dependencies on `pending`, the apps that a plan assumes to be deployed first.
pub fn without_pending(spec: &AppSpec, app: &AppKey, pending: &[String]) -> AppSpec {
    let mut spec = spec.clone();
    spec.network.depends_on.retain(|dependency| {
        let key = dependency.key(&app.tenant);
        key.tenant != app.tenant || !pending.iter().any(|name| name == key.app.as_str())
    });
    spec
}

/// The consequences of a complete spec that would otherwise surprise the user.
pub fn notes(state: &ClusterState, app: &AppKey, spec: &AppSpec, resets_scale: bool) -> Vec<String> {
    let mut notes = Vec::from_iter(state.note_outdated_dependents(app, spec));
    notes.extend(own_env(spec));
    notes.extend(joins_project(state, app, spec));
    notes.extend(excluded_nodes(state, spec));
    notes.extend(kept_scale(state, app, resets_scale));
    for (name, process) in &spec.processes {
        let scale = state.app(app).filter(|_| !resets_scale).and_then(|app| app.scale.get(name));
        notes.extend(state.one_machine_note(name, process, scale.copied()));
    }
    notes
}

/// Warns that an app without a project is replaced by a member, which may be a coincidence of names.
fn joins_project(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Option<String> {
    let project = spec.project_name()?;
    let is_outside = state.app(app).is_some() && state.project_of(app).is_none();
    is_outside.then(|| {
        format!("warning: app {app} is in no project so far; with its volumes, it joins project {project}")
    })
}

/// Notes each variable that a process's own `env` overrides, which would otherwise surprise the user.
fn own_env(spec: &AppSpec) -> Vec<String> {
    if spec.config.is_none() {
        return Vec::new();
    }

    let processes = spec.processes.iter().flat_map(|(name, process)| {
        let said_twice = process.env.keys().filter(|variable| spec.env.contains_key(*variable));
        said_twice.map(move |variable| {
            format!("{variable}: [process.{name}] env overrides {}", spec.origin(variable).describe())
        })
    });
    processes.collect()
}

/// Notes the nodes of a mixed cluster that cannot run the image.
fn excluded_nodes(state: &ClusterState, spec: &AppSpec) -> Option<String> {
    let platforms = Platforms::Listed(&spec.images);
    let excluded = state.nodes.values().filter(|node| !node.witness && !platforms.include(node));
    let others: BTreeSet<&str> = excluded.map(|node| node.platform.as_str()).collect();

    let others = Vec::from_iter(others).join(" or ");
    (!spec.images.is_empty() && !others.is_empty())
        .then(|| format!("the image is for {platforms}, so it does not run on the {others} nodes"))
}

/// Notes that counts set by `scale` still override the manifest, which would otherwise surprise the user.
fn kept_scale(state: &ClusterState, app: &AppKey, reset: bool) -> Option<String> {
    let scale = &state.app(app)?.scale;
    if scale.is_empty() || reset {
        return None;
    }
    let counts: Vec<String> = scale.iter().map(|(process, count)| format!("{process}={count}")).collect();
    Some(format!(
        "count {} (from `nodectl scale`; --reset-scale goes back to the manifest)",
        counts.join(" ")
    ))
}
