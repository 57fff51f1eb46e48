//! Stops a caller from giving an app more than the caller may grant.
//!
//! A grant is not stored separately: the app's current release holds it, so it ends with the first
//! release that omits it.

use crate::public::workloads::target;
use crate::{Fault, auth};
use nodectl_model::app::secret::SecretId;
use nodectl_model::app::volume::Source;
use nodectl_model::app::{AppSpec, ProcessSpec, RouteSpec, UserNamespace};
use nodectl_model::database::own::OwnName;
use nodectl_model::ids::{AppKey, SecretName};
use nodectl_model::tenant::rights::Role;
use nodectl_model::{ClusterState, Missing};
use std::collections::BTreeMap;

/// Checks the spec of a deploy.
pub(crate) fn check(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    check_confinement(state, key, spec)?;
    if auth::has_role(&key.tenant, None, Role::Deployer) {
        return Ok(());
    }
    check_databases(state, key, spec)?;

    // Secrets and config sets belong to the tenant, and naming one in a manifest reveals its value.
    let used = current_spec(state, key).map(AppSpec::config_sets).unwrap_or_default();
    let set = spec.config_sets().iter().find(|set| !used.contains(set)).cloned().map(Missing::Set);
    let secret =
        state.newly_named_secrets(key, spec).into_iter().find(|name| !is_own_password(state, key, name));
    match set.or(secret.map(Missing::Secret)) {
        Some(added) => Err(Fault::Denied(format!(
            "a token that is limited to app {key} cannot add the {added} to it: deploy this \
             manifest once as a deployer of the tenant"
        ))),
        None => Ok(()),
    }
}

/// Refuses a member's new or earlier release that has more access to the host, or to other apps, than the current one.
pub(crate) fn check_confinement(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    nodectl_forge::grants::check_release(state, key, spec)?;
    if auth::is_administrator() {
        return Ok(());
    }

    if let Some(privilege) = added_privilege(current_spec(state, key), spec) {
        return Err(Fault::Denied(format!(
            "only a cluster administrator can grant {privilege}: ask one to deploy app {key} with it; \
             later deploys may keep it"
        )));
    }
    if auth::current().is_none() || auth::has_role(&key.tenant, None, Role::Deployer) {
        return Ok(());
    }

    check_routes(state, key, spec)?;
    check_project(current_spec(state, key), key, spec)?;
    check_dependencies(state, key, spec)?;
    check_withdrawn(state, key, spec)
}

/// Refuses a new `after` that names the job of an app which the caller does not see, because a job's messages tell of
/// its upstream jobs. Entries that were accepted before stay, so that the app's own token can deploy it again.
pub(crate) fn check_upstream_jobs(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    let current = state.newest_jobs(&key.tenant, &key.app);
    for job in &spec.jobs {
        let before = current.iter().find(|old| old.name == job.name).map_or(&[][..], |old| &old.after[..]);
        for entry in job.after.iter().filter(|entry| !before.contains(entry)) {
            let owner = AppKey { tenant: key.tenant.clone(), app: entry.app_or(&key.app).clone() };
            if !auth::sees_app(&owner) {
                let name = &job.name;
                return Err(Fault::Denied(format!(
                    "job {name} cannot run after {entry}: you have no role for app {owner}"
                )));
            }
        }
    }
    Ok(())
}

/// Whether the caller has supplied the value itself, as with `--env` or `app set`.
fn is_own_password(state: &ClusterState, key: &AppKey, name: &SecretName) -> bool {
    let id = SecretId { tenant: key.tenant.clone(), name: name.clone() };
    let Some((call, secret)) = auth::current().zip(state.secret(&id)) else { return false };
    name.is_readable() && secret.versions.values().all(|version| version.by == call.name)
}

fn may_deploy(key: &AppKey) -> bool {
    auth::has_role(&key.tenant, Some(&key.app), Role::Deployer)
}

/// Refuses a new dependency on somebody else's app, because it gives that app's published secrets and passes its limit
/// on callers. An authenticator's refusals reach the visitor, so a route could publish any of its pages. Another tenant
/// approves its callers itself.
fn check_dependencies(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    let called = |spec: &AppSpec| -> Vec<AppKey> {
        let authenticators = spec.authenticators(&key.tenant).into_iter().map(|endpoint| endpoint.app);
        let dependencies = spec.network.depends_on.iter().map(|dependency| dependency.key(&key.tenant));
        dependencies.chain(authenticators).collect()
    };

    let current = current_spec(state, key).map(called).unwrap_or_default();
    let is_new = |app: &AppKey| app.tenant == key.tenant && !current.contains(app);
    match called(spec)
        .into_iter()
        .find(|app| is_new(app) && state.database(app).is_none() && !may_deploy(app))
    {
        Some(app) => Err(Fault::Denied(format!(
            "a token that is limited to app {key} cannot make it depend on {app}: deploy this manifest once as a \
             deployer of the tenant, or of both apps"
        ))),
        None => Ok(()),
    }
}

