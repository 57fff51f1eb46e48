//! Words the warnings about data outside volumes, with the commands that keep it. Pure.

use nodectl_model::ClusterState;
use nodectl_model::app::volume::copies::program;
use nodectl_model::app::volume::layer_files::{
    DataPath, LayerFiles, NewVolume, is_within, most_wanted, trash_name,
};
use nodectl_model::app::volume::{Mount, Source};
use nodectl_model::app::{App, AppSpec, ProcessSpec};
use nodectl_model::finding::Finding;
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::Instance;
use nodectl_model::manifest::volumes_with;
use std::collections::{BTreeMap, BTreeSet};

/// Proposed for data that lies beside the code. Another volume of the app may be public, as uploads often are.
const OWN_DIRECTORY: &str = "/data";
const PATHS_MAX: usize = 6;

pub(crate) struct Advice<'a> {
    pub state: &'a ClusterState,
    pub app: &'a App,
    /// The spec with which the next containers start.
    pub spec: &'a AppSpec,
    /// The running instances that have data.
    pub found: &'a [(&'a Instance, LayerFiles)],
}

/// The data of one process that its next containers will lack.
#[derive(Default)]
struct Loss<'a> {
    slots: BTreeSet<u32>,
    paths: Vec<&'a DataPath>,
}

impl<'a> Advice<'a> {
    pub fn for_status(&self) -> Vec<String> {
        let describe = |(process, loss): (&ProcessName, Loss<'_>)| {
            let remedy = self.remedy(process, &loss.paths);
            format!(
                "{}, so a deploy, a restart or a crash loses that data{remedy}",
                self.subject(process, &loss)
            )
        };
        self.losses()
            .into_iter()
            .map(describe)
            .chain(self.trash_warnings())
            .chain(self.lost_warnings())
            .collect()
    }

    /// For the replacement of the instances.
    pub fn lost_files(&self) -> Vec<Finding> {
        let describe = |(process, loss): (&ProcessName, Loss<'_>)| {
            let text = format!(
                "{}, and a new container starts without that data{}{}",
                self.subject(process, &loss),
                self.trash_note(process, &loss),
                self.remedy(process, &loss.paths)
            );
            Finding::warning(process, text)
        };
        self.losses().into_iter().map(describe).collect()
    }

    pub fn for_removal(&self) -> Vec<String> {
        let describe = |(process, loss): (&ProcessName, Loss<'_>)| {
            format!("warning: {}{}", self.subject(process, &loss), self.trash_note(process, &loss))
        };
        self.losses().into_iter().map(describe).collect()
    }

    /// A sentence, after a full stop.
    fn trash_note(&self, process: &ProcessName, loss: &Loss<'_>) -> String {
        let Some(slot) = loss.slots.first() else { return String::new() };
        let export = self.export(&format!("{}/{}.{slot}", self.app.key, trash_name(process)));
        format!(". It goes to the trash for a week, space permitting: {export} copies it")
    }

    fn losses(&self) -> BTreeMap<&'a ProcessName, Loss<'a>> {
        let mut losses = BTreeMap::<_, Loss<'a>>::new();
        for (instance, files) in self.found {
            let process = self.spec.processes.get(&instance.process);
            for data in &files.paths {
                let mount = process.and_then(|process| mount_over(process, &data.path));
                let is_moved = mount.is_some_and(|mount| self.moves_into(instance, mount));
                if !is_moved && !self.is_disposable(&instance.process, data) {
                    let loss = losses.entry(&instance.process).or_default();
                    loss.slots.insert(instance.slot);
                    loss.paths.extend((!loss.paths.contains(&data)).then_some(data));
                }
            }
        }
        losses
    }

    fn is_disposable(&self, process: &ProcessName, data: &DataPath) -> bool {
        self.spec.processes.get(process).is_some_and(|process| {
            let is_in_memory =
                mount_over(process, &data.path).is_some_and(|it| matches!(it.source, Source::Tmpfs { .. }));
            is_in_memory || is_within(&data.path, &process.container.disposable)
        })
    }

    /// Whether `mount` is a new volume that starts with the instance's files.
    fn moves_into(&self, instance: &Instance, mount: &Mount) -> bool {
        let Instance { app, process, slot, .. } = instance;
        let volume = NewVolume { spec: self.spec, process, slot: *slot, mount };
        let has_successor = self.spec.processes.get(process).is_some_and(|spec| {
            spec.placement.extent.follows_nodes() || *slot <= self.app.count(process, spec).max(1)
        });

        has_successor
            && volume.directory_in(process, *slot).is_some()
            && mount.volume_key(app, *slot).is_some_and(|key| !self.state.volumes.contains_key(&key))
            && self.state.nodes.get(&instance.node).is_some_and(|node| node.accepts_instances())
    }

