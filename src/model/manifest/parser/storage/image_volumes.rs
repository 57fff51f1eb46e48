//! Gives the paths of an image's `VOLUME` their volumes.
//!
//! ```text
//!   manifest ──keep──▶ ──edits and flags──▶ ──unmounted──▶ a new app: add
//! ```
//! Such a volume is an ordinary mount of the release, so exports, edits and rollbacks need no special case. Only a
//! manifest lacks it, and [`keep`] therefore takes it from the app's release before the edits are applied.

use super::volumes::{VOLUMES_MAX, check_path, overlap};
use crate::app::edit::Edit;
use crate::app::placement::Extent;
use crate::app::volume::layer_files::{LayerFiles, is_within};
use crate::app::volume::separate_volumes::{has_several_instances, may_share, setting_command};
use crate::app::volume::{Mount, Source};
use crate::app::{AppSpec, DeployPolicy, ProcessSpec};
use crate::ids::{AppKey, ProcessName};
use crate::manifest::export::document::Value;
use crate::manifest::parser::resolve::primary_process;
use crate::manifest::volumes_with;

/// Whole names only: Kafka keeps its data in `kafka-logs`.
const TEMPORARY_DIRECTORIES: [&str; 8] = ["tmp", "temp", "cache", "caches", ".cache", "log", "logs", "run"];
const NAME_LENGTH_MAX: usize = 40;
const HASH_LENGTH: usize = 6;

/// A `VOLUME` of the image, in one process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageVolume {
    pub process: ProcessName,
    pub path: String,
}

/// Whether a `VOLUME` is for data, and not for temporary files, a cache or logs.
pub fn holds_data(path: &str) -> bool {
    !path.split('/').any(|name| TEMPORARY_DIRECTORIES.contains(&name.to_ascii_lowercase().as_str()))
}

/// The name of a volume that has only a path, such as `anon-var-lib-db`. Existing volumes depend on it.
pub fn anonymous_name(path: &str) -> String {
    let text = format!("anon{path}");
    let lowercase = text.to_lowercase();
    let words = lowercase.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut name = words.collect::<Vec<_>>().join("-");
    if text.len() <= NAME_LENGTH_MAX && text.is_ascii() {
        return name;
    }

    name.truncate(NAME_LENGTH_MAX - HASH_LENGTH - 1);
    format!("{}-{}", name.trim_end_matches('-'), &blake3::hash(text.as_bytes()).to_hex()[..HASH_LENGTH])
}

/// Gives the spec of a manifest the volumes that `base` has at the `declared` paths, and returns them. A manifest ends
/// one by mounting something else there, or by calling the path disposable. `edits` will be applied to the result.
pub fn keep(spec: &mut AppSpec, base: &AppSpec, edits: &[Edit], declared: &[String]) -> Vec<ImageVolume> {
    let mut kept = Vec::new();
    for (name, process) in &base.processes {
        let Some(successor) = successor(name, base, spec) else { continue };
        for mount in process.mounts.iter().filter(|mount| declared.contains(&mount.path)) {
            let Some(volume) = mount.volume_name() else { continue };
            let key = ["process", name.as_str(), "volumes", &mount.path].map(str::to_owned);
            let mut own_edits = edits.iter().filter(|edit| edit.path.starts_with(&key) && !edit.is_adopted());
            let is_plain = match own_edits.next() {
                // An edit of the whole mount adds it by itself, and one of its keys needs it.
                Some(edit) => edit.path.len() > key.len(),
                None => !mount.is_shared() && !mount.read_only,
            };

            let next = &spec.processes[&successor];
            let is_replaced = next.mounts.iter().any(|other| other.path == mount.path);
            if is_plain && !is_replaced && !is_ruled_out(next, &mount.path) && !has_volume(spec, volume) {
                let place = ImageVolume { process: successor.clone(), path: mount.path.clone() };
                place.mount(spec, volume.to_owned());
                kept.push(place);
            }
        }
    }
    kept
}

/// Restores the order that the mounts have in `base`. The order is part of a release's hash, and [`keep`] puts a volume
/// before those of flags and edits.
pub fn keep_order(spec: &mut AppSpec, base: &AppSpec, kept: &[ImageVolume]) {
    for name in kept.iter().map(|volume| &volume.process) {
        if let Some((process, before)) = spec.processes.get_mut(name).zip(base.processes.get(name)) {
            let position = |mount: &Mount| before.mounts.iter().position(|it| it.path == mount.path);
            process.mounts.sort_by_key(|mount| position(mount).unwrap_or(usize::MAX));
        }
    }
}

