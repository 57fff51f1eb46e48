//! Makes the mounts of a directory and of its subdirectory one tree.
//!
//! The subdirectory has a volume of its own, and each service that mounts the directory gets an *implied* mount of
//! that volume. With `.:/app` in one service and `./static:/static` in another, the first also mounts `./static` at
//! `/app/static`. The second thus gets none of the other files, and is not restarted when they change.

use super::directory::{Content, is_file_name};
use super::volumes::{Store, Volumes, identify};
use crate::compose::network::backend_port;
use crate::compose::yaml::{entries_mut, is_true, items, strings};
use crate::compose::{Deployed, KeyReport, Outcome, Source, Target, names, relative};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The limit of a manifest.
const VOLUMES_MAX: usize = 32;
/// The keys of a mount that can become the name of its volume.
const NAME_KEYS: [&str; 3] = ["name", "distinct_name", "synced_name"];
/// Database servers keep their files here. Code that merely lies beside them has no use for them.
const SERVER_DATA: [&str; 3] = ["/var/lib", "/data/db", "/bitnami"];

/// A service's mount of a directory of the project.
struct Bind<'a> {
    service: &'a str,
    mount: &'a Value,
    store: &'a Store,
}

/// Returns the project with its implied mounts, and with a report on each subdirectory that cannot be shared.
pub fn share_subdirectories(
    source: &Source,
    target: Target<'_>,
    apps: &BTreeMap<String, String>,
) -> Result<Source, String> {
    let nothing = Deployed::default();
    let deployed = match target {
        Target::Cluster(deployed) => deployed,
        Target::Import => &nothing,
    };
    let volumes = Volumes::decide(source, target, apps)?;
    let planner = Planner { source, deployed, apps, binds: directory_binds(source, &volumes) };

    let mut result = source.clone();
    let mut shared = BTreeSet::new();
    let mut kept_apart = BTreeSet::new();
    for outer in &planner.binds {
        let service = outer.service;
        for (subpath, inner) in planner.subdirectories(outer)? {
            let path = path_of(outer.mount, "target").join(&subpath);
            if is_covered(source.service(service), outer, &path) {
                continue;
            }

            let Some(mounts) = result.document["services"][service]["volumes"].as_array_mut() else {
                continue;
            };
            if let Some(outcome) = planner.obstacle(outer, &inner, &path, mounts.len()) {
                if matches!(outcome, Outcome::Unsupported(_)) {
                    kept_apart.insert(path_of(&inner, "id").to_owned());
                }
                result.keys.push(KeyReport::new(format!("services.{service}.volumes"), outcome));
                continue;
            }

            shared.insert(path_of(&inner, "id").to_owned());
            let mut implied = inner;
            implied["target"] = path.to_string_lossy().into();
            implied["read_only"] = outer.mount["read_only"].clone();
            implied["is_implied"] = true.into();
            mounts.push(implied);
        }
    }

    for (_, service) in entries_mut(&mut result.document["services"]) {
        for mount in service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
            let is_shared = shared.contains(path_of(mount, "id"));
            let name = volumes.get(mount).and_then(|store| store.volume.as_deref());
            let exists = name.into_iter().chain(names_of(mount)).any(|name| deployed.has_volume(name));
            // Under the new name, the next deploy would mount it over the files that it is kept apart from.
            let is_shared_by_all = is_shared && !kept_apart.contains(path_of(mount, "id"));
            if planner.was_created_shared(mount) || is_shared_by_all && !exists {
                rename(mount);
            }
            if is_shared {
                mount["is_nested"] = true.into();
            }
        }
    }
    Ok(result)
}

fn directory_binds<'a>(source: &'a Source, volumes: &'a Volumes) -> Vec<Bind<'a>> {
    let mut binds = Vec::new();
    for (service, definition) in source.services() {
        for mount in items(&definition["volumes"]).iter().filter(|mount| mount["x-nodectl"] != "files") {
            let is_directory = |store: &&Store| match store.content {
                None | Some(Content::File | Content::Special) => false,
                Some(Content::Missing) => !is_file_name(mount["id"].as_str().unwrap_or_default()),
                Some(_) => true,
            };
            binds.extend(volumes.get(mount).filter(is_directory).map(|store| Bind { service, mount, store }));
        }
    }
    binds
}

struct Planner<'a> {
    source: &'a Source,
    deployed: &'a Deployed,
    apps: &'a BTreeMap<String, String>,
    binds: Vec<Bind<'a>>,
}