    /// Says with whose files each new volume starts.
    pub fn new_volumes(&self) -> Vec<Finding> {
        let mut notes = BTreeMap::new();
        for (instance, files) in self.found {
            let mounts = self.spec.processes.get(&instance.process).into_iter().flat_map(|it| &it.mounts);
            for mount in
                mounts.filter(|mount| files.overlaps(&mount.path) && self.moves_into(instance, mount))
            {
                let source = format!("{}.{} has in {}", instance.process, instance.slot, mount.path);
                notes.extend(mount.volume_key(&instance.app, instance.slot).map(|key| (key, source)));
            }
        }

        for (deleted, _) in self.state.kept_layers(&self.app.key) {
            let process = &deleted.record.process;
            let slot = deleted.record.key.slot;
            for mount in self.spec.processes.get(process).into_iter().flat_map(|it| &it.mounts) {
                let volume = NewVolume { spec: self.spec, process, slot, mount };
                if let Some(key) = mount.volume_key(&self.app.key, slot)
                    && let Some((chosen, path)) = self.state.layer_for(&self.app.key, &volume)
                    && chosen == deleted
                    && self.state.nodes.get(&deleted.record.node).is_some_and(|node| node.accepts_instances())
                {
                    let source = format!("an earlier {process}.{slot} had in {path}, from the trash");
                    notes.entry(key).or_insert(source);
                }
            }
        }

        for (process, spec) in &self.spec.processes {
            for slot in 1..=self.app.count(process, spec) {
                for mount in &spec.mounts {
                    let volume = NewVolume { spec: self.spec, process, slot, mount };
                    if let Some(key) = mount.volume_key(&self.app.key, slot)
                        && let Some(outer) = self.state.covered_volume(&self.app.key, &volume)
                    {
                        let source = format!(
                            "volume {outer} has in {}, if any; the originals stay there, hidden",
                            mount.path
                        );
                        notes.insert(key, source);
                    }
                }
            }
        }

        let describe = |(key, source)| {
            Finding::note(&key, format!("the new volume {key} starts with the files that {source}"))
        };
        notes.into_iter().map(describe).chain(self.remounted_volumes()).collect()
    }

    /// A note for each existing volume that returns to a path in another, where the serving release may have written.
    fn remounted_volumes(&self) -> Vec<Finding> {
        let app = &self.app.key;
        let Some(serving) = self.app.serving.and_then(|number| self.state.release(app, number)) else {
            return Vec::new();
        };

        let mut notes = Vec::new();
        for (name, process) in &self.spec.processes {
            let Some(before) = serving.spec.processes.get(name) else { continue };
            for mount in &process.mounts {
                if let Some(inner) =
                    mount.volume_key(app, 1).filter(|key| self.state.volumes.contains_key(key))
                    && let Some(outer) = mount_over(before, &mount.path).filter(|it| it.path != mount.path)
                    && let Some(outer) = outer.volume_key(app, 1)
                {
                    let text = format!(
                        "volume {inner} exists already, so it hides the files that volume {outer} has in {}",
                        mount.path
                    );
                    notes.push(Finding::note(&inner, text));
                }
            }
        }
        notes
    }

    /// One for each process that has lost data, about its first such slot.
    fn trash_warnings(&self) -> Vec<String> {
        let layers: Vec<_> = self.state.kept_layers(&self.app.key).collect();
        let mut warnings = BTreeMap::new();
        for of_slot in layers.chunk_by(|a, b| a.0.record.key == b.0.record.key) {
            let files: Vec<_> = of_slot.iter().map(|(_, layer)| &layer.files).collect();
            let Some((deleted, layer)) = most_wanted(&files).map(|index| of_slot[index]) else { continue };
            let key = &deleted.record.key;
            let process = &deleted.record.process;
            let paths: Vec<_> =
                layer.files.paths.iter().filter(|it| !self.is_disposable(process, it)).collect();
            if paths.is_empty() || !layer.files.is_used {
                continue;
            }

            let is_advised = self.found.iter().any(|(instance, _)| instance.process == *process);
            let remedy = if is_advised { String::new() } else { self.remedy(process, &paths) };
            let entry = format!("{key} --id {}", deleted.id);
            let export = self.export(&entry);
            let purge = match deleted.is_protected {
                true => {
                    format!(", and it stays until you run `{} volume rm {entry} --purge`", program(&key.app))
                }
                false => String::new(),
            };
            warnings.entry(process).or_insert(format!(
                "an earlier {process}.{} had {} outside a volume. That data is in the trash: {export} copies it{purge}{remedy}",
                key.slot,
                list_paths(&paths)
            ));
        }
        warnings.into_values().collect()
    }

    /// One for each process whose data has left the cluster with a node.
    fn lost_warnings(&self) -> Vec<String> {
        let mut warnings = BTreeMap::new();
        for deleted in self.state.lost_layers(&self.app.key) {
            let process = &deleted.record.process;
            let used = deleted.layer.iter().filter(|layer| layer.files.is_used);
            let paths: Vec<_> = used
                .flat_map(|layer| &layer.files.paths)
                .filter(|it| !self.is_disposable(process, it))
                .collect();
            if !paths.is_empty() {
                warnings.entry(process).or_insert(format!(
                    "an earlier {process}.{} had {} outside a volume. That data is lost, because its node has left \
                     the cluster{}",
                    deleted.record.key.slot,
                    list_paths(&paths),
                    self.remedy(process, &paths)
                ));
            }
        }
        warnings.into_values().collect()
    }

