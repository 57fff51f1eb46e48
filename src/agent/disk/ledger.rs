//! Charges writable layers and volumes to their instances, and measures them.
//!
//! A large directory is measured in the background, so that it does not hide the growth of a small one.

use super::walk;
use crate::containers::Host;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::volume::{Source, VolumeKey};
use nodectl_model::database::layout::VERB;
use nodectl_model::ids::InstanceId;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_runtime::volumes::Usage;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// About 20 ms of reading.
const SMALL_ENTRIES_MAX: usize = 5_000;
/// Far from the floor, a large directory rests for this many times as long as its measurement took.
const REST_FACTOR: u32 = 20;
/// And for this long if its writers have written nothing. Their counters miss jobs, and most deletions.
const UNWRITTEN_REST: Duration = Duration::from_secs(900);

/// A directory that instances write to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// The writable layer of an instance's attempt, or of a sidecar's.
    Layer(InstanceId, u32),
    Volume(VolumeKey),
}

impl Place {
    pub fn is_layer(&self) -> bool {
        matches!(self, Place::Layer(..))
    }
}

pub(super) struct Account {
    pub place: Place,
    /// The qualified name of its first writer.
    pub name: String,
    pub directory: PathBuf,
    /// Only a shared volume has more than one.
    pub writers: Vec<Assignment>,
    pub size_bytes: Option<u64>,
}

impl Account {
    /// By how much a volume exceeds its `size`; `None` if it does not.
    pub fn excess_bytes(&self, sizes: &Sizes) -> Option<u64> {
        (*sizes.get(&self.place)?)?.bytes.checked_sub(self.size_bytes?)
    }
}

/// The disk space that one instance uses. A shared volume counts for its first writer.
#[derive(Clone, Debug, Default)]
pub struct Charge {
    /// The qualified name of the instance.
    pub name: String,
    pub layer_bytes: u64,
    pub volume_bytes: u64,
}

/// Adds up the measured directories of each instance.
pub(super) fn charges<'a>(
    accounts: &[Account],
    ledgers: impl Iterator<Item = &'a Ledger>,
) -> BTreeMap<InstanceId, Charge> {
    let mut charges: BTreeMap<InstanceId, Charge> = BTreeMap::new();
    for ledger in ledgers {
        for account in accounts {
            let Some(Some(usage)) = ledger.sizes.get(&account.place) else { continue };
            let Some(writer) = account.writers.first() else { continue };

            let charge = charges.entry(writer.instance.id).or_default();
            charge.name.clone_from(&account.name);
            match account.place {
                Place::Layer(..) => charge.layer_bytes += usage.bytes,
                Place::Volume(_) => charge.volume_bytes += usage.bytes,
            }
        }
    }
    charges
}

/// `None` while a large directory is being measured for the first time.
pub(super) type Sizes = BTreeMap<Place, Option<Usage>>;

/// The directories of the assigned instances. Managed Postgres has none, because its supervisor handles a full disk.
pub(super) fn accounts(host: &Host, view: &Assignments) -> Vec<Account> {
    let mut accounts: BTreeMap<Place, Account> = BTreeMap::new();
    for assignment in &view.instances {
        if assignment.process().is_none_or(is_postgres) {
            continue;
        }

        let instance = &assignment.instance;
        let mut charge = |place: Place, directory, size_bytes| {
            let name = instance.qualified_name();
            let new = Account { place: place.clone(), name, directory, writers: Vec::new(), size_bytes };
            accounts.entry(place).or_insert(new).writers.push(assignment.clone());
        };

        for container in host.running(instance.id).into_iter().chain(host.sidecars_of(instance.id)) {
            charge(Place::Layer(instance.id, container.attempt()), container.writable_layer(), None);
        }
        for (key, size_bytes) in written_volumes(assignment) {
            charge(Place::Volume(key.clone()), host.volumes().folder(key), size_bytes);
        }
    }
    accounts.into_values().collect()
}

/// The volumes that the instance can write to, each with its `size`.
pub(super) fn written_volumes(assignment: &Assignment) -> impl Iterator<Item = (&VolumeKey, Option<u64>)> {
    let mounts = assignment.process().into_iter().flat_map(|process| &process.mounts);
    mounts.filter(|mount| !mount.read_only).filter_map(|mount| {
        let (name, size_bytes) = match &mount.source {
            Source::Volume { name, size_bytes, .. } => (name, *size_bytes),
            Source::Shared { name, .. } => (name, None),
            Source::Host { .. } | Source::Tmpfs { .. } => return None,
        };
        let record = assignment.volumes.iter().find(|record| record.key.name == *name)?;
        Some((&record.key, size_bytes))
    })
}

fn is_postgres(process: &ProcessSpec) -> bool {
    process.has_supervisor()
        && process.container.entrypoint.iter().flatten().nth(1).is_some_and(|it| it == VERB)
}

/// The sizes of the directories on one file system.
#[derive(Default)]
pub(super) struct Ledger {
    sizes: Sizes,
    /// When the small directories were last measured.
    measured_at: Option<Instant>,
    large: BTreeMap<Place, Large>,
}

