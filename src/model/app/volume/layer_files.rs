//! Data that an app has written to its container's writable layer, outside any volume.
//!
//! ```text
//!  container ends ─► its node keeps the layer ─► report ─► entry `files@PROCESS` in the trash ─► new volume
//! ```
//! The trash entry decides how long the node keeps the layer, and draws the slot's new volumes to that node.

use super::trash::DeletedVolume;
use super::{Mount, SHARED_SLOT, VolumeKey};
use crate::app::placement::Extent;
use crate::app::{AppSpec, ProcessSpec};
use crate::cluster::features::LEVEL_8;
use crate::ids::{AppKey, NodeId, ProcessName};
use crate::state::ClusterState;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

/// Begins the name of a layer in the trash. No volume's name can contain `@`.
const NAME_PREFIX: &str = "files@";
const LAYERS_PER_SLOT_MAX: usize = 3;

/// A file or directory with data, as the container sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPath {
    pub path: String,
    /// The directory that a volume could replace; `None` if that would hide the app's code.
    pub directory: Option<String>,
}

/// The files in one writable layer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LayerFiles {
    /// The files that look like data, and that warnings name.
    pub paths: Vec<DataPath>,
    /// The size of the data in `paths`.
    pub bytes: u64,
    /// Some of it was written after the instance became ready, so the next start will not recreate it.
    pub is_used: bool,
    /// The size of the logs and temporary files that were written after the instance became ready.
    pub temporary_bytes: u64,
    /// The size of the other such files outside `paths`.
    pub other_bytes: u64,
    /// The disk floor had paused the container for these files, so only a person may delete them.
    pub was_paused: bool,
}

/// The layer of a container that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptLayer {
    /// By its node's clock. It identifies the layer on that node.
    pub kept_at: Timestamp,
    pub files: LayerFiles,
}

/// The name of a process's layers in the trash.
pub fn trash_name(process: &ProcessName) -> String {
    format!("{NAME_PREFIX}{process}")
}

pub fn is_trash_name(name: &str) -> bool {
    name.starts_with(NAME_PREFIX)
}

/// Whether `path` is one of `directories`, or lies in one.
pub fn is_within(path: impl AsRef<Path>, directories: &[impl AsRef<Path>]) -> bool {
    directories.iter().any(|directory| path.as_ref().starts_with(directory))
}

impl LayerFiles {
    /// Whether it has nothing to keep.
    pub fn is_empty(&self) -> bool {
        !self.may_have_data() && self.temporary_bytes == 0
    }

    /// Whether it has more than logs and temporary files.
    pub fn may_have_data(&self) -> bool {
        !self.paths.is_empty() || self.other_bytes > 0
    }

    /// Whether a volume at `directory` would get some of the data.
    pub fn overlaps(&self, directory: &str) -> bool {
        self.paths.iter().any(|it| is_within(&it.path, &[directory]) || is_within(directory, &[&it.path]))
    }
}

/// Among the layers of one slot, oldest first, the one that its owner most likely wants back.
pub fn most_wanted(layers: &[&LayerFiles]) -> Option<usize> {
    let used = layers.iter().rposition(|files| files.is_used);
    used.or_else(|| layers.iter().rposition(|files| files.may_have_data())).or(layers.len().checked_sub(1))
}

/// Among the layers of one slot, oldest first, those to delete. The last one stays, as do the most wanted and the
/// first of the largest, because the successors in a crash loop may each write a little. Layers with unnamed files
/// get the places that are left. A paused one needs no place.
pub fn superseded(layers: &[&LayerFiles]) -> Vec<usize> {
    let largest = |size: fn(&LayerFiles) -> Option<u64>| {
        let sizes =
            layers.iter().enumerate().filter_map(|(index, files)| Some((Reverse(size(files)?), index)));
        sizes.min().map(|(_, index)| index)
    };
    let by_priority = [
        layers.len().checked_sub(1),
        most_wanted(layers),
        largest(|files| files.is_used.then_some(files.bytes)),
        largest(|files| (files.other_bytes > 0).then_some(files.other_bytes)),
        layers.iter().rposition(|files| files.other_bytes > 0),
    ];

    let mut staying = BTreeSet::new();
    for index in by_priority.into_iter().flatten() {
        if staying.len() < LAYERS_PER_SLOT_MAX {
            staying.insert(index);
        }
    }
    (0..layers.len()).filter(|index| !staying.contains(index) && !layers[*index].was_paused).collect()
}