    fn subject(&self, process: &ProcessName, loss: &Loss<'_>) -> String {
        let names: Vec<String> =
            loss.slots.iter().map(|slot| format!("{}/{process}.{slot}", self.app.key)).collect();
        let verb = if names.len() == 1 { "has" } else { "have" };
        format!("{} {verb} {} outside a volume", names.join(", "), list_paths(&loss.paths))
    }

    fn export(&self, entry: &str) -> String {
        format!("`{} volume export {entry} files.tar`", program(&self.app.key))
    }

    /// The sentences with the commands, after a full stop; empty if the spec has mounts for the paths already.
    fn remedy(&self, name: &ProcessName, paths: &[&DataPath]) -> String {
        let Some(process) = self.spec.processes.get(name) else { return String::new() };
        let unmounted = paths.iter().filter(|it| mount_over(process, &it.path).is_none());
        let (placed, loose): (Vec<&DataPath>, Vec<&DataPath>) =
            unmounted.copied().partition(|it| it.directory.is_some());
        if placed.is_empty() && loose.is_empty() {
            return String::new();
        }

        let mut directories: Vec<&str> = Vec::new();
        for directory in placed.iter().filter_map(|it| it.directory.as_deref()).collect::<BTreeSet<_>>() {
            directories.extend((!is_within(directory, &directories)).then_some(directory));
        }

        let mut text = String::new();
        if !loose.is_empty() {
            if mount_over(process, OWN_DIRECTORY).is_none() && !directories.contains(&OWN_DIRECTORY) {
                directories.retain(|directory| !is_within(directory, &[OWN_DIRECTORY]));
                directories.push(OWN_DIRECTORY);
            }
            text = format!(
                ". No volume fits around {} without hiding other files, so move that data to {OWN_DIRECTORY}, and \
                 make the app use it there",
                list_paths(&loose)
            );
        }

        let set = format!("{} app set -a {}", program(&self.app.key), self.app.key);
        if !directories.is_empty() {
            let volumes = volumes_setting(self.spec, name, process, &directories, |name| {
                self.state.volumes_of(&self.app.key).any(|record| record.key.name == name)
            });
            text.push_str(&format!(". To keep such files, add a volume: `{set} {volumes}`"));
        }
        text.push_str(&format!(". If the app can do without them: `{set} {name}.disposable=true`"));
        text
    }
}

/// The innermost mount that contains `path`.
fn mount_over<'a>(process: &'a ProcessSpec, path: &str) -> Option<&'a Mount> {
    process.mounts.iter().filter(|mount| is_within(path, &[&mount.path])).max_by_key(|mount| mount.path.len())
}

fn list_paths(paths: &[&DataPath]) -> String {
    let mut names: Vec<&str> = paths.iter().map(|it| it.path.as_str()).take(PATHS_MAX).collect();
    names.extend((paths.len() > PATHS_MAX).then_some("more"));
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// The argument of `app set` that adds a volume at each directory, quoted for a shell. It repeats the present mounts,
/// because it replaces the list. `has_data` tells the names of volumes that are no longer mounted.
fn volumes_setting(
    spec: &AppSpec,
    name: &ProcessName,
    process: &ProcessSpec,
    directories: &[&str],
    has_data: impl Fn(&str) -> bool,
) -> String {
    let mounts = spec.processes.values().flat_map(|process| &process.mounts);
    let mut taken: BTreeSet<String> = mounts.filter_map(Mount::volume_name).map(str::to_owned).collect();
    let mut added = Vec::new();
    for directory in directories {
        let last = directory.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        let is_valid = (1..30).contains(&last.len()) && last.chars().all(|it| it.is_ascii_alphanumeric());
        let stem = if is_valid { last.as_str() } else { "data" };

        let mut volume = stem.to_owned();
        let mut number = 1;
        while has_data(&volume) || !taken.insert(volume.clone()) {
            number += 1;
            volume = format!("{stem}-{number}");
        }
        added.push(format!("{volume}:{directory}"));
    }

    match &added[..] {
        [only] if process.mounts.is_empty() => format!("{name}.volumes={only}"),
        _ => format!("'{name}.volumes={}'", volumes_with(process, &added).replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposed_setting_keeps_the_present_mounts_and_takes_unused_names() {
        let web = ProcessName::new("web").unwrap();
        for (present, directories, expected) in [
            ("[]", &["/app/uploads"][..], "web.volumes=uploads:/app/uploads"),
            ("[]", &["/app/old"], "web.volumes=old-2:/app/old"),
            ("[]", &["/a/db", "/root/.n8n"], r#"'web.volumes=["db:/a/db", "data:/root/.n8n"]'"#),
            ("['db:/db']", &["/a/db"], r#"'web.volumes=[{ name = "db", path = "/db" }, "db-2:/a/db"]'"#),
        ] {
            let text = format!("app = 'shop'\n[process.web]\nvolumes = {present}");
            let spec = nodectl_model::manifest::parse("f", &text).unwrap().spec;
            let setting =
                volumes_setting(&spec, &web, &spec.processes[&web], directories, |name| name == "old");
            assert_eq!(setting, expected);
        }
    }
}
