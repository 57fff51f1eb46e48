//! Gives an old release the app's present secrets. Start at [`with_present`].

use super::Purpose;
use crate::ClusterState;
use crate::app::config::{ConfigKey, Origin};
use crate::app::secret::{SecretId, SecretRef};
use crate::app::{AppSpec, ProcessSpec, Release};
use crate::apply::restore::own_variables;
use crate::apply::secrets::own_secrets::own_secrets;
use crate::database::rollback::config_of_manifest;
use std::collections::{BTreeMap, BTreeSet};

/// The spec of `old`, without any secret that has been replaced or unset since.
pub(super) fn with_present(
    state: &ClusterState,
    old: &Release,
    present: &AppSpec,
    purpose: Purpose,
) -> AppSpec {
    let config = state.config(&ConfigKey::of_app(&old.app));
    let (own, plain) = match config.filter(|_| purpose != Purpose::Revert) {
        Some(config) => (config.secrets.clone(), config.values.clone()),
        None => (own_secrets(present), own_variables(present)),
    };

    let mut spec = state.with_later_secrets(old);
    for variable in own_secrets(&spec).into_keys().filter(|variable| !own.contains_key(variable)) {
        match plain.get(&variable) {
            Some(value) => set_value(&mut spec, &variable, value, Origin::App),
            None => unset_own(&mut spec, &variable, present),
        }
    }
    follow_manifest(&mut spec, present);

    // The newest version of a project's secret may be that of a deploy that failed.
    let keeps_running = purpose == Purpose::Revert || present.network.project.is_some();
    let running = present.all_secrets();
    for secret in spec.secrets_mut() {
        let id = SecretId { tenant: old.app.tenant.clone(), name: secret.name.clone() };
        let newest = state.secret(&id).map(|stored| stored.newest());
        let version = match running.iter().find(|it| it.name == secret.name) {
            // `apply` gives a rollback these values, and takes out those that were revoked.
            _ if secret.name.is_dependency_value() && purpose != Purpose::Revert => None,
            Some(running) if keeps_running => Some(running.version),
            _ => newest,
        };
        secret.version = version.unwrap_or(secret.version);
    }

    for (variable, secret) in own {
        set_secret(&mut spec, &variable, secret, Origin::App);
    }
    spec
}

/// The variables and files whose secrets differ between two specs that have the same processes and jobs.
pub(super) fn differences(old: &AppSpec, new: &AppSpec) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut compare = |old: &BTreeMap<String, SecretRef>, new: &BTreeMap<String, SecretRef>| {
        let all = old.keys().chain(new.keys());
        names.extend(all.filter(|name| old.get(*name) != new.get(*name)).cloned());
    };
    let files = |process: &ProcessSpec| -> BTreeMap<String, SecretRef> {
        process.secret_files.iter().map(|file| (file.file.clone(), file.secret.clone())).collect()
    };

    compare(&old.secrets, &new.secrets);
    for (old, new) in old.all_processes().zip(new.all_processes()) {
        compare(&old.secrets, &new.secrets);
        compare(&files(old), &files(new));
    }

    // A plain value that became a secret, which was then unset.
    let changed = old.env.iter().filter(|(name, value)| new.env.get(*name) != Some(*value));
    names.extend(changed.map(|(name, _)| name.clone()));
    names
}

/// Where both manifests have a variable or a secret file, and the present one names a secret, takes that secret. The
/// old manifest may have the plain value, or the name of a secret that was retired.
fn follow_manifest(spec: &mut AppSpec, present: &AppSpec) {
    for (variable, secret) in &present.secrets {
        let is_set = spec.env.contains_key(variable) || spec.secrets.contains_key(variable);
        if is_set && spec.origin(variable) == Origin::Manifest && present.origin(variable) == Origin::Manifest
        {
            set_secret(spec, variable, secret.clone(), Origin::Manifest);
        }
    }

    for (name, process) in &mut spec.processes {
        if let Some(present) = present.processes.get(name) {
            follow_process(process, present);
        }
    }
    for job in &mut spec.jobs {
        if let Some(present) = present.jobs.iter().find(|other| other.name == job.name) {
            follow_process(&mut job.process, &present.process);
        }
    }
}

fn follow_process(process: &mut ProcessSpec, present: &ProcessSpec) {
    for (variable, secret) in &present.secrets {
        if process.env.remove(variable).is_some() || process.secrets.contains_key(variable) {
            process.secrets.insert(variable.clone(), secret.clone());
        }
    }
    for file in &mut process.secret_files {
        if let Some(present) = present.secret_files.iter().find(|other| other.file == file.file) {
            file.secret = present.secret.clone();
        }
    }
    for sidecar in &mut process.sidecars {
        if let Some(present) = present.sidecar(sidecar.name.as_str()) {
            follow_process(&mut sidecar.process, &present.process);
        }
    }
}

/// Takes an own secret out, and uncovers the value that it has overridden.
fn unset_own(spec: &mut AppSpec, variable: &str, present: &AppSpec) {
    spec.remove_variable(variable);
    if let Some(value) = spec.manifest_env().get(variable).cloned() {
        return set_value(spec, variable, &value, Origin::Manifest);
    }
    if let Some(name) = spec.manifest_secrets().remove(variable) {
        return set_secret(spec, variable, SecretRef::newest(name), Origin::Manifest);
    }

    let origin = present.origin(variable);
    let has_source = match &origin {
        Origin::Set(set) => spec.config_sets().contains(set),
        Origin::Dependency(dependency) => {
            spec.network.depends_on.contains(dependency) || spec.network.attached.contains_key(variable)
        }
        Origin::Manifest | Origin::App => false,
    };
    match (present.env.get(variable), present.secrets.get(variable)) {
        (Some(value), _) if has_source => set_value(spec, variable, value, origin),
        (_, Some(secret)) if has_source => set_secret(spec, variable, secret.clone(), origin),
        _ => {}
    }
}

fn set_value(spec: &mut AppSpec, variable: &str, value: &str, origin: Origin) {
    set_origin(spec, variable, origin);
    spec.secrets.remove(variable);
    spec.env.insert(variable.to_owned(), value.to_owned());
}

fn set_secret(spec: &mut AppSpec, variable: &str, secret: SecretRef, origin: Origin) {
    if let Some(config) = spec.config.as_mut().filter(|_| origin == Origin::Manifest) {
        config.manifest.remove(variable);
        config.manifest_secrets.insert(variable.to_owned(), secret.name.clone());
    }
    set_origin(spec, variable, origin);
    spec.env.remove(variable);
    spec.secrets.insert(variable.to_owned(), secret);
}

fn set_origin(spec: &mut AppSpec, variable: &str, origin: Origin) {
    if spec.config.is_none() && origin != Origin::Manifest {
        spec.config = Some(config_of_manifest(spec));
    }
    if let Some(config) = &mut spec.config {
        config.origins.insert(variable.to_owned(), origin);
    }
}
