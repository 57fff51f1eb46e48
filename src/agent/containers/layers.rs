//! Connects containers to the trash of layers: their origins, their data, and the volumes that start with it.

use super::{Host, writers::Restraint};
use crate::layers::{keep_layer, scan};
use nodectl_base::background;
use nodectl_model::app::volume::layer_files::{KeptLayer, LayerFiles, NewVolume, is_trash_name};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::time::Timestamp;
use nodectl_runtime::Container;
use nodectl_runtime::layers::{LayerTrash, Origin, set_paused};
use std::cmp::Reverse;
use std::io;
use tokio::sync::watch;

/// The files of a kept layer could not become those of a new volume.
#[derive(Debug, thiserror::Error)]
#[error("its volume {volume} could not get the files of the previous instance: {cause}")]
pub(super) struct InheritError {
    volume: VolumeKey,
    cause: io::Error,
}

impl Host {
    /// The data in the writable layer of a running instance; none until it has been ready.
    pub async fn scan_layer(&self, instance: InstanceId) -> LayerFiles {
        let Some(layer) = self.running(instance).map(|it| it.writable_layer()) else {
            return LayerFiles::default();
        };
        let scan = move || Origin::of(&layer).map(|origin| scan::scan(&layer, &origin));
        // It fails only when the node shuts down.
        tokio::task::spawn_blocking(scan).await.unwrap_or_default().unwrap_or_default()
    }

    pub(crate) fn layer_trash(&self) -> &LayerTrash {
        &self.layer_trash
    }

    pub(crate) fn follow_views(&self, views: watch::Receiver<Assignments>) {
        _ = self.views.set(views);
    }

    /// From now on, the attempt's layer is examined for data. A managed database has all of it in its volume.
    pub(crate) fn record_origin(&self, assignment: &Assignment, attempt: u32, ready_at: Timestamp) {
        let Some(process) = assignment.process().filter(|it| !it.is_database_server()) else { return };
        let Some(watched) = self.get(assignment.instance.id, attempt) else { return };
        if let Err(error) = Origin::record(&watched.container, ready_at, &process.container.disposable) {
            tracing::warn!(%error, container = watched.container.name(), "could not record the origin of a layer");
        }
    }

    /// The mark tells [`keep_layer`] that the disk floor has paused the container for its data.
    pub(crate) fn mark_layer_as_paused(&self, instance: InstanceId, is_paused: bool) {
        let Some(container) = self.running(instance) else { return };
        if let Err(error) = set_paused(&container.writable_layer(), is_paused) {
            tracing::warn!(%error, container = container.name(), is_paused, "could not mark a layer");
        }
    }

    pub(super) fn layers_reported_by(&self, instance: InstanceId) -> Vec<KeptLayer> {
        let own = self.layer_trash.list().into_iter().filter(|kept| kept.instance == instance.0);
        own.map(|kept| kept.layer).collect()
    }

    /// Call between the container's exit and its removal.
    pub(super) async fn keep_layer_of(&self, container: &Container, restraint: &Restraint) {
        let trash = self.layer_trash.clone();
        let layer = container.writable_layer();
        let needs_space = restraint.has_filled_disk();
        _ = tokio::task::spawn_blocking(move || keep_layer(&trash, &layer, needs_space)).await;
    }

    /// Gives the instance's new volumes the files that an earlier container had at their paths. Call once the volumes
    /// are prepared.
    pub(super) async fn inherit_files(&self, assignment: &Assignment) -> Result<(), InheritError> {
        let instance = &assignment.instance;
        let layers = if assignment.volumes.is_empty() { Vec::new() } else { self.listed_layers(assignment) };
        let Some(process) = assignment.process().filter(|_| !layers.is_empty()) else { return Ok(()) };

        // An inner volume takes its files before the one around it.
        let mut mounts: Vec<_> = process.mounts.iter().collect();
        mounts.sort_by_key(|mount| Reverse(mount.path.len()));
        for mount in mounts {
            let volume = NewVolume {
                spec: &assignment.release.spec,
                process: process.container.guest.as_ref().map_or(&instance.process, |guest| &guest.owner),
                slot: instance.slot,
                mount,
            };
            let chosen =
                volume.choose(layers.iter(), |(record, layer)| (&record.process, record.key.slot, layer));
            let Some(((_, layer), path)) = chosen else { continue };
            let Some(key) = mount.volume_key(&instance.app, instance.slot) else { continue };

            let trash = self.layer_trash.clone();
            let directory = self.volumes.folder(&key);
            let kept_at = layer.kept_at;
            let path = path.to_owned();
            let heir = instance.id.0;
            let work = move || trash.move_to_volume(kept_at, &path, &directory, heir);
            match background::blocking(work, io::Error::other::<String>).await {
                Ok(true) => {
                    tracing::info!(volume = %key, "a new volume took the files of an earlier container")
                }
                Ok(false) => {}
                Err(cause) => return Err(InheritError { volume: key, cause }),
            }
        }
        Ok(())
    }

    /// The layers on this node that the cluster lists for the app. Its name alone could be that of a removed app.
    fn listed_layers(&self, assignment: &Assignment) -> Vec<(VolumeRecord, KeptLayer)> {
        let Some(views) = self.views.get() else { return Vec::new() };
        let kept = self.layer_trash.list();
        let with_layer = |record: VolumeRecord| {
            let layer = kept.iter().find(|it| it.layer.kept_at == record.created_at)?.layer.clone();
            (record.key.app == assignment.instance.app && is_trash_name(&record.key.name))
                .then_some((record, layer))
        };
        let view = views.borrow();
        let orphaned: Vec<VolumeRecord> = view.orphaned_layers().collect();
        view.deleted_volumes().filter(|record| !orphaned.contains(record)).filter_map(with_layer).collect()
    }
}
