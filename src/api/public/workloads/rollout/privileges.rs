//! Stops a caller from giving an app more than the caller may grant.
//!
//! A grant is not stored separately: the app's current release holds it, so it ends with the first
//! release that omits it.

use crate::public::workloads::target;
use crate::{Fault, auth};
use nodectl_model::app::volume::Source;
use nodectl_model::app::{AppSpec, ProcessSpec, RouteSpec, UserNamespace};
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;
use nodectl_model::{ClusterState, Missing};
use std::collections::BTreeMap;

/// Checks the spec of a deploy.
pub(crate) fn check(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    check_confinement(state, key, spec)?;
    if auth::has_role(&key.tenant, None, Role::Deployer) {
        return Ok(());
    }
    check_routes(state, key, spec)?;
    check_databases(state, key, spec)?;
    check_project(current_spec(state, key), key, spec)?;

    // Secrets and config sets belong to the tenant, and naming one in a manifest reveals its value.
    let used = current_spec(state, key).map(AppSpec::config_sets).unwrap_or_default();
    let set = spec.config_sets().iter().find(|set| !used.contains(set)).cloned().map(Missing::Set);
    match set.or_else(|| state.newly_named_secret(key, spec).map(Missing::Secret)) {
        Some(added) => Err(Fault::Denied(format!(
            "a token that is limited to app {key} cannot add the {added} to it: deploy this \
             manifest once as a deployer of the tenant"
        ))),
        None => Ok(()),
    }
}

/// Refuses a member's new or earlier release that has more access to the host than the current one.
pub(crate) fn check_confinement(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    nodectl_forge::grants::check_release(state, key, spec)?;
    if auth::is_administrator() {
        return Ok(());
    }

    match added_privilege(current_spec(state, key), spec) {
        Some(privilege) => Err(Fault::Denied(format!(
            "only a cluster administrator can grant {privilege}: ask one to deploy app {key} with it; \
             later deploys may keep it"
        ))),
        None => Ok(()),
    }
}

/// Refuses a new route on another app's host, where a longer path would take that app's requests.
fn check_routes(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    let current = current_spec(state, key).map(|spec| spec.routes.as_slice()).unwrap_or_default();
    let takes_any_name = |route: &RouteSpec| route.host.is_none() && route.options.ask.is_some();
    if spec.routes.iter().any(takes_any_name) && !current.iter().any(takes_any_name) {
        return Err(Fault::Denied(format!(
            "a token that is limited to app {key} cannot add a route for on-demand names, because it could take \
             those of other apps: deploy this manifest once as a deployer of the tenant"
        )));
    }

    let is_new =
        |route: &&RouteSpec| !current.iter().any(|old| old.host == route.host && old.path == route.path);
    match spec.routes.iter().filter(is_new).find(|route| state.is_host_shared(key, route.host.as_deref())) {
        Some(route) => Err(Fault::Denied(format!(
            "a token that is limited to app {key} cannot add the route {}{}, because another app uses its \
             host: deploy this manifest once as a deployer of the tenant",
            route.host.as_deref().unwrap_or("*"),
            route.path
        ))),
        None => Ok(()),
    }
}

/// Refuses a database that the app does not use yet, because naming it reveals its password.
fn check_databases(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    let named = |spec: &AppSpec| -> Vec<AppKey> {
        let network = &spec.network;
        let databases = network
            .databases
            .iter()
            .map(|entry| AppKey { tenant: key.tenant.clone(), app: entry.database.clone() });
        databases.chain(network.depends_on.iter().map(|dependency| dependency.key(&key.tenant))).collect()
    };

    let current = current_spec(state, key).map(named).unwrap_or_default();
    let is_new = |name: &AppKey| {
        let database = state.database(name).filter(|_| name.tenant == key.tenant && !current.contains(name));
        database.is_some_and(|database| !database.attachments.contains_key(&key.app))
    };
    match named(spec).into_iter().find(is_new) {
        Some(database) => Err(Fault::Denied(format!(
            "a token that is limited to app {key} cannot add database {database} to it: a deployer of the tenant \
             can run `nodectl db attach {database} -a {key}`"
        ))),
        None => Ok(()),
    }
}