/// The `declared` paths with data about which the spec says nothing, for each long-running process. A mount of any
/// process at, above or below a path settles it for the whole app.
pub fn unmounted(spec: &AppSpec, declared: &[String]) -> Vec<ImageVolume> {
    let is_mounted = |path: &str| {
        spec.processes.values().flat_map(|process| &process.mounts).any(|mount| overlap(&mount.path, path))
    };
    let mut paths: Vec<&String> = declared
        .iter()
        .filter(|path| check_path(path).is_ok() && holds_data(path) && !is_mounted(path))
        .collect();
    paths.sort();

    let mut found = Vec::new();
    for (name, process) in spec.processes.iter().filter(|(_, process)| !process.once) {
        let mut outer: Vec<&String> = Vec::new();
        for path in &paths {
            if !is_ruled_out(process, path) && !is_within(path, &outer) {
                outer.push(path);
            }
        }
        found.extend(outer.into_iter().map(|path| ImageVolume { process: name.clone(), path: path.clone() }));
    }
    found
}

/// The `declared` paths at which the spec has a volume that nobody has named or shared.
pub fn anonymous(spec: &AppSpec, declared: &[String]) -> Vec<ImageVolume> {
    let mut found = Vec::new();
    for (name, process) in &spec.processes {
        for mount in process.mounts.iter().filter(|mount| declared.contains(&mount.path)) {
            let volume = ImageVolume { process: name.clone(), path: mount.path.clone() };
            if *mount == volume.to_mount(anonymous_name(&mount.path)) {
                found.push(volume);
            }
        }
    }
    found
}

impl ImageVolume {
    /// Mounts a new volume. `scale` overrides the process's count.
    ///
    /// # Errors
    /// The manifest has to choose, because the process could not work with a volume as it is.
    pub fn add(&self, spec: &mut AppSpec, scale: Option<u32>, image_name: &str) -> Result<(), String> {
        let process = &spec.processes[&self.process];
        if has_several_instances(process, scale) {
            let is_autoscaled = process.autoscale.is_some();
            let cause = if is_autoscaled { "autoscales" } else { "has several instances" };
            let condition = match (may_share(process, &self.path, image_name), is_autoscaled) {
                (true, true) => "with shared = true",
                (true, false) => "with shared = true, or with shared = false for separate data",
                (false, true) => "with autoscale's max = 1",
                (false, false) => "with shared = false, for separate data in each instance",
            };
            return Err(self.refusal(spec, &format!("{} {cause}", self.process), condition));
        }

        self.mount(spec, self.unused_name(spec));
        self.check(spec)
    }

    /// Whether [`Self::add`] would accept the process, apart from any mount that it has at the path.
    pub fn suits_process(&self, spec: &AppSpec, scale: Option<u32>) -> bool {
        let mut trial = spec.clone();
        self.unmount(&mut trial);
        self.add(&mut trial, scale, "").is_ok()
    }

    pub fn unmount(&self, spec: &mut AppSpec) {
        if let Some(process) = spec.processes.get_mut(&self.process) {
            process.mounts.retain(|mount| mount.path != self.path);
        }
    }

    /// Repeats the parser's checks for a volume that the manifest does not name.
    ///
    /// # Errors
    /// The manifest has a setting that excludes the volume.
    pub fn check(&self, spec: &AppSpec) -> Result<(), String> {
        let Some(process) = spec.processes.get(&self.process) else { return Ok(()) };
        let Some(mount) = process.mounts.iter().find(|it| it.path == self.path && it.volume_name().is_some())
        else {
            return Ok(());
        };

        let has_surge = spec.deploy.max_surge != DeployPolicy::default().max_surge;
        let (cause, condition) = if spec.deploy.strategy.tries_first() {
            ("a canary or bluegreen deploy runs two releases at once", "with strategy = \"rolling\"")
        } else if has_surge && spec.processes.values().all(|it| it.once || it.stops_first()) {
            ("max_surge runs two releases at once", "without max_surge")
        } else if process.autoscale.is_some() && !mount.is_shared() && has_several_instances(process, None) {
            ("the process autoscales", "with autoscale's max = 1")
        } else if matches!(process.placement.extent, Extent::PerZone(_)) {
            ("the process has per_zone", "with count instead")
        } else if process.mounts.len() > VOLUMES_MAX {
            ("the process has too many mounts", "instead of another mount")
        } else {
            return Ok(());
        };
        Err(self.refusal(spec, cause, condition))
    }

    /// Tells a deploy's user of the volume, if the spec has one.
    pub fn note(&self, spec: &AppSpec) -> Option<String> {
        let mounts = &spec.processes.get(&self.process)?.mounts;
        let volume = mounts.iter().find(|mount| mount.path == self.path)?.volume_name()?;
        Some(format!(
            "{}: volume {volume} at {} (the image's VOLUME)",
            self.process,
            self.path.escape_debug()
        ))
    }