struct Large {
    /// Returns the usage, and the end of the rest that follows.
    measurement: Option<JoinHandle<(Usage, Instant)>>,
    rests_until: Instant,
    measured_at: Instant,
    /// The time between its last two measurements.
    period: Duration,
    /// The [`Host::write_mark`] of each of its writers, when its last measurement began.
    marks: Option<Vec<(InstanceId, u64)>>,
}

/// The reason for a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// A measurement in the background has ended.
    News,
    /// The disk has lost space, or the instances have changed.
    Growth,
    /// The disk has gained space.
    Deletion,
    NearFloor,
}

impl Large {
    fn is_due(&self, occasion: Occasion, marks: &[(InstanceId, u64)], now: Instant) -> bool {
        let is_unwritten = self.marks.as_deref() == Some(marks) && now < self.measured_at + UNWRITTEN_REST;
        match occasion {
            Occasion::News => false,
            Occasion::Growth => now >= self.rests_until && !is_unwritten,
            Occasion::Deletion => now >= self.rests_until,
            Occasion::NearFloor => true,
        }
    }
}

impl Ledger {
    /// Whether a measurement in the background has ended.
    pub fn has_news(&self) -> bool {
        self.large.values().any(|large| large.measurement.as_ref().is_some_and(JoinHandle::is_finished))
    }

    /// The time over which a large directory's last change accumulated; zero for a small one.
    pub fn period(&self, place: &Place) -> Duration {
        self.large.get(place).map_or(Duration::ZERO, |large| large.period)
    }

    /// Measures the small directories on `device`, and adds the last known sizes of the large ones. Those are
    /// measured again in the background, if the `occasion` calls for it.
    pub async fn measure(
        &mut self,
        host: &Host,
        accounts: &[Account],
        device: u64,
        occasion: Occasion,
    ) -> Sizes {
        let by_place: BTreeMap<&Place, &Account> = accounts.iter().map(|it| (&it.place, it)).collect();
        self.large.retain(|place, _| by_place.contains_key(place));
        self.sizes.retain(|place, _| by_place.contains_key(place));

        let small = accounts.iter().filter(|account| !self.large.contains_key(&account.place));
        let small: Vec<_> = small.map(|account| (account.place.clone(), account.directory.clone())).collect();
        let measured = tokio::task::spawn_blocking(move || {
            let here =
                small.into_iter().filter(|(_, path)| path.metadata().is_ok_and(|it| it.dev() == device));
            here.map(|(place, path)| (place, walk::measure(&path, &[], SMALL_ENTRIES_MAX)))
                .collect::<Vec<_>>()
        });
        let now = Instant::now();
        let measured_at = self.measured_at.replace(now).unwrap_or(now);
        // It fails only when the node shuts down.
        for (place, (usage, is_small)) in measured.await.unwrap_or_default() {
            if is_small {
                self.sizes.insert(place, Some(usage));
            } else {
                self.sizes.entry(place.clone()).or_insert(None);
                self.large.insert(
                    place,
                    Large {
                        measurement: None,
                        rests_until: now,
                        measured_at,
                        period: Duration::ZERO,
                        marks: None,
                    },
                );
            }
        }

        for (place, large) in &mut self.large {
            if let Some(finished) = large.measurement.take_if(|task| task.is_finished())
                && let Ok((usage, rests_until)) = finished.await
            {
                self.sizes.insert(place.clone(), Some(usage));
                large.rests_until = rests_until;
                large.period = now - std::mem::replace(&mut large.measured_at, now);
            }

            let account = by_place[place];
            let writers = account.writers.iter().map(|writer| writer.instance.id);
            let marks: Vec<_> = writers.map(|id| (id, host.write_mark(id))).collect();
            if large.measurement.is_none() && large.is_due(occasion, &marks, Instant::now()) {
                large.marks = Some(marks);
                let directory = account.directory.clone();
                large.measurement = Some(tokio::task::spawn_blocking(move || {
                    let started = Instant::now();
                    let (usage, _) = walk::measure(&directory, &[], usize::MAX);
                    (usage, Instant::now() + started.elapsed() * REST_FACTOR)
                }));
            }
        }
        self.sizes.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_directory_is_not_walked_because_a_neighbour_writes() {
        let start = Instant::now();
        let marks = |mark| vec![(InstanceId(1), mark)];
        let large = Large {
            measurement: None,
            rests_until: start + Duration::from_secs(10),
            measured_at: start,
            period: Duration::ZERO,
            marks: Some(marks(7)),
        };

        for (occasion, mark, seconds, expected) in [
            (Occasion::Growth, 7, 30, false),
            (Occasion::Growth, 7, 900, true),
            (Occasion::Growth, 8, 30, true),
            (Occasion::Growth, 8, 5, false),
            (Occasion::Deletion, 7, 30, true),
            (Occasion::NearFloor, 7, 5, true),
            (Occasion::News, 8, 30, false),
        ] {
            let is_due = large.is_due(occasion, &marks(mark), start + Duration::from_secs(seconds));
            assert_eq!(is_due, expected, "{occasion:?}, mark {mark}, after {seconds} s");
        }
    }
}