/// A name in a project takes requests from other apps, and a shared volume holds their data.
fn check_project(current: Option<&AppSpec>, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    let Some(project) = &spec.network.project else { return Ok(()) };
    let shared = |spec: &AppSpec| -> BTreeMap<String, bool> {
        let mut is_writable = BTreeMap::<String, bool>::new();
        for mount in spec.processes.values().flat_map(|process| &process.mounts).filter(|it| it.is_shared()) {
            *is_writable.entry(mount.volume_name().unwrap_or_default().to_owned()).or_default() |=
                !mount.read_only;
        }
        is_writable
    };
    let granted = current.map(shared).unwrap_or_default();
    let is_granted =
        |(name, is_writable): (&String, &bool)| granted.get(name).is_some_and(|may| *may || !*is_writable);

    if current.is_some_and(|current| current.network.project.as_ref() == Some(project))
        && shared(spec).iter().all(is_granted)
    {
        return Ok(());
    }
    Err(Fault::Denied(format!(
        "a token that is limited to app {key} cannot join project {}, or change the app's names and shared volumes \
         in it: deploy this manifest once as a deployer of the tenant",
        project.name
    )))
}

fn current_spec<'a>(state: &'a ClusterState, key: &AppKey) -> Option<&'a AppSpec> {
    Some(&target::base_of(state, state.app(key)?)?.spec)
}

/// Describes the first privilege in `wanted` that the same process or job lacks in `current`.
fn added_privilege(current: Option<&AppSpec>, wanted: &AppSpec) -> Option<String> {
    let of_processes = wanted.processes.iter().find_map(|(name, process)| {
        let before = current.and_then(|spec| spec.processes.get(name));
        Some(format!("{} to process {name}", added_to(before, process)?))
    });
    of_processes.or_else(|| {
        wanted.jobs.iter().find_map(|job| {
            let before = current.and_then(|spec| spec.jobs.iter().find(|known| known.name == job.name));
            Some(format!("{} to job {}", added_to(before.map(|job| &job.process), &job.process)?, job.name))
        })
    })
}

fn added_to(current: Option<&ProcessSpec>, wanted: &ProcessSpec) -> Option<String> {
    let shares_users = |process: &ProcessSpec| process.user_namespace == UserNamespace::Host;
    if shares_users(wanted) && !current.is_some_and(shares_users) {
        return Some("userns = \"host\"".to_owned());
    }

    wanted.mounts.iter().find_map(|mount| {
        // A path below a granted one is new too, since it could be a symbolic link.
        let Source::Host { path } = &mount.source else { return None };
        let mut granted = current.into_iter().flat_map(|process| &process.mounts);
        let is_granted =
            granted.any(|known| known.source == mount.source && (mount.read_only || !known.read_only));
        let access = if mount.read_only { "read" } else { "write" };
        (!is_granted).then(|| format!("{access} access to the host path {path}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::volume::Mount;
    use nodectl_model::ids::ProcessName;

    fn app(name: &str, process: ProcessSpec) -> AppSpec {
        AppSpec { processes: [(ProcessName::new(name).unwrap(), process)].into(), ..AppSpec::default() }
    }

    fn mounting(path: &str, read_only: bool) -> ProcessSpec {
        let mount = Mount { path: "/mnt".into(), read_only, source: Source::Host { path: path.into() } };
        ProcessSpec { mounts: vec![mount], ..ProcessSpec::default() }
    }

    #[test]
    fn a_privilege_may_be_kept_or_narrowed_but_not_added_or_widened() {
        let plain = || app("web", ProcessSpec::default());
        let root =
            || app("web", ProcessSpec { user_namespace: UserNamespace::Host, ..ProcessSpec::default() });
        let web = |path: &str, read_only| app("web", mounting(path, read_only));
        for (current, wanted, added) in [
            (None, plain(), None),
            (Some(root()), root(), None),
            (Some(root()), plain(), None),
            (Some(web("/srv", false)), web("/srv", true), None),
            (None, root(), Some("userns = \"host\" to process web")),
            (Some(plain()), web("/srv", true), Some("read access to the host path /srv to process web")),
            (
                Some(web("/srv", true)),
                web("/srv", false),
                Some("write access to the host path /srv to process web"),
            ),
            (
                Some(web("/srv", true)),
                web("/srv/a", true),
                Some("read access to the host path /srv/a to process web"),
            ),
            (
                Some(web("/srv", true)),
                app("worker", mounting("/srv", true)),
                Some("read access to the host path /srv to process worker"),
            ),
        ] {
            assert_eq!(added_privilege(current.as_ref(), &wanted).as_deref(), added);
        }
    }
}
