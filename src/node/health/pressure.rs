//! Detects disk pressure, and names the volumes and writable layers that cause it. Start with [`DiskPressure::check`].

use futures_util::FutureExt;
use nodectl_model::backup::Subject;
use nodectl_model::cluster::condition::{LARGEST_LAYERS, LARGEST_VOLUMES};
use nodectl_model::resources::Bytes;
use nodectl_runtime::volumes::{DiskSpace, Usage, Volumes, is_low_on_inodes};
use std::io;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const NAMED_MAX: usize = 3;
/// A smaller volume is not worth naming.
const NOTABLE: Usage = Usage { bytes: 1_000_000, files: 100 };
/// Nor is one with less than this fraction of the largest.
const NOTABLE_DIVISOR: u64 = 10;
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);
/// A measurement visits every file, so the next one waits this many times as long as it took.
const REST_FACTOR: u32 = 20;

/// The name and the usage of each volume.
type Sizes = Vec<(String, Usage)>;

pub(super) struct DiskPressure {
    volumes: Volumes,
    sizes: Sizes,
    /// The running measurement, with its start.
    measurement: Option<(JoinHandle<io::Result<Sizes>>, Instant)>,
    measure_at: Instant,
}

impl DiskPressure {
    pub fn new(volumes: Volumes) -> Self {
        Self { volumes, sizes: Vec::new(), measurement: None, measure_at: Instant::now() }
    }

    /// Returns the text of the finding, if there is pressure. It names volumes once they have been measured.
    pub fn check(&mut self, was_low: bool, layers: &[(String, Usage)]) -> Option<String> {
        let volumes = self.volumes.clone();
        for (path, place, layers) in [
            (volumes.data_dir(), "its data directory", layers),
            (volumes.directory(), "the disk of its volumes", &[]),
        ] {
            if let Some(space) = DiskSpace::of(path).ok().filter(|space| space.is_low(was_low)) {
                let largest = self.largest(layers, |usage| usage.bytes);
                return Some(format!(
                    "is low on disk space: {place} has less than {} free{largest}",
                    Bytes(space.low_bytes)
                ));
            }
            if is_low_on_inodes(path, was_low) {
                let largest = self.largest(layers, |usage| usage.files);
                return Some(format!("is low on inodes: {place} has too many files{largest}"));
            }
        }

        *self = Self::new(volumes);
        None
    }

    /// Has no sizes, because every change of a finding is a log entry.
    fn largest(&mut self, layers: &[(String, Usage)], size_of: fn(&Usage) -> u64) -> String {
        self.update_sizes();
        let mut lists =
            [(LARGEST_VOLUMES, &self.sizes[..]), (LARGEST_LAYERS, layers)].map(|(label, sizes)| {
                let mut sizes: Vec<_> =
                    sizes.iter().map(|(name, usage)| (size_of(usage), name.as_str())).collect();
                sizes.sort_by_key(|(size, _)| std::cmp::Reverse(*size));
                (label, sizes)
            });
        lists.sort_by_key(|(_, sizes)| std::cmp::Reverse(sizes.first().map(|(size, _)| *size)));

        let largest = lists[0].1.first().map_or(0, |(size, _)| *size);
        let least = size_of(&NOTABLE).max(largest / NOTABLE_DIVISOR);
        let mut text = String::new();
        for (label, sizes) in lists {
            let notable = sizes.into_iter().filter(|(size, _)| *size >= least);
            let names: Vec<&str> = notable.take(NAMED_MAX).map(|(_, name)| name).collect();
            if !names.is_empty() {
                text.push_str(label);
                text.push_str(&names.join(", "));
            }
        }
        text
    }

    fn update_sizes(&mut self) {
        let Some((task, started_at)) = &mut self.measurement else {
            if Instant::now() >= self.measure_at {
                let volumes = self.volumes.clone();
                self.measurement =
                    Some((tokio::task::spawn_blocking(move || measure(&volumes)), Instant::now()));
            }
            return;
        };
        let Some(result) = task.now_or_never() else { return };

        self.measure_at = Instant::now() + MEASURE_INTERVAL.max(started_at.elapsed() * REST_FACTOR);
        self.measurement = None;
        match result.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(sizes) => self.sizes = sizes,
            Err(error) => tracing::warn!(%error, "could not measure the volumes"),
        }
    }
}

/// Includes the protected volumes in the trash, which the pressure does not remove.
fn measure(volumes: &Volumes) -> io::Result<Sizes> {
    let mut sizes = Vec::new();
    for claim in volumes.list()? {
        let name = Subject::Volume(claim.key()).qualified();
        sizes.extend(volumes.usage(&claim.key())?.map(|usage| (name, usage)));
    }
    for entry in volumes.list_trash()?.iter().filter(|entry| entry.is_protected) {
        sizes.push((
            format!("{} (in the trash)", Subject::Volume(entry.claim.key()).qualified()),
            entry.usage(),
        ));
    }
    Ok(sizes)
}