/// A volume that an instance is about to create.
pub struct NewVolume<'a> {
    pub spec: &'a AppSpec,
    pub process: &'a ProcessName,
    pub slot: u32,
    pub mount: &'a Mount,
}

impl<'a> NewVolume<'a> {
    /// The directory with which the volume may start, in a layer of that process and slot. A shared volume gets the
    /// files of a first instance.
    pub fn directory_in(&self, process: &ProcessName, slot: u32) -> Option<&'a str> {
        let owner = self.spec.processes.get(process)?;
        let mount = if self.mount.is_shared() {
            let mut mounts = owner.mounts.iter().filter(|_| slot == SHARED_SLOT);
            mounts.find(|it| it.source == self.mount.source)?
        } else {
            // Such instances keep their node, but not their slot.
            let is_same_slot = slot == self.slot || owner.placement.extent == Extent::Everywhere;
            Some(self.mount).filter(|it| it.volume().is_some() && process == self.process && is_same_slot)?
        };
        (!owner.syncs(mount)).then_some(mount.path.as_str())
    }

    /// The last of `layers` with data for the volume, and its directory. `describe` gives a layer's process and slot.
    pub fn choose<T>(
        &self,
        layers: impl Iterator<Item = T>,
        describe: impl Fn(&T) -> (&ProcessName, u32, &KeptLayer),
    ) -> Option<(T, &'a str)> {
        let candidates = layers.filter_map(|candidate| {
            let (process, slot, layer) = describe(&candidate);
            let directory = self.directory_in(process, slot).filter(|it| layer.files.overlaps(it))?;
            Some((layer.kept_at, candidate, directory))
        });
        candidates.max_by_key(|(kept_at, ..)| *kept_at).map(|(_, layer, directory)| (layer, directory))
    }
}

impl ProcessSpec {
    /// Whether the volume is synced with the release's files. It then has a layout of its own, and takes no others.
    pub fn syncs(&self, mount: &Mount) -> bool {
        self.container.files.iter().any(|file| file.sync && file.path == mount.path)
    }
}

impl DeletedVolume {
    /// The named paths of a layer, for a message; empty for a volume.
    pub fn listed_paths(&self) -> String {
        let paths = self.layer.iter().flat_map(|layer| &layer.files.paths);
        paths.map(|it| it.path.as_str()).collect::<Vec<_>>().join(", ")
    }

    fn has_named_files(&self) -> bool {
        self.layer.as_ref().is_some_and(|layer| !layer.files.paths.is_empty())
    }
}

impl ClusterState {
    /// The layers in a node's trash that have data to warn of.
    pub fn named_layers_on(&self, node: NodeId) -> impl Iterator<Item = &DeletedVolume> {
        let all = self.deleted_volumes(self.now).map(|deleted| &**deleted);
        all.filter(move |deleted| deleted.record.node == node && deleted.has_named_files())
    }

    /// The app's layers whose nodes have left the cluster within the last week.
    pub fn lost_layers<'a>(&'a self, app: &'a AppKey) -> impl Iterator<Item = &'a DeletedVolume> {
        self.trash_of(app).filter(|deleted| self.is_lost_layer(deleted))
    }

    pub(crate) fn is_lost_layer(&self, deleted: &DeletedVolume) -> bool {
        self.feature_level >= LEVEL_8
            && deleted.has_named_files()
            && !deleted.is_orphaned
            && self.now < deleted.expires_at()
            && !self.nodes.contains_key(&deleted.record.node)
    }

