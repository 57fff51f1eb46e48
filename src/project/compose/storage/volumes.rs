//! Decides for the whole project which mounts become volumes, their names, and which are shared.

use super::directory::{self, Content};
use super::is_system_path;
use crate::compose::canonical::Base;
use crate::compose::load::Loader;
use crate::compose::yaml::{entries_mut, is_true, items, strings, take, text};
use crate::compose::{Deployed, Source, Target, names, relative};
use crate::label::label_from;
use nodectl_model::manifest::image_volumes::anonymous_name;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// More than the manifest takes, so that its own limits give the error.
const MOUNTS_MAX: usize = 128;

/// The store behind the mounts of one source.
pub struct Store {
    /// `None` if it is not a directory or file of the project.
    pub content: Option<Content>,
    /// `None` if the source is only uploaded as files.
    pub volume: Option<String>,
    /// The source is uploaded with every release, and the volume gets its changes.
    pub is_synced: bool,
    pub is_shared: bool,
    /// It is an anonymous volume of a service with replicas, each of which has its own.
    pub is_separate: bool,
    /// The services that mount it.
    pub users: BTreeSet<String>,
    /// The service whose app has it to itself so far.
    holder: Option<String>,
}

/// By the `id` of the mounts.
pub struct Volumes(BTreeMap<String, Store>);

/// Gives each mount that needs a store the keys `id`, which is equal for the same store, and `name`, its
/// preferred volume name. `distinct_name` replaces a name that another store has too, and `synced_name` is that of
/// a volume for uploaded files. Copies the mounts of `volumes_from`.
pub fn resolve_sources(source: &mut Source, loader: &mut Loader) -> Result<(), String> {
    let definitions = source.document["volumes"].clone();
    for (name, service) in entries_mut(&mut source.document["services"]) {
        if items(&service["volumes"]).len() > MOUNTS_MAX {
            return Err(format!("services.{name}.volumes: it has more than {MOUNTS_MAX} entries"));
        }
        for mount in service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
            identify(mount, name, &definitions, &source.dir)?;
        }
    }

    let names: Vec<String> = source.services().map(|(name, _)| name.to_owned()).collect();
    let mut copied = Vec::new();
    for name in names.into_iter().filter(|name| !source.service(name)["volumes_from"].is_null()) {
        let mounts = all_mounts(&name, source, loader, 0);
        copied.push((mounts.map_err(|problem| format!("services.{name}.volumes_from: {problem}"))?, name));
    }
    for (mounts, name) in copied {
        source.document["services"][name]["volumes"] = mounts.into();
    }

    Ok(())
}

pub fn identify(mount: &mut Value, service: &str, definitions: &Value, dir: &Path) -> Result<(), String> {
    // These are derived below, and the file must not supply them.
    for key in ["id", "is_on_node", "is_implied", "is_nested"] {
        take(mount, key);
    }

    // The local driver can mount a directory or a tmpfs under a volume's name.
    let options = &definitions[mount["source"].as_str().unwrap_or_default()]["driver_opts"];
    let is_bind =
        options["o"].as_str().is_some_and(|list| list.split(',').any(|option| option.ends_with("bind")));
    if let Some(device) = options["device"].as_str().filter(|_| is_bind) {
        mount["source"] = Base { dir, home: dir }.resolve(device).to_string_lossy().into();
        (mount["type"], mount["written"]) = (json!("bind"), json!(device));
    }

    let (origin, target) = (mount["source"].as_str().unwrap_or_default(), text(&mount["target"])?);
    let is_local =
        !mount["written"].as_str().unwrap_or_default().starts_with('/') || Path::new(origin).starts_with(dir);
    let (id, name, spelling) = match mount["type"].as_str() {
        Some("volume") if origin.is_empty() => {
            (format!("{service}:{target}"), anonymous_name(target), target.to_owned())
        }
        Some("volume") => {
            (origin.to_owned(), label_from(origin).unwrap_or_else(|| names::hash(origin)), origin.to_owned())
        }
        Some("bind") if is_local => {
            // The name must not depend on where the project is checked out.
            let home = mount["written"].as_str().filter(|written| written.starts_with('~'));
            let path =
                home.map_or_else(|| relative(dir, Path::new(origin)), |path| path.replacen('~', "home", 1));
            (origin.to_owned(), names::label(&format!("dir-{}", path.replace("..", "up"))), path)
        }
        Some("bind") => {
            let identity = (origin.to_owned(), names::label(&format!("dir{origin}")), origin.to_owned());
            mount["is_on_node"] = true.into();
            identity
        }
        _ => return Ok(()),
    };
    let synced_name = names::distinct(&format!("files-{}", spelling.replace("..", "up")), &spelling);
    mount["distinct_name"] = names::distinct(&name, &spelling).into();
    (mount["id"], mount["name"], mount["synced_name"]) = (json!(id), json!(name), json!(synced_name));

    Ok(())
}

