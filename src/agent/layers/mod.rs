//! Keeps the data that apps write outside their volumes. `model::app::layer_files` has the cluster's part.
//!
//! When a container ends, [`keep_layer`] moves its layer to the node's trash if its `contents` are worth keeping, and
//! the instance's next report enters it in the cluster's. [`keep`] deletes the layers that the cluster no longer lists.
//! `rules` says which files a warning names, and `scan` finds them.

pub(crate) mod contents;
mod rules;
pub(crate) mod scan;

use crate::containers::Host;
use crate::disk::reserve;
use nodectl_base::clock;
use nodectl_model::app::volume::layer_files::{KeptLayer, LayerFiles, is_trash_name, superseded};
use nodectl_model::app::volume::trash::RETENTION;
use nodectl_model::project::Assignments;
use nodectl_model::time::Timestamp;
use nodectl_runtime::layers::{Kept, LayerTrash, Origin, was_paused};
use nodectl_runtime::volumes::{DiskSpace, is_low_on_inodes};
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Disk pressure spares a layer for this long, because a new volume may be about to take its files.
const PRESSURE_GRACE: Duration = Duration::from_secs(600);
/// The assumed start-up time of a container that an earlier version started.
const ASSUMED_START: Duration = Duration::from_secs(60);

/// Moves the layer of a container that has ended to the trash, if the container wrote files. If it `needs_space`, or
/// the floor had paused it, its logs and temporary files are deleted first. Blocks.
pub(crate) fn keep_layer(trash: &LayerTrash, layer: &Path, needs_space: bool) {
    let Some(origin) = Origin::of(layer) else { return };
    let was_paused = was_paused(layer);
    if needs_space || was_paused {
        contents::trim(layer, &origin);
    }

    let mut files = LayerFiles { was_paused, ..scan::scan(layer, &origin) };
    origin.unmount_files(layer);
    contents::count_unnamed(layer, &origin, &mut files);
    if files.is_empty() {
        return;
    }

    // The entry needs a few blocks and inodes.
    if was_paused {
        reserve::release_if_full(trash.data_dir());
    }
    tracing::info!(
        instance = origin.instance,
        bytes = files.bytes,
        was_paused,
        "moving a layer to the trash"
    );
    if let Err(error) = trash.add(layer, &origin, files, clock::now()) {
        tracing::warn!(%error, instance = origin.instance, "could not keep a layer");
    }
}

/// Keeps the data of the containers that have no directory in `run_dir`, as after a reboot. Blocks.
pub fn keep_dead_layers(data_dir: &Path, run_dir: &Path) {
    let trash = LayerTrash::open(data_dir);
    let needs_space = nodectl_runtime::volumes::is_full(data_dir);
    for entry in std::fs::read_dir(data_dir.join("scratch")).into_iter().flatten().flatten() {
        if run_dir.join(entry.file_name()).try_exists().is_ok_and(|exists| !exists) {
            keep_layer(&trash, &entry.path().join("upper"), needs_space);
        }
    }
}

/// Reconciles the node's kept layers with each view.
pub fn keep(host: Host, mut views: watch::Receiver<Assignments>) -> impl Future<Output = ()> + Send {
    host.follow_views(views.clone());
    async move {
        // An older view may lack the instance that has yet to report a layer.
        let acted = crate::acted(&host.volumes().data_dir().join("acted"));
        if views.wait_for(|view| view.version.incarnation > 0 && view.version >= acted).await.is_err() {
            return;
        }
        note_adopted(&host, &views.borrow());

        let mut was_failing = false;
        loop {
            // Listed before the view is read, so that the view is not older than a layer's instance.
            let layers = host.layer_trash().list();
            let mut deleted = unwanted(&layers, &views.borrow_and_update(), clock::now());
            let mut to_report = Vec::new();
            if deleted.is_empty() && !layers.is_empty() && is_low_on_space(host.volumes().data_dir()) {
                deleted = evicted(&layers, host.volumes().may_empty_trash(), clock::now());
                to_report.extend(views.borrow().deleted_volumes().filter(|record| {
                    is_trash_name(&record.key.name) && deleted.contains(&record.created_at)
                }));
            }

            let remover = host.clone();
            let remove = move || remover.layer_trash().remove(|kept| deleted.contains(&kept.layer.kept_at));
            let result = tokio::task::spawn_blocking(remove).await.unwrap_or_else(|panic| Err(panic.into()));
            if let Some(error) = result.as_ref().err().filter(|_| !was_failing) {
                tracing::warn!(%error, "could not delete a layer from the trash; retrying");
            }
            was_failing = result.is_err();
            host.volumes().evicted().extend(to_report);

            let changed = tokio::time::timeout_at(clock::next_tick(CHECK_INTERVAL), views.changed()).await;
            if matches!(changed, Ok(Err(_))) {
                return;
            }
        }
    }
}