    /// The app's layers in the trash, by process and slot, and then oldest first.
    pub fn kept_layers<'a>(
        &'a self,
        app: &'a AppKey,
    ) -> impl Iterator<Item = (&'a DeletedVolume, &'a KeptLayer)> {
        self.layers_under_name(app).filter(|(deleted, _)| !deleted.is_orphaned)
    }

    /// As [`Self::kept_layers`], with those of removed apps of that name.
    pub fn layers_under_name<'a>(
        &'a self,
        app: &'a AppKey,
    ) -> impl Iterator<Item = (&'a DeletedVolume, &'a KeptLayer)> {
        let retained = self.trash_of(app).filter(|deleted| self.is_retained(deleted, self.now));
        retained.filter_map(|deleted| Some((deleted, deleted.layer.as_ref()?)))
    }

    /// The existing volume around a new one, which then starts with the files that it covers there.
    pub fn covered_volume(&self, app: &AppKey, volume: &NewVolume<'_>) -> Option<VolumeKey> {
        let process = volume.spec.processes.get(volume.process)?;
        let inner = volume.mount;
        if self.volumes.contains_key(&inner.volume_key(app, volume.slot)?) || process.syncs(inner) {
            return None;
        }

        let around = process.mounts.iter().filter(|outer| is_within(&inner.path, &[&outer.path]));
        let existing = around.filter_map(|outer| {
            let key = outer.volume_key(app, volume.slot)?;
            self.volumes.contains_key(&key).then_some((outer.path.len(), key))
        });
        existing.max().map(|(_, key)| key)
    }

    /// The layer in the trash with which a volume of the app would start, and its directory.
    pub fn layer_for<'a>(
        &'a self,
        app: &'a AppKey,
        volume: &NewVolume<'a>,
    ) -> Option<(&'a DeletedVolume, &'a str)> {
        let exists = self.volumes.contains_key(&volume.mount.volume_key(app, volume.slot)?);
        if exists || self.covered_volume(app, volume).is_some() {
            return None;
        }
        let chosen = volume
            .choose(self.kept_layers(app), |(it, layer)| (&it.record.process, it.record.key.slot, *layer));
        chosen.map(|((deleted, _), directory)| (deleted, directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_loop_does_not_supersede_the_layer_with_the_data() {
        let used = |bytes| LayerFiles { bytes, is_used: true, ..LayerFiles::default() };
        let fresh = |bytes| LayerFiles { is_used: false, ..used(bytes) };
        let unnamed = |other_bytes| LayerFiles { other_bytes, ..LayerFiles::default() };
        let logs = || LayerFiles { temporary_bytes: 999, ..LayerFiles::default() };
        let paused = LayerFiles { was_paused: true, ..used(1) };
        for (layers, deleted, wanted) in [
            (vec![unnamed(8), logs(), logs()], vec![1], 0),
            (vec![used(8), unnamed(90), unnamed(9), unnamed(9)], vec![2], 0),
            (vec![used(90), used(8), unnamed(99), logs()], vec![2], 1),
            (vec![paused, used(90), used(8), used(8), fresh(8)], vec![2], 3),
            (vec![used(8), fresh(8), fresh(8), fresh(9)], vec![1, 2], 0),
            (vec![used(8), used(8), used(8), used(8)], vec![1, 2], 3),
            (vec![used(90), used(8), used(8), fresh(8)], vec![1], 2),
            (vec![used(8), used(90)], vec![0], 1),
            (vec![fresh(9), fresh(8)], vec![0], 1),
        ] {
            let layers: Vec<_> = layers.iter().collect();
            assert_eq!((superseded(&layers), most_wanted(&layers)), (deleted, Some(wanted)), "{layers:?}");
        }
    }

    #[test]
    fn volume_takes_the_files_of_its_own_slot_or_if_shared_of_a_first_one() {
        let text = "app = 'shop'\n[process.web]\n\
                    volumes = ['db:/db', { name = 'media', path = '/media', shared = true }]\n\
                    [process.worker]\ncommand = 'work'\nvolumes = [{ name = 'media', path = '/in', shared = true }]";
        let spec = crate::manifest::parse("f", text).unwrap().spec;
        let web = ProcessName::new("web").unwrap();
        for (mount, process, slot, expected) in [
            (0, "web", 2, Some("/db")),
            (0, "web", 1, None),
            (0, "worker", 2, None),
            (1, "web", 1, Some("/media")),
            (1, "web", 2, None),
            (1, "worker", 1, Some("/in")),
        ] {
            let volume =
                NewVolume { spec: &spec, process: &web, slot: 2, mount: &spec.processes[&web].mounts[mount] };
            let directory = volume.directory_in(&ProcessName::new(process).unwrap(), slot);
            assert_eq!(directory, expected, "{mount} {process}.{slot}");
        }
    }
}