    /// Whether some of the data in a container's layer is in this directory.
    pub fn has_data_in(&self, files: &LayerFiles) -> bool {
        files.paths.iter().any(|data| {
            // Without a directory, a path above is only the common part of many others.
            is_within(&data.path, &[&self.path])
                || (data.directory.is_some() && is_within(&self.path, &[&data.path]))
        })
    }

    /// For a new app whose code is in the directory.
    pub fn refusal_for_code(&self, spec: &AppSpec) -> String {
        let cause = "a volume there would hide the code of later releases";
        self.refusal(spec, cause, "or better one at a subdirectory that holds only data")
    }

    /// For an existing app that has written data to the directory.
    pub fn refusal_for_data(&self, app: &AppKey, spec: &AppSpec) -> String {
        let ImageVolume { process, path } = self;
        format!(
            "{app}/{process} has written data to {}, a VOLUME of its image that has no volume, so a new container \
             starts without that data. To keep it: {}. If the app can do without it: {}. Or set one of those keys in \
             the manifest",
            path.escape_debug(),
            setting_command(app, process, "volumes", &self.volumes_value(spec)),
            setting_command(app, process, "disposable", &self.disposable_value(spec)),
        )
    }

    fn refusal(&self, spec: &AppSpec, cause: &str, condition: &str) -> String {
        format!(
            "the image declares {} as a VOLUME, but {cause}, so the manifest must choose in [process.{}]. To keep the \
             files: volumes = {}, {condition}. If the app can do without them: disposable = {}",
            self.path.escape_debug(),
            self.process,
            self.volumes_value(spec),
            self.disposable_value(spec),
        )
    }

    /// The process's `volumes`, with one at the path.
    fn volumes_value(&self, spec: &AppSpec) -> String {
        let mut process = spec.processes[&self.process].clone();
        if process.mounts.iter().all(|mount| mount.path != self.path) {
            process.mounts.push(self.to_mount(self.unused_name(spec)));
        }
        volumes_with(&process, &[])
    }

    fn disposable_value(&self, spec: &AppSpec) -> String {
        let present = &spec.processes[&self.process].container.disposable;
        Value::texts(present.iter().chain([&self.path])).to_string()
    }

    /// A volume belongs to one process, so only the primary one has the plain name.
    fn unused_name(&self, spec: &AppSpec) -> String {
        let is_primary = primary_process(spec) == Some(&self.process);
        let stem = if is_primary { self.path.clone() } else { format!("/{}{}", self.process, self.path) };

        let mut name = anonymous_name(&stem);
        let mut number = 1;
        while has_volume(spec, &name) {
            number += 1;
            name = anonymous_name(&format!("{stem}/{number}"));
        }
        name
    }

    fn mount(&self, spec: &mut AppSpec, name: String) {
        let process = spec.processes.get_mut(&self.process).expect("the name is from this spec");
        process.mounts.push(self.to_mount(name));
    }

    fn to_mount(&self, name: String) -> Mount {
        let source = Source::Volume { name, size_bytes: None, is_separate: false };
        Mount { path: self.path.clone(), read_only: false, source }
    }
}

/// The process of `spec` that continues a process of `base`: the one of that name, or the renamed primary process.
fn successor(name: &ProcessName, base: &AppSpec, spec: &AppSpec) -> Option<ProcessName> {
    if let Some(process) = spec.processes.get(name) {
        return (!process.once).then(|| name.clone());
    }
    let renamed = primary_process(spec).filter(|primary| !base.processes.contains_key(*primary));
    renamed.filter(|_| primary_process(base) == Some(name)).cloned()
}

/// Whether the path is disposable, or has the release's own files. Files below it, such as a configuration file, leave
/// room for data beside them.
fn is_ruled_out(process: &ProcessSpec, path: &str) -> bool {
    let mut files = process.container.files.iter();
    is_within(path, &process.container.disposable)
        || files.any(|file| file.path == path || (file.read_only && is_within(path, &[&file.path])))
}

