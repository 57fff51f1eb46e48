//! Keeps the data that apps write outside their volumes. `model::app::layer_files` has the cluster's part.
//!
//! `rules` says which files are data, and `scan` finds them. When a container ends, [`keep_layer`] moves a layer with
//! data to the node's trash, and the instance's next report enters it in the cluster's. [`keep`] deletes the layers
//! that the cluster no longer lists.

pub(crate) mod rules;
pub(crate) mod scan;

use crate::containers::Host;
use crate::disk::walk;
use nodectl_base::clock;
use nodectl_model::app::layer_files::{is_trash_name, superseded};
use nodectl_model::app::trash::RETENTION;
use nodectl_model::project::Assignments;
use nodectl_model::time::Timestamp;
use nodectl_runtime::layers::{Kept, LayerTrash, Origin};
use nodectl_runtime::volumes::{DiskSpace, is_low_on_inodes};
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Disk pressure spares a layer for this long, because a new volume may be about to take its files.
const PRESSURE_GRACE: Duration = Duration::from_secs(600);
/// This much data is kept even if it is most of a layer whose space is needed at once.
const SMALL_BYTES_MAX: u64 = 16 << 20;
/// The assumed start-up time of a container that an earlier version started.
const ASSUMED_START: Duration = Duration::from_secs(60);

/// Moves the layer of a container that has ended to the trash, if it has data. If it `needs_space`, only the data is
/// kept, unless that is what took the space. Blocks.
pub(crate) fn keep_layer(trash: &LayerTrash, layer: &Path, needs_space: bool) {
    let Some(origin) = Origin::of(layer) else { return };
    let files = scan::scan(layer, &origin);
    if files.paths.is_empty() {
        return;
    }
    if needs_space && is_bulk_of(layer, files.bytes) {
        return tracing::warn!(
            instance = origin.instance,
            bytes = files.bytes,
            "deleting data to free the disk"
        );
    }

    tracing::info!(instance = origin.instance, bytes = files.bytes, "moving a layer with data to the trash");
    if let Err(error) = trash.add(layer, &origin, files, needs_space, clock::now()) {
        tracing::warn!(%error, instance = origin.instance, "could not keep a layer with data");
    }
}

/// Whether the data is itself the reason for a layer's size, rather than the temporary files beside it.
fn is_bulk_of(layer: &Path, data_bytes: u64) -> bool {
    let mut layer_bytes: u64 = 0;
    walk::walk(layer, &[], usize::MAX, |_, metadata| {
        if metadata.is_file() {
            layer_bytes = layer_bytes.saturating_add(metadata.len());
        }
    });
    data_bytes > SMALL_BYTES_MAX && data_bytes > layer_bytes / 2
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
            if deleted.is_empty() && !layers.is_empty() && is_under_pressure(&host) {
                let is_old = |kept_at: &Timestamp| clock::now().since(*kept_at) > PRESSURE_GRACE;
                deleted.extend(layers.iter().map(|kept| kept.layer.kept_at).find(is_old));
            }

            let host = host.clone();
            let remove = move || host.layer_trash().remove(|kept| deleted.contains(&kept.layer.kept_at));
            let result = tokio::task::spawn_blocking(remove).await.unwrap_or_else(|panic| Err(panic.into()));
            if let Some(error) = result.as_ref().err().filter(|_| !was_failing) {
                tracing::warn!(%error, "could not delete a layer from the trash; retrying");
            }
            was_failing = result.is_err();

            if matches!(tokio::time::timeout(CHECK_INTERVAL, views.changed()).await, Ok(Err(_))) {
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

/// Whether the data directory is low on space, and the node has deleted everything else that it may.
fn is_under_pressure(host: &Host) -> bool {
    let data_dir = host.volumes().data_dir();
    let is_low =
        DiskSpace::of(data_dir).is_ok_and(|space| space.is_low(false)) || is_low_on_inodes(data_dir, false);
    is_low && host.volumes().may_empty_trash()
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

    let all = layers.iter().map(|kept| kept.layer.kept_at);
    all.filter(|kept_at| !staying.contains(kept_at) || now.since(*kept_at) > RETENTION).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// The files that remain of a layer whose space is needed.
    fn kept_files(data_size: &str, log_size: &str) -> String {
        let root = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            let output = Command::new("sh").args(["-ec", script]).current_dir(&root).output().unwrap();
            String::from_utf8(output.stdout).unwrap()
        };
        shell(&format!(
            "mkdir -p upper/tmp; truncate -s {data_size} upper/orders; truncate -s {log_size} upper/tmp/log"
        ));
        std::fs::write(root.path().join("origin"), serde_json::json!(Origin::default()).to_string()).unwrap();

        keep_layer(&LayerTrash::open(root.path()), &root.path().join("upper"), true);
        shell("rm -rf upper; find . -name orders -printf '%f ' -o -name log -printf '%f '")
    }

    #[test]
    fn data_is_deleted_for_space_only_if_it_took_the_space() {
        assert_eq!(kept_files("100M", "400M"), "orders ");
        assert_eq!(kept_files("10M", "1M"), "orders ");
        assert_eq!(kept_files("400M", "100M"), "");
    }
}