/// Refuses a database, config set or secret that the app lacks now and somebody else's app uses. An earlier release
/// may have shared it, so that a rollback would bring it back.
fn check_withdrawn(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
    let current = current_spec(state, key);
    let is_foreign = |users: &[AppKey]| !users.iter().all(may_deploy);

    let mut databases = new_databases(state, key, spec).into_iter();
    let database = databases.find(|(server, _)| {
        let has_own = state.database(server).is_some_and(|it| !it.own.is_empty());
        (has_own && !may_deploy(server))
            || state.only_users_of_database(server).is_some_and(|apps| is_foreign(&apps))
    });
    let used = current.map(AppSpec::config_sets).unwrap_or_default();
    let mut sets = spec.config_sets().iter().filter(|set| !used.contains(set));
    let set = sets.find(|set| is_foreign(&state.apps_with_set(&key.tenant, set)));
    let given = spec.all_secrets().into_iter().map(|secret| &secret.name);
    let mut secrets = given.chain(spec.network.published_secrets.values());
    let secret = secrets.find(|name| is_withdrawn_secret(state, key, name));

    let added = match (database, set, secret) {
        (Some(database), ..) => return Err(database_refusal(key, &database)),
        (_, Some(set), _) => Missing::Set(set.clone()),
        (.., Some(secret)) => Missing::Secret(secret.clone()),
        (None, None, None) => return Ok(()),
    };
    Err(Fault::Denied(format!(
        "a token that is limited to app {key} cannot add the {added} to it, because another app uses that: ask a \
         deployer of the tenant"
    )))
}

/// Whether the app would not get the secret with its current manifest, and an app that the caller may not deploy has it.
pub(crate) fn is_withdrawn_secret(state: &ClusterState, key: &AppKey, name: &SecretName) -> bool {
    let has_it = |spec: &AppSpec| {
        spec.all_secrets().iter().any(|secret| secret.name == *name)
            || spec.network.published_secrets.values().any(|published| published == name)
    };
    let empty = AppSpec::default();
    let current = current_spec(state, key).unwrap_or(&empty);
    if has_it(current) || state.configure(key, current).is_ok_and(|configured| has_it(&configured.spec)) {
        return false;
    }

    let id = SecretId { tenant: key.tenant.clone(), name: name.clone() };
    state.apps_with_secret(&id).keys().any(|app| state.database(app).is_none() && !may_deploy(app))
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
    let foreign = new_databases(state, key, spec).into_iter().find(|(server, _)| !may_deploy(server));
    foreign.map_or(Ok(()), |database| Err(database_refusal(key, &database)))
}

/// A server, and an app's own database on it in place of the shared one.
type NamedDatabase = (AppKey, Option<OwnName>);

/// The databases that `spec` names, and that the app neither names now nor is attached to.
fn new_databases(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Vec<NamedDatabase> {
    let named = |spec: &AppSpec| -> Vec<NamedDatabase> {
        let network = &spec.network;
        let databases = network.databases.iter().map(|entry| {
            (AppKey { tenant: key.tenant.clone(), app: entry.database.clone() }, entry.own.clone())
        });
        databases
            .chain(network.depends_on.iter().map(|dependency| (dependency.key(&key.tenant), None)))
            .collect()
    };

    let current = current_spec(state, key).map(named).unwrap_or_default();
    let is_new = |wanted: &NamedDatabase| {
        let (name, own) = wanted;
        let Some(server) = state.database(name) else { return false };
        let is_attached =
            server.attachments.contains_key(&key.app) && server.own.attached.get(&key.app) == own.as_ref();
        name.tenant == key.tenant && !current.contains(wanted) && !is_attached
    };
    named(spec).into_iter().filter(is_new).collect()
}

fn database_refusal(key: &AppKey, (server, own): &NamedDatabase) -> Fault {
    let database = OwnName::join(&server.app, own.as_ref());
    Fault::Denied(format!(
        "a token that is limited to app {key} cannot add database {database} to it: a deployer of the tenant can \
         run `nodectl db attach {database} -a {key}`"
    ))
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
