//! Resolves a target to an app, process or instances, and suggests similar names on a miss.

use crate::{Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::{App, Release};
use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};
use nodectl_model::instance::Instance;
use nodectl_model::syntax::suggest::nearest;
use nodectl_model::syntax::target::Target;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) fn parse(text: &str) -> Result<Target, Fault> {
    Target::parse(text).map_err(|error| Fault::Invalid(error.to_string()))
}

pub(crate) fn app_name(text: &str) -> Result<AppName, Fault> {
    AppName::new(text).map_err(|error| Fault::Invalid(error.to_string()))
}

pub(crate) fn process_name(text: &str) -> Result<ProcessName, Fault> {
    ProcessName::new(text).map_err(|error| Fault::Invalid(error.to_string()))
}

/// The app of that name, if the caller may use it.
pub fn app<'a>(state: &'a ClusterState, tenant: &TenantName, name: &AppName) -> Result<&'a Arc<App>, Fault> {
    let key = AppKey { tenant: tenant.clone(), app: name.clone() };
    auth::check_app(&key)?;
    state.app(&key).ok_or_else(|| no_app(state, tenant, name))
}

/// The apps of `tenant` that the caller may see.
pub(crate) fn visible_apps<'a>(
    state: &'a ClusterState,
    tenant: &TenantName,
) -> impl Iterator<Item = &'a Arc<App>> + use<'a> {
    state.apps_of(tenant).filter(|app| auth::sees_app(&app.key))
}

pub(crate) fn no_app(state: &ClusterState, tenant: &TenantName, name: &AppName) -> Fault {
    let hint = missing_app_hint(state, tenant, name).unwrap_or_else(|| "see `nodectl app ls`".into());
    Fault::NotFound(format!("there is no app {name}: {hint}"))
}

/// Specific advice for a name that is no app's, if there is any.
pub(super) fn missing_app_hint(state: &ClusterState, tenant: &TenantName, name: &AppName) -> Option<String> {
    if state.apps_of(tenant).next().is_none() {
        return Some("no apps exist yet; create one with `nodectl deploy`".into());
    }

    let names = visible_apps(state, tenant).map(|app| app.key.app.as_str());
    nearest(name.as_str(), names).map(|suggestion| format!("did you mean {suggestion}?"))
}

/// The app's target release, else its serving release.
pub(crate) fn release_of<'a>(state: &'a ClusterState, app: &App) -> Option<&'a Arc<Release>> {
    app.target.or(app.serving).and_then(|number| state.release(&app.key, number))
}

/// The base release for a config or secret change: the one being deployed, else the serving one. A held,
/// failed release comes last, because building on it would redeploy changes that were not requested.
pub(crate) fn base_of<'a>(state: &'a ClusterState, app: &App) -> Option<&'a Arc<Release>> {
    state.active_release(app)
}

/// Checks that the app has the process: in a release that it runs, or among its instances.
pub(crate) fn process(state: &ClusterState, app: &App, process: &ProcessName) -> Result<(), Fault> {
    let specs = state.current_releases(app).map(|release| &release.spec);
    let mut names: Vec<&str> = specs.flat_map(|spec| spec.processes.keys()).map(|p| p.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    if names.contains(&process.as_str()) || state.instances_of(&app.key).any(|i| i.process == *process) {
        return Ok(());
    }

    let app = &app.key;
    Err(Fault::NotFound(match nearest(process.as_str(), names.iter().copied()) {
        Some(suggestion) => format!("app {app} has no process {process}: did you mean {suggestion}?"),
        None if names.is_empty() => format!("app {app} has no process {process}: it has no release yet"),
        None => format!("app {app} has no process {process}: it has {}", names.join(", ")),
    }))
}

/// The instances that the target names, one for each slot: the newest. In the order of
/// process and slot.
pub(crate) fn instances(
    state: &ClusterState,
    tenant: &TenantName,
    target: &Target,
) -> Result<Vec<Arc<Instance>>, Fault> {
    let app = app(state, tenant, &target.app)?;
    if let Some(name) = &target.process {
        process(state, app, name)?;
    }

    let mut newest: BTreeMap<(ProcessName, u32), Arc<Instance>> = BTreeMap::new();
    // In the order of their ids, so a later one of the slot replaces an earlier.
    for instance in state.instances_of(&app.key).filter(|instance| matches(target, instance)) {
        newest.insert((instance.process.clone(), instance.slot), instance.clone());
    }

    if newest.is_empty() && target.slot.is_some() {
        // A slot may briefly have two instances: one stopping and one starting.
        let slots: BTreeSet<u32> = state
            .instances_of(&app.key)
            .filter(|i| target.process.as_ref() == Some(&i.process))
            .map(|i| i.slot)
            .collect();
        let slots: Vec<String> = slots.iter().map(u32::to_string).collect();
        let has = if slots.is_empty() {
            "none is running".into()
        } else {
            format!("there is {}", slots.join(", "))
        };
        return Err(Fault::NotFound(format!(
            "there is no instance {target}: {has}; see `nodectl status {}`",
            target.app
        )));
    }

    Ok(newest.into_values().collect())
}

/// Whether the instance is one of those that the target names (its app is not compared).
pub(crate) fn matches(target: &Target, instance: &Instance) -> bool {
    target.process.as_ref().is_none_or(|process| *process == instance.process)
        && target.slot.is_none_or(|slot| slot == instance.slot)
}