impl Planner<'_> {
    /// The writable subdirectories that are mounted by themselves, each with one of those mounts.
    fn subdirectories(&self, outer: &Bind<'_>) -> Result<BTreeMap<PathBuf, Value>, String> {
        let directory = path_of(outer.mount, "id");
        let mut found = BTreeMap::new();
        for inner in &self.binds {
            let path = path_of(inner.mount, "id");
            if let Some(subpath) = below(path, directory).filter(|_| self.is_written(path)) {
                found.entry(subpath.to_owned()).or_insert_with(|| inner.mount.clone());
            }
        }

        // The data of a subdirectory stays in view when the file no longer mounts it by itself.
        for (app, name, path) in &self.deployed.mounts {
            let subpath = below(Path::new(path), path_of(outer.mount, "target"));
            let Some(subpath) = subpath.filter(|_| *app == self.apps[outer.service]) else { continue };

            let mut mount = json!({
                "type": "bind",
                "source": directory.join(subpath).to_string_lossy(),
                "written": path_of(outer.mount, "written").join(subpath).to_string_lossy(),
                "target": path,
            });
            identify(&mut mount, outer.service, &Value::Null, &self.source.dir)?;

            let is_named =
                |key: &str| mount[key].as_str().is_some_and(|own| own == name || shared_name(own) == *name);
            let is_uploaded = is_named("synced_name") && directory.join(subpath).is_dir();
            if is_uploaded || is_named("name") || is_named("distinct_name") {
                found.entry(subpath.to_owned()).or_insert(mount);
            }
        }
        Ok(found)
    }

    fn is_written(&self, directory: &Path) -> bool {
        let mut writers = self.binds.iter().filter(|bind| !is_true(&bind.mount["read_only"]));
        writers.any(|bind| directory.starts_with(path_of(bind.mount, "id")))
    }

    /// The reason that `inner` is not mounted at `path` in `outer`. The service has `count` mounts so far.
    fn obstacle(&self, outer: &Bind<'_>, inner: &Value, path: &Path, count: usize) -> Option<Outcome> {
        let app = &self.apps[outer.service];
        let is_mounted =
            self.deployed.mounts.iter().any(|(user, _, at)| user == app && Path::new(at) == path);
        if is_mounted {
            return None;
        }

        let directory = relative(&self.source.dir, path_of(inner, "id"));
        let path = path.display();
        let apart = format!("{path} is kept apart from the other mounts of {directory}");
        let is_code = outer.store.is_synced || outer.store.volume.is_none();
        let is_server_data =
            self.binds.iter().any(|bind| bind.mount["id"] == inner["id"] && self.is_server_data(bind));
        let has_data = outer.store.volume.as_deref().is_some_and(|name| self.deployed.has_volume(name))
            || self.was_created_shared(outer.mount);

        if is_code && is_server_data && !is_true(&outer.mount["read_only"]) {
            Some(Outcome::Changed(format!("{apart}, which holds a server's data")))
        } else if has_data && !self.was_created_shared(inner) {
            Some(Outcome::Unsupported(format!(
                "{apart}, since it may have files already; to share it, save those and add the mount ./{directory}:{path}"
            )))
        } else if count >= VOLUMES_MAX {
            Some(Outcome::Unsupported(format!("{apart}: a service can have {VOLUMES_MAX} volumes")))
        } else {
            None
        }
    }

    /// Some database images use a path that other apps use too, as Redis does with `/data`.
    fn is_server_data(&self, bind: &Bind<'_>) -> bool {
        let target = path_of(bind.mount, "target");
        let is_server_path = SERVER_DATA.iter().any(|start| target.starts_with(start));
        let is_database = backend_port(self.source.service(bind.service)).is_some();

        !is_true(&bind.mount["read_only"]) && (is_server_path || (is_database && target.starts_with("/data")))
    }

    fn was_created_shared(&self, mount: &Value) -> bool {
        mount["type"] == "bind" && names_of(mount).any(|name| self.deployed.has_volume(&shared_name(name)))
    }
}

/// Whether another mount of the service hides `path` of `outer`.
fn is_covered(service: &Value, outer: &Bind<'_>, path: &Path) -> bool {
    let volumes = items(&service["volumes"]).iter().map(|mount| path_of(mount, "target"));
    let tmpfs = strings(&service["tmpfs"]).filter_map(|entry| entry.split(':').next()).map(Path::new);
    volumes
        .chain(tmpfs)
        .any(|other| path.starts_with(other) && below(other, path_of(outer.mount, "target")).is_some())
}

/// The name of a volume that was shared from its start, so that mounting it hides no files. The name records this
/// because only volumes outlast `project rm`.
fn shared_name(name: &str) -> String {
    names::label(&format!("sub-{name}"))
}

fn rename(mount: &mut Value) {
    for key in NAME_KEYS {
        mount[key] = mount[key].as_str().map(shared_name).into();
    }
}

fn names_of(mount: &Value) -> impl Iterator<Item = &str> {
    NAME_KEYS.into_iter().filter_map(|key| mount[key].as_str())
}

fn path_of<'a>(mount: &'a Value, key: &str) -> &'a Path {
    Path::new(mount[key].as_str().unwrap_or_default())
}

/// `path` relative to `directory`, if it lies strictly below it.
fn below<'a>(path: &'a Path, directory: &Path) -> Option<&'a Path> {
    path.strip_prefix(directory).ok().filter(|rest| !rest.as_os_str().is_empty())
}
