//! Checks the names that link the cluster file to manifests, Compose files and secrets.

use super::description::{Project, Variables};
use super::file::{ClusterFile, Errors};
use super::observe::Observed;
use crate::client::Client;
use crate::commands::deployments::apply::order::ManifestFile;
use crate::commands::projects::values;
use nodectl_model::database::{Database, Origin};
use nodectl_model::ids::{AppKey, AppName, SecretName, TenantName};
use nodectl_model::manifest::ManifestError;
use nodectl_project::compose::{Options, Source};
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::path::Path;

/// Reads the included Compose projects in the order of their tables, with the cluster's values for those that they lack.
pub async fn load_projects(file: &ClusterFile, client: &Client) -> Result<Vec<Source>, Vec<ManifestError>> {
    let plain = |set: &Variables| set.iter().map(|(name, value)| (name.clone(), value.0.clone())).collect();
    let sets = file.wanted.config.iter().map(|(name, set)| (name.clone(), plain(set))).collect();

    let mut errors = Errors::of(file);
    let mut sources = Vec::new();
    for (name, project) in &file.wanted.project {
        let source = Box::pin(values::load(options_of(file, name, project), &sets, client)).await;
        sources.extend(errors.check(&["project", name], source));
    }

    errors.finish()?;
    Ok(sources)
}

/// Reads the included Compose projects without a cluster.
pub fn check_projects(file: &ClusterFile) -> Result<(), Vec<ManifestError>> {
    let mut errors = Errors::of(file);
    for (name, project) in &file.wanted.project {
        errors.check(&["project", name], options_of(file, name, project).load());
    }
    errors.finish()
}

fn options_of(file: &ClusterFile, name: &str, project: &Project) -> Options {
    let dir = file.path.parent().unwrap_or(Path::new(""));
    Options {
        files: project.files.iter().map(|path| dir.join(path)).collect(),
        dir: dir.to_owned(),
        name: Some(file.wanted.project_name(name).to_owned()),
        profiles: project.profiles.clone(),
        env_files: project.env_files.iter().map(|path| dir.join(path)).collect(),
        ..Options::from_shell()
    }
}

/// An error for every secret that a manifest names and the cluster lacks. A plan reports only the first.
pub fn missing_secrets(
    file: &ClusterFile,
    manifests: &[ManifestFile],
    stored: &[v1::SecretView],
) -> Vec<ManifestError> {
    let mut known: BTreeSet<SecretName> =
        stored.iter().flat_map(|view| SecretName::new(&view.name)).collect();
    for (name, database) in &file.wanted.database {
        // The names of a database's secrets follow from its name and engine alone.
        let key = AppKey {
            tenant: TenantName::default_tenant(),
            app: AppName::new(name).expect("the file is valid"),
        };
        known.extend(Database::new(key, String::new(), database.engine, 0, 1, Origin::Empty).secrets());
    }

    let mut errors = Vec::new();
    for manifest in manifests.iter().map(ManifestFile::manifest) {
        let missing = manifest.spec.all_secrets().into_iter().filter(|secret| !known.contains(&secret.name));
        errors.extend(missing.map(|secret| manifest.unknown_secret(&secret.name, known.iter())));
    }
    errors
}

/// Checks the apps that the file names. `services` has the apps of the projects.
pub fn check_apps(
    file: &ClusterFile,
    manifests: &[ManifestFile],
    services: &[&str],
    observed: &Observed,
) -> Result<(), Vec<ManifestError>> {
    let mut errors = Errors::of(file);
    let planned: BTreeSet<&str> =
        manifests.iter().map(ManifestFile::app).chain(services.iter().copied()).collect();
    for manifest in manifests.iter().filter(|manifest| services.contains(&manifest.app())) {
        errors.add(
            &["project"],
            format!("a service and {} both define app {}", manifest.path.display(), manifest.app()),
        );
    }

    for (name, app) in &file.wanted.app {
        if !planned.contains(name.as_str()) {
            errors.add(&["app", name], "no manifest or project of the directory has this app");
        } else if services.contains(&name.as_str()) && !app.scale.is_empty() {
            errors.add(&["app", name, "scale"], "set deploy.replicas in the Compose file instead");
        }
        for manifest in manifests.iter().filter(|manifest| manifest.app() == name) {
            let processes = &manifest.manifest().spec.processes;
            // A build may add the processes of a Procfile.
            for process in app.scale.keys().filter(|_| manifest.manifest().image.is_some()) {
                if processes.keys().all(|known| known.as_str() != process) {
                    errors.add(&["app", name, "scale", process], "the manifest has no such process");
                }
            }
        }
    }

    for (name, service) in file.wanted.outside.iter().filter(|(_, service)| service.app_percent > 0) {
        if !planned.contains(service.app.as_str()) && !observed.apps.contains_key(&service.app) {
            errors.add(&["outside", name, "app"], format!("there is no app {}", service.app));
        }
    }
    errors.finish()
}
