//! Stops an instance that has filled the disk by writing far beyond its volume's `size`.
//!
//! This is a last guard for the other apps on the disk, and not a limit. It acts only while the disk is nearly
//! full, and only if it would not be so without the excess.

use crate::Containers;
use crate::containers::Host;
use nodectl_model::app::volume::{Source, VolumeKey};
use nodectl_model::database::layout::PROGRAM;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::resources::Bytes;
use nodectl_runtime::volumes::{DiskSpace, Volumes};
use std::fmt;

/// A disk is nearly full at this fraction of the threshold of pressure: 1.5 %, and at most 500 MB.
const NEARLY_FULL_DIVISOR: u64 = 10;

#[derive(Debug, thiserror::Error)]
#[error(
    "{0}; raise the size, free disk space, or stop the app and delete files with `nodectl run --volumes`"
)]
pub(crate) struct StartRefused(Overrun);

#[derive(Debug)]
struct Overrun {
    volume: VolumeKey,
    size_bytes: u64,
    excess_bytes: u64,
}

impl fmt::Display for Overrun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "volume {} is {} above its size of {}, and its node's disk is nearly full",
            self.volume,
            Bytes(self.excess_bytes),
            Bytes(self.size_bytes)
        )
    }
}

/// Stops the instance that is furthest above its size. Once that has stopped, the others are left running.
pub(super) async fn stop_largest(host: &Host, view: &Assignments) {
    let mut overruns: Vec<(&Assignment, Overrun)> = Vec::new();
    for assignment in &view.instances {
        overruns.extend(find(host.volumes(), assignment).await.map(|overrun| (assignment, overrun)));
    }

    if let Some((assignment, overrun)) = overruns.into_iter().max_by_key(|(_, overrun)| overrun.excess_bytes)
        && let Some(container) = host.running(assignment.instance.id)
        && let Some(process) = assignment.process()
    {
        tracing::error!("{overrun}; stopping its instance");
        host.stop(container.instance(), container.attempt(), &process.stop).await;
    }
}

/// Refuses to start an instance that would go on filling the disk.
pub(crate) async fn check_within_size(
    volumes: &Volumes,
    assignment: &Assignment,
) -> Result<(), StartRefused> {
    match find(volumes, assignment).await {
        Some(overrun) => Err(StartRefused(overrun)),
        None => Ok(()),
    }
}

async fn find(volumes: &Volumes, assignment: &Assignment) -> Option<Overrun> {
    let sizes = declared_sizes(assignment).filter(|sizes| !sizes.is_empty())?;
    let volumes = volumes.clone();
    let measure = move || {
        let space = DiskSpace::of(volumes.directory()).ok()?;
        let threshold = space.low_bytes / NEARLY_FULL_DIVISOR;
        if space.free_bytes >= threshold {
            return None;
        }

        let overruns = sizes.into_iter().filter_map(|(volume, size_bytes)| {
            let excess_bytes = volumes.usage(&volume).ok()??.bytes.saturating_sub(size_bytes);
            (excess_bytes >= threshold).then_some(Overrun { volume, size_bytes, excess_bytes })
        });
        overruns.max_by_key(|overrun| overrun.excess_bytes)
    };
    tokio::task::spawn_blocking(measure).await.ok()?
}

/// `None` for a member of a managed database, whose supervisor handles a full disk.
fn declared_sizes(assignment: &Assignment) -> Option<Vec<(VolumeKey, u64)>> {
    let process = assignment.process()?;
    if process.container.entrypoint.iter().flatten().next().is_some_and(|program| program == PROGRAM) {
        return None;
    }

    let instance = &assignment.instance;
    let sizes =
        process.mounts.iter().filter(|mount| !mount.read_only).filter_map(|mount| match mount.source {
            Source::Volume { size_bytes, .. } => {
                mount.volume_key(&instance.app, instance.slot).zip(size_bytes)
            }
            _ => None,
        });
    Some(sizes.collect())
}