fn all_mounts(name: &str, source: &Source, loader: &mut Loader, depth: usize) -> Result<Vec<Value>, String> {
    let service = source.service(name);
    if depth > 8 {
        return Err("it has a cycle".into());
    }

    loader.yaml.count_value(service)?;
    let mut mounts = items(&service["volumes"]).to_vec();
    for entry in strings(&service["volumes_from"]) {
        for mut mount in all_mounts(entry.split(':').next().unwrap_or(entry), source, loader, depth + 1)? {
            if entry.ends_with(":ro") {
                mount["read_only"] = "true".into();
            }
            if mounts.len() < MOUNTS_MAX && mounts.iter().all(|own| own["target"] != mount["target"]) {
                mounts.push(mount);
            }
        }
    }

    Ok(mounts)
}

impl Volumes {
    pub fn decide(
        source: &Source,
        target: Target<'_>,
        apps: &BTreeMap<String, String>,
    ) -> Result<Self, String> {
        let mut mounts = BTreeMap::<&str, Vec<(&str, &Value)>>::new();
        for (name, service) in source.services() {
            for mount in items(&service["volumes"]) {
                if let Some(id) = mount["id"].as_str() {
                    mounts.entry(id).or_default().push((name, mount));
                }
            }
        }

        // The first mount can give the volume its name.
        mounts.values_mut().for_each(|mounts| mounts.sort_by_key(|(_, mount)| mount["is_implied"] == true));

        let decider = Decider { source, target, apps };
        mounts.retain(|path, mounts| !decider.is_host_path(path, mounts));
        let stores = mounts.iter().map(|(id, mounts)| ((*id).to_owned(), decider.store(mounts, false)));
        let mut volumes = Self(stores.collect());

        let mut renamed = BTreeSet::new();
        while let Some((name, ids)) = volumes.collision() {
            let id = decider.choose_renamed(&name, &ids, &mounts).filter(|id| renamed.insert((*id).clone()));
            let id = id.ok_or_else(|| {
                format!("{} would both become the volume {name}: rename one", ids.join(" and "))
            })?;
            volumes.0.insert(id.clone(), decider.store(&mounts[id.as_str()], true));
        }
        Ok(volumes)
    }

    pub fn get(&self, mount: &Value) -> Option<&Store> {
        self.0.get(mount["id"].as_str()?)
    }

    /// The project's directories that become volumes.
    pub fn data_directories(&self) -> impl Iterator<Item = &Path> {
        let data = self
            .0
            .iter()
            .filter(|(_, store)| store.content.is_some() && store.volume.is_some() && !store.is_synced);
        data.map(|(id, _)| Path::new(id))
    }

    /// The holder and each further user of the volumes that were private until now.
    pub fn newly_shared(&self) -> Vec<(&str, &str)> {
        let mut pairs = Vec::new();
        for store in self.0.values() {
            let Some(holder) = store.holder.as_deref() else { continue };
            pairs.extend(
                store.users.iter().filter(|user| *user != holder).map(|user| (holder, user.as_str())),
            );
        }
        pairs
    }

    /// Two stores with one name would be one directory if either is shared, or if a service mounts both.
    /// Returns that name and their ids.
    fn collision(&self) -> Option<(String, [String; 2])> {
        let mut by_name = BTreeMap::<&str, Vec<(&str, &Store)>>::new();
        for (id, store) in &self.0 {
            let Some(name) = store.volume.as_deref() else { continue };
            let earlier = by_name.entry(name).or_default();
            let collides =
                |other: &Store| other.is_shared || store.is_shared || !other.users.is_disjoint(&store.users);
            if let Some((other, _)) = earlier.iter().find(|(_, other)| collides(other)) {
                return Some((name.to_owned(), [(*other).to_owned(), id.clone()]));
            }
            earlier.push((id.as_str(), store));
        }

        None
    }
}

