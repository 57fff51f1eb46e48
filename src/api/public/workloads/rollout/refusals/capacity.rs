//! Rejects instance counts that would not fit even on empty nodes, before anything changes. The
//! scheduler decides whether they fit under the current load.

use crate::public::edits::keep::SpecFrom;
use crate::public::workloads::rollout::deploy::content_hash;
use crate::public::workloads::rollout::plan;
use crate::public::workloads::target;
use crate::{Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::{AppSpec, ProcessSpec, grace, memory};
use nodectl_model::command::{Action, Rejection};
use nodectl_model::ids::{AppKey, Digest, ProcessName};
use nodectl_model::resources::{Bytes, Cpu, Resources};
use nodectl_scheduler::simulate::{all_back, blocked_restarts};
use nodectl_scheduler::{Remedy, Unplaced};
use std::sync::Arc;

/// Applies the default memory reservation and grace period to a complete spec. Only a manifest tells whether an older
/// release stated its values, and a new default alone is no reason to restart an app.
pub(in crate::public::workloads) fn apply_defaults(
    state: &ClusterState,
    key: &AppKey,
    spec: &mut AppSpec,
    image: &Digest,
    from: SpecFrom,
) {
    memory::apply_defaults(spec);
    grace::apply_defaults(spec);
    let Some(base) = state.app(key).and_then(|app| target::base_of(state, app)) else { return };

    let mut as_before = spec.clone();
    memory::keep_old_reservations(&mut as_before, &base.spec);
    grace::keep_old_periods(&mut as_before, &base.spec);
    // A change of routes alone restarts nothing either.
    let with_old_routes = AppSpec { routes: base.spec.routes.clone(), ..as_before.clone() };
    let is_unchanged = content_hash(image, &with_old_routes) == content_hash(&base.image, &base.spec);
    if !matches!(from, SpecFrom::Manifest { .. }) || is_unchanged {
        *spec = as_before;
    }
}

/// Refuses a release with a release command if its instances cannot be placed. A migration cannot be undone.
pub(in crate::public::workloads) async fn check_before_release_command(
    state: &ClusterState,
    app: &AppKey,
    action: &Action,
) -> Result<(), Fault> {
    // Returning to the serving release only ends a rollout, which must always be possible.
    let serving = state.app(app).and_then(|app| app.serving);
    if matches!(action, Action::Rollback { release, .. } if Some(*release) == serving) {
        return Ok(());
    }

    // A simulation would wait for the rehearsal, and never reach the instances.
    let mut action = action.clone();
    if let Action::Deploy { spec, .. } = &mut action {
        Arc::make_mut(spec).deploy.rehearse = false;
    }
    let hint = "the release command did not run; `nodectl node ls` shows the free capacity";
    check_capacity(state, app, &action, hint).await
}

pub(crate) fn check_count(
    state: &ClusterState,
    key: &AppKey,
    name: &ProcessName,
    process: &ProcessSpec,
    count: u32,
) -> Result<(), Rejection> {
    let placement = &process.placement;
    let takes =
        |node: &&_| placement.pool.has(node) && placement.constraints.iter().all(|one| one.holds(node));

    // Include nodes that are down or drained, since they may return.
    let nodes: Vec<_> = state.nodes.values().map(|node| &**node).filter(|node| !node.witness).collect();
    let taking: Vec<_> = nodes.into_iter().filter(takes).collect();
    let need = process.need();
    let capacity = taking.iter().map(|node| fits(node.capacity, need)).fold(0, u64::saturating_add);

    // If no node is eligible, the problem is not capacity.
    if taking.is_empty() || u64::from(count) <= capacity {
        return Ok(());
    }

    let disk =
        if need.disk_bytes > 0 { format!(", {} of disk", Bytes(need.disk_bytes)) } else { String::new() };
    Err(Rejection::Conflict(format!(
        "{count} of {key}/{name} can't run here: at {} of CPU, {} of memory{disk} each, \
         the eligible nodes have room for {capacity} even when empty; request fewer or smaller instances, or \
         add a node (`nodectl node ls`)",
        Cpu(need.cpu_milli),
        Bytes(need.memory_bytes),
    )))
}

/// Checks that the instances that a change adds can be placed under the current load, assuming that down
/// nodes return. `hint` is appended to the error. Other rejections surface when the change is proposed.
pub(crate) async fn check_capacity(
    state: &ClusterState,
    app: &AppKey,
    action: &Action,
    hint: &str,
) -> Result<(), Fault> {
    let Ok(foreseen) = plan::foresee(&all_back(state), app, action.clone()).await else { return Ok(()) };
    let described = foreseen.simulation.unplaced.iter().map(|unplaced| match auth::sees_app(&unplaced.app) {
        true => unplaced.to_string(),
        false => "an instance of another app would not fit".to_owned(),
    });
    let mut unplaced: Vec<String> = described.collect();
    unplaced.dedup();
    match unplaced.is_empty() {
        true => Ok(()),
        false => Err(Fault::Conflict(format!("{}; nothing was changed: {hint}", unplaced.join("; ")))),
    }
}

/// Refuses a restart that lacks the capacity to finish. Returns the replacements that wait for something
/// else, such as a cordoned node.
pub(crate) async fn check_restart(
    state: &ClusterState,
    app: &AppKey,
    restart: &Action,
) -> Result<Vec<Unplaced>, Fault> {
    // Nothing has to be replaced, so the simulation of the whole cluster and its thread are not needed.
    if state.instances_of(app).next().is_none() {
        return Ok(Vec::new());
    }

    let (state, key, restart) = (state.clone(), app.clone(), restart.clone());
    let blocked = tokio::task::spawn_blocking(move || blocked_restarts(&state, &key, restart))
        .await
        .map_err(|error| Fault::Internal(error.to_string()))?;

    match blocked.iter().find(|unplaced| matches!(unplaced.refusal.remedy, Remedy::Free { .. })) {
        None => Ok(blocked),
        Some(unplaced) => Err(Fault::Conflict(format!(
            "nothing was restarted: a restart starts each new instance beside the old one, and {unplaced}. To \
             restart in place, run `nodectl app stop {name}` and then `nodectl app start {name}`; \
             strategy = \"recreate\" under [deploy] makes room by stopping the old instances first",
            name = app.app
        ))),
    }
}

/// The number of instances of size `need` that fit on an empty node.
fn fits(capacity: Resources, need: Resources) -> u64 {
    let of = |has: u64, needs: u64| has.checked_div(needs).unwrap_or(u64::MAX);
    of(capacity.cpu_milli, need.cpu_milli)
        .min(of(capacity.memory_bytes, need.memory_bytes))
        .min(of(capacity.disk_bytes, need.disk_bytes))
}