fn has_volume(spec: &AppSpec, name: &str) -> bool {
    spec.processes.values().flat_map(|process| &process.mounts).any(|mount| mount.volume_name() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::volume::layer_files::DataPath;

    fn web(keys: &str) -> AppSpec {
        crate::manifest::parse("f", &format!("app = 'shop'\n[process.web]\n{keys}")).unwrap().spec
    }

    fn paths(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Each mount as `PROCESS NAME:PATH`.
    fn mounts(spec: &AppSpec) -> Vec<String> {
        let mut all = Vec::new();
        for (name, process) in &spec.processes {
            let describe =
                |it: &Mount| format!("{name} {}:{}", it.volume_name().unwrap_or_default(), it.path);
            all.extend(process.mounts.iter().map(describe));
        }
        all
    }

    fn add_all(keys: &str, declared: &str) -> Result<Vec<String>, String> {
        let mut spec = web(keys);
        for volume in unmounted(&spec, &paths(declared)) {
            volume.add(&mut spec, None, "shop:1")?;
        }
        Ok(mounts(&spec))
    }

    #[test]
    fn new_app_gets_volumes_only_for_data_that_its_manifest_leaves_open() {
        for (keys, declared, expected) in [
            ("", "/srv/pages", &["web anon-srv-pages:/srv/pages"][..]),
            ("", "/tmp /var/log/nginx /app/cache /var/run/mysqld / /etc /dev/x", &[]),
            ("", "/kafka-logs", &["web anon-kafka-logs:/kafka-logs"]),
            ("", "/data/db /data", &["web anon-data:/data"]),
            ("", "/a-b /a/b", &["web anon-a-b:/a-b", "web anon-a-b-2:/a/b"]),
            ("disposable = ['/srv']", "/srv/pages", &[]),
            ("disposable = true\ncount = 3", "/data", &[]),
            ("volumes = ['v:/srv']", "/srv/pages", &["web v:/srv"]),
            ("volumes = ['v:/srv/pages/a']", "/srv/pages", &["web v:/srv/pages/a"]),
            ("files = ['./site:/data']", "/data", &[]),
            ("files = ['./a.conf:/data/a.conf:ro']", "/data", &["web anon-data:/data"]),
            ("port = 80\n[process.mail]", "/data", &["mail anon-mail-data:/data", "web anon-data:/data"]),
            ("volumes = ['v:/data']\n[process.mail]\ncount = 2", "/data", &["web v:/data"]),
            ("[deploy]\nrelease_command = 'migrate'", "/data", &["web anon-data:/data"]),
            ("autoscale = { min = 0, max = 1 }", "/data", &["web anon-data:/data"]),
        ] {
            assert_eq!(add_all(keys, declared).unwrap(), expected, "{keys} {declared}");
        }
    }

    #[test]
    fn manifest_must_choose_if_the_process_runs_twice() {
        for (keys, cause) in [
            ("count = 2", "web has several instances"),
            ("per_zone = 1", "web has several instances"),
            ("autoscale = { min = 1, max = 2, cpu = '50%' }", "web autoscales"),
            ("[deploy]\nstrategy = 'canary'", "a canary or bluegreen deploy"),
            ("[deploy]\nmax_surge = 2", "max_surge"),
        ] {
            let refusal = add_all(keys, "/data").unwrap_err();
            let choices =
                [r#"volumes = [{ name = "anon-data", path = "/data" }]"#, r#"disposable = ["/data"]"#];
            assert!(refusal.contains(cause) && choices.iter().all(|it| refusal.contains(it)), "{refusal}");
        }
        assert!(!add_all("count = 2", "/var/lib/mysql").unwrap_err().contains("shared = true"));
    }

    #[test]
    fn volume_stays_until_the_manifest_replaces_it_or_gives_it_up() {
        let base = web("volumes = ['old:/data', 'other:/other']");
        for (manifest, expected) in [
            ("[process.web]", &["web old:/data"][..]),
            ("[process.app]", &["app old:/data"]),
            ("[process.web]\nvolumes = ['up:/data/up']", &["web up:/data/up", "web old:/data"]),
            ("[process.web]\nvolumes = ['new:/data']", &["web new:/data"]),
            ("[process.web]\nvolumes = ['old:/moved']", &["web old:/moved"]),
            ("[process.web]\ndisposable = ['/data']", &[]),
        ] {
            let mut spec = crate::manifest::parse("f", &format!("app = 'shop'\n{manifest}")).unwrap().spec;
            keep(&mut spec, &base, &[], &paths("/data"));
            assert_eq!(mounts(&spec), expected, "{manifest}");
        }
    }

    #[test]
    fn data_elsewhere_in_the_layer_is_not_the_volumes() {
        let volume =
            ImageVolume { process: ProcessName::new("web").unwrap(), path: "/srv/wiki/pages".into() };
        for (path, directory, expected) in [
            ("/srv/wiki/pages/a.db", None, true),
            ("/srv/wiki", Some("/srv/wiki"), true),
            ("/", None, false),
            ("/srv/wiki/pages2", Some("/srv/wiki/pages2"), false),
        ] {
            let data = DataPath { path: path.into(), directory: directory.map(str::to_owned) };
            let files = LayerFiles { paths: vec![data], ..LayerFiles::default() };
            assert_eq!(volume.has_data_in(&files), expected, "{path}");
        }
    }
}