/// The agent reports no change for an adopted container, so its readiness is taken from the view.
fn note_adopted(host: &Host, view: &Assignments) {
    for assignment in view.instances.iter().filter(|it| it.instance.observed.ready) {
        let observed = &assignment.instance.observed;
        let ready_at = observed.started_at.unwrap_or_default().saturating_add(ASSUMED_START);
        host.record_origin(assignment, observed.attempt, ready_at);
    }
}

fn is_low_on_space(data_dir: &Path) -> bool {
    DiskSpace::of(data_dir).is_ok_and(|space| space.is_low(false)) || is_low_on_inodes(data_dir, false)
}

/// The layers to delete under disk pressure: first those with only temporary files. Once the node has deleted
/// everything else, and so `may_empty_trash`, the others follow one by one. A paused one never does.
fn evicted(layers: &[Kept], may_empty_trash: bool, now: Timestamp) -> Vec<Timestamp> {
    let layers = layers.iter().map(|kept| &kept.layer).filter(|layer| !layer.files.was_paused);
    let temporary: Vec<_> =
        layers.clone().filter(|it| !it.files.may_have_data()).map(|it| it.kept_at).collect();
    if !temporary.is_empty() || !may_empty_trash {
        return temporary;
    }

    let old = layers.filter(|layer| now.since(layer.kept_at) > PRESSURE_GRACE);
    old.min_by_key(|layer| !layer.files.paths.is_empty()).map(|layer| layer.kept_at).into_iter().collect()
}

/// The layers to delete. One stays while the cluster's trash lists it, or its instance's report is outstanding.
fn unwanted(layers: &[Kept], view: &Assignments, now: Timestamp) -> Vec<Timestamp> {
    if layers.is_empty() {
        return Vec::new();
    }
    let records = view.deleted_volumes().filter(|record| is_trash_name(&record.key.name));
    let mut staying: Vec<Timestamp> = records.map(|record| record.created_at).collect();

    for instance in view.instances.iter().map(|assignment| &assignment.instance) {
        let is_unreported = |kept: &&Kept| {
            let mut reported = instance.observed.kept_layers.iter();
            kept.instance == instance.id.0 && reported.all(|it| it.kept_at != kept.layer.kept_at)
        };
        let unreported: Vec<&Kept> = layers.iter().filter(is_unreported).collect();
        // A crash loop must not fill the disk while the cluster takes no reports.
        let superseded = superseded(&unreported.iter().map(|kept| &kept.layer.files).collect::<Vec<_>>());
        let remaining = unreported.iter().enumerate().filter(|(index, _)| !superseded.contains(index));
        staying.extend(remaining.map(|(_, kept)| kept.layer.kept_at));
    }

    let has_expired = |layer: &KeptLayer| !layer.files.was_paused && now.since(layer.kept_at) > RETENTION;
    let all = layers.iter().map(|kept| &kept.layer);
    all.filter(|layer| !staying.contains(&layer.kept_at) || has_expired(layer)).map(|it| it.kept_at).collect()
}

#[cfg(test)]
mod tests;