struct Decider<'a> {
    source: &'a Source,
    target: Target<'a>,
    apps: &'a BTreeMap<String, String>,
}

impl Decider<'_> {
    /// Chooses which of two stores gives up the name that both want. A volume that exists stays with the store that
    /// is mounted where it is now. `None` if that cannot be told.
    fn choose_renamed<'i>(
        &self,
        name: &str,
        ids: &'i [String; 2],
        mounts: &BTreeMap<&str, Vec<(&str, &Value)>>,
    ) -> Option<&'i String> {
        let deployed = match self.target {
            Target::Cluster(deployed) if deployed.has_volume(name) => deployed,
            _ => return ids.iter().rfind(|id| *id != name),
        };

        let has_data = |id: &String| {
            mounts[id.as_str()].iter().any(|(service, mount)| {
                let path = mount["target"].as_str().unwrap_or_default().trim_end_matches('/');
                deployed.mounts.contains(&(self.apps[*service].clone(), name.to_owned(), path.to_owned()))
            })
        };
        ids.iter().find(|id| !has_data(id)).filter(|_| ids.iter().any(has_data))
    }

    /// `mounts` are those of one source, each with its service.
    fn store(&self, mounts: &[(&str, &Value)], is_renamed: bool) -> Store {
        let (service, first) = mounts[0];
        let origin = first["source"].as_str().unwrap_or_default();
        // A confined project must not get the files of the machine that reads it.
        let is_hidden =
            self.source.root.is_some() && mounts.iter().any(|(_, mount)| mount["is_on_node"] == true);
        let inspect = || if is_hidden { Content::Missing } else { directory::inspect(Path::new(origin)) };
        let content = (is_hidden || first["type"] == "bind").then(inspect);
        let has_replicas = mounts.iter().any(|(service, _)| {
            let service = self.source.service(service);
            let counts = [&service["scale"], &service["deploy"]["replicas"]];
            counts.iter().any(|count| count.as_str().is_some_and(|count| !matches!(count, "0" | "1")))
        });
        let has_several_users = mounts.len() > 1 || (!origin.is_empty() && has_replicas);

        // `project convert` has always named a directory's volume after its mount point.
        let by_target =
            label_from(first["target"].as_str().unwrap_or_default()).filter(|_| content.is_some());
        let by_target = by_target.filter(|name| match self.target {
            Target::Import => !has_several_users && !self.is_named_volume(name),
            Target::Cluster(_) => self.exists(&self.apps[service], name) && !self.is_named_volume(name),
        });
        let name_of = |key: &str| first[key].as_str().unwrap_or_default().to_owned();
        let is_renamed = is_renamed || self.has_volume(&name_of("distinct_name"));
        let name = if is_renamed {
            name_of("distinct_name")
        } else {
            let declared = by_target.unwrap_or_else(|| name_of("name"));
            self.paired_name(&declared, mounts).unwrap_or(declared)
        };

        let users: BTreeSet<String> = mounts.iter().map(|(service, _)| (*service).to_owned()).collect();
        let is_with_a_user = |name: &str| users.iter().any(|user| self.exists(&self.apps[user], name));
        let is_elsewhere = |name: &str| match self.target {
            Target::Cluster(deployed) if !origin.is_empty() => {
                deployed.shared.contains(name) || (!is_with_a_user(name) && deployed.has_volume(name))
            }
            _ => false,
        };

        let exists = is_with_a_user(&name) || is_elsewhere(&name);
        let is_volume = content.is_none_or(|content| self.is_volume(content, mounts, exists));
        let is_synced = !is_volume && self.is_synced(mounts);
        let volume = if is_synced { Some(name_of("synced_name")) } else { is_volume.then_some(name) };

        let holder = match (self.target, &volume) {
            (Target::Cluster(deployed), Some(name)) if !origin.is_empty() => users
                .iter()
                .find(|user| deployed.private.contains(&(self.apps[*user].clone(), name.clone())))
                .cloned(),
            _ => None,
        };
        let is_shared = has_several_users || volume.as_deref().is_some_and(is_elsewhere);
        let is_separate = has_replicas && !is_shared;
        Store { content, volume, is_synced, is_shared, is_separate, users, holder }
    }

    /// The name under which a user of the store has had its data since an earlier way to deploy.
    fn paired_name(&self, declared: &str, mounts: &[(&str, &Value)]) -> Option<String> {
        let Target::Cluster(deployed) = self.target else { return None };
        let mut keys = mounts.iter().map(|(service, _)| format!("{}/{declared}", self.apps[*service]));
        keys.find_map(|key| deployed.volume_names.get(&key).cloned())
    }

    /// Whether uploaded files need a volume for what containers write. One that exists stays.
    fn is_synced(&self, mounts: &[(&str, &Value)]) -> bool {
        let is_written = mounts.iter().any(|(_, mount)| !is_true(&mount["read_only"]));
        (is_written || self.has_synced_volume(mounts))
            && mounts.iter().all(|(_, mount)| mount["x-nodectl"] != "files")
    }

    fn has_synced_volume(&self, mounts: &[(&str, &Value)]) -> bool {
        self.has_volume(mounts[0].1["synced_name"].as_str().unwrap_or_default())
    }

    fn has_volume(&self, name: &str) -> bool {
        matches!(self.target, Target::Cluster(deployed) if deployed.has_volume(name))
    }

    /// An absolute source is a path on the node. Docker would create a missing one, which only a volume can
    /// do here. An earlier deploy's choice stands.
    fn is_host_path(&self, path: &str, mounts: &[(&str, &Value)]) -> bool {
        if mounts.iter().any(|(_, mount)| mount["is_on_node"] != true || mount["x-nodectl"] == "volume") {
            return false;
        }
        let Target::Cluster(deployed) = self.target else { return true };
        if deployed.host_paths.contains(path) || mounts.iter().any(|(_, mount)| mount["x-nodectl"] == "host")
        {
            return true;
        }

        let is_stored = deployed.has_volume(mounts[0].1["name"].as_str().unwrap_or_default());
        let is_new_data = deployed.is_local
            && self.source.root.is_none()
            && directory::inspect(Path::new(path)) == Content::Missing
            && mounts.iter().any(|(_, mount)| !is_true(&mount["read_only"]))
            && !(is_system_path(path) || path.starts_with("/etc/") || directory::is_file_name(path));
        !is_stored && !is_new_data
    }

    /// Whether a directory of the project becomes a volume. One that already is a volume stays one.
    fn is_volume(&self, content: Content, mounts: &[(&str, &Value)], exists: bool) -> bool {
        let origin = Path::new(mounts[0].1["source"].as_str().unwrap_or_default());
        let is_marked = |word: &str| mounts.iter().any(|(_, mount)| mount["x-nodectl"] == word);
        let is_built = |(_, service): (&str, &Value)| {
            service["build"]["context"].as_str().map(Path::new) == Some(origin)
        };
        // A directory that the file mounts only for reading must keep following the checkout.
        let counted =
            mounts.iter().map(|(_, mount)| *mount).filter(|mount| exists || mount["is_implied"] != true);
        let mut written = counted.filter(|mount| !is_true(&mount["read_only"])).peekable();

        match content {
            Content::File | Content::Special => false,
            _ if is_marked("volume") => true,
            _ if is_marked("sync") => false,
            _ if self.has_synced_volume(mounts) => false,
            Content::Missing => !directory::is_file_name(&origin.to_string_lossy()),
            _ if is_marked("files") || written.peek().is_none() => false,
            _ if exists => true,
            _ if self.source.dir.starts_with(origin) || self.source.services().any(is_built) => false,
            _ => {
                let source = relative(&self.source.dir, origin);
                written.any(|mount| {
                    directory::is_data(content, &source, mount["target"].as_str().unwrap_or_default())
                })
            }
        }
    }

    fn exists(&self, app: &str, volume: &str) -> bool {
        matches!(self.target, Target::Cluster(deployed) if deployed.volumes.contains(&(app.to_owned(), volume.to_owned())))
    }

    fn is_named_volume(&self, name: &str) -> bool {
        let mut mounts = self.source.services().flat_map(|(_, service)| items(&service["volumes"]));
        mounts.any(|mount| mount["type"] == "volume" && mount["name"] == name)
    }
}

impl Deployed {
    /// Whether one of the project's apps has the volume, even one that was removed.
    pub(crate) fn has_volume(&self, volume: &str) -> bool {
        self.volumes.iter().any(|(_, name)| name == volume)
    }
}
