//! Keeps a floor of free space under the node's disks, by stopping the instance that takes it. Start at [`keep`].
//!
//! ```text
//!  free space ─► ledger (sizes of layers and volumes) ─► floor (who took it?) ─► holds (stop, replace or pause)
//! ```
//!
//! This is a guard and not a quota: one large `fallocate` is faster. While the free space and the instances do not
//! change, no directory is read.

mod capacity;
mod floor;
mod holds;
mod layer;
mod ledger;
mod repeats;
pub mod reserve;
pub(crate) mod walk;
pub(crate) mod writers;

use crate::containers::Host;
use floor::{Gauge, Level};
use holds::Holds;
use ledger::{Ledger, Occasion, Place};
use nodectl_base::clock;
use nodectl_model::ids::{InstanceId, ViewVersion};
use nodectl_model::instance::Desired;
use nodectl_model::project::Assignments;
use nodectl_runtime::volumes::Usage;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use writers::WriteCounters;

pub use floor::Floor;
pub use ledger::Charge;

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// The results of the guard, for the node's reports and for starts.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The name of each instance, with the last known size of its writable layer.
    pub layers: Vec<(String, Usage)>,
    /// The last known disk usage of each instance, on all disks.
    pub charges: BTreeMap<InstanceId, Charge>,
    /// The text of the `disk-floor` finding.
    pub finding: Option<String>,
    /// The space that sized volumes may reserve; `None` until it is measured.
    pub capacity_bytes: Option<u64>,
}

/// The instances that must not start, each with the message for its users.
pub type Held = BTreeMap<InstanceId, String>;

#[derive(Default)]
pub(crate) struct SharedStatus(Mutex<Status>);

impl SharedStatus {
    pub fn lock(&self) -> MutexGuard<'_, Status> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Guards the disks of the data directory and of the volumes. The instances that an earlier node process stopped
/// are in `held` from this call on.
pub fn keep(
    host: Host,
    floor: Floor,
    views: watch::Receiver<Assignments>,
    held: watch::Sender<Held>,
) -> impl Future<Output = ()> + Send {
    let holds = Holds::load(host.clone(), held);
    let guard = Guard { host: host.clone(), floor, views: views.clone(), holds, disks: BTreeMap::new() };
    async move {
        tokio::join!(guard.run(), capacity::keep(host, views));
    }
}

struct Guard {
    host: Host,
    floor: Floor,
    views: watch::Receiver<Assignments>,
    holds: Holds,
    /// By device number.
    disks: BTreeMap<u64, Disk>,
}

/// The state of one file system.
#[derive(Default)]
struct Disk {
    ledger: Ledger,
    /// For bytes, and for inodes.
    gauges: [Gauge<Place>; 2],
    counters: WriteCounters,
    /// The assignments at the last measurement.
    measured_view: ViewVersion,
}

impl Guard {
    async fn run(mut self) {
        if self.views.wait_for(|view| view.version.incarnation > 0).await.is_err() {
            return;
        }
        self.holds.restore_pauses(&self.views.borrow());

        loop {
            let roots = self.roots();
            self.disks.retain(|device, _| roots.contains_key(device));

            let mut interval = POLL_INTERVAL_MAX;
            for (device, root) in &roots {
                // A disk that cannot be measured stops nothing.
                let Ok(levels) = self.floor.levels(root) else { continue };
                interval = interval.min(self.check(*device, root, levels).await);
            }

            // Read again: a fast writer may have been stopped since the readings above.
            let levels: Vec<Level> =
                roots.values().filter_map(|root| self.floor.levels(root).ok()).flatten().collect();
            self.holds.review(&self.views.borrow(), &levels);
            clock::tick(interval).await;
        }
    }

    /// A directory on each file system that instances write to.
    fn roots(&self) -> BTreeMap<u64, PathBuf> {
        let volumes = self.host.volumes();
        let roots = [volumes.directory(), volumes.data_dir()].into_iter();
        roots.filter_map(|root| Some((root.metadata().ok()?.dev(), root.to_owned()))).collect()
    }

    /// Stops the writer if the disk is below its floor. Returns the time until the next check.
    async fn check(&mut self, device: u64, root: &Path, levels: [Level; 2]) -> Duration {
        let disk = self.disks.entry(device).or_default();
        let mut interval = POLL_INTERVAL_MAX;
        let view = self.views.borrow().version;
        let has_new_view = view != disk.measured_view;
        let mut has_changed = false;
        for (gauge, level) in disk.gauges.iter_mut().zip(levels) {
            interval = interval.min(gauge.poll(Instant::now(), level));
            has_changed |=
                gauge.needs_sample(level) || gauge.is_outdated(Instant::now(), level, has_new_view);
        }
        if !has_changed && !disk.ledger.has_news() {
            return interval;
        }

        disk.measured_view = view;
        let accounts = ledger::accounts(&self.host, &self.views.borrow());
        let [bytes, _] = levels;
        let occasion = match has_changed {
            false => Occasion::News,
            true if levels.iter().any(Level::is_near_floor) => Occasion::NearFloor,
            true if disk.gauges[0].has_gained_space(bytes) => Occasion::Deletion,
            true => Occasion::Growth,
        };
        let sizes = disk.ledger.measure(&self.host, &accounts, device, occasion).await;
        let layers = accounts.iter().filter(|account| account.place.is_layer());
        let layers: Vec<_> =
            layers.filter_map(|it| Some((it.name.clone(), (*sizes.get(&it.place)?)?))).collect();
        if root == self.host.volumes().data_dir() {
            self.host.disk().lock().layers = layers;
        }

        // Read again, so that the figures are of the same moment as the sizes.
        let levels = self.floor.levels(root).unwrap_or(levels);
        let [bytes, _] = levels;
        disk.counters.update(&self.host, &accounts, bytes.used);

        let has_neighbours = has_several_apps(&self.views.borrow());
        let mut verdict = None;
        for (gauge, level) in disk.gauges.iter_mut().zip(levels) {
            let amounts =
                sizes.iter().map(|(place, usage)| (place.clone(), usage.map(|it| level.resource.of(it))));
            let period_of = |place: &Place| disk.ledger.period(place);
            let writer = gauge.record(
                Instant::now(),
                level,
                amounts.collect(),
                Place::is_layer,
                period_of,
                has_neighbours,
            );
            verdict = verdict.or(writer.map(|writer| (writer, level)));
        }

        let writer = verdict.and_then(|(writer, level)| {
            let account = accounts.iter().find(|account| account.place == writer.place)?;
            Some(holds::Cause {
                account,
                level,
                excess_bytes: account.excess_bytes(&sizes),
                time_left: writer.time_left,
            })
        });
        if let Some(cause) = writer.or_else(|| holds::largest_excess(&accounts, &sizes, bytes))
            && let Some(assignment) = disk.counters.main_writer(cause.account, cause.level.resource)
        {
            // Deleting images must gain a little time, and not just restore the level of a moment ago.
            let limit = if cause.level.is_almost_full() { cause.level.floor / 2 } else { cause.level.floor };
            let resource = cause.level.resource;
            let is_short = || {
                self.floor
                    .levels(root)
                    .is_ok_and(|now| now.iter().any(|it| it.resource == resource && it.free < limit))
            };
            self.holds.stop(assignment, cause, is_short).await;
        }

        let ledgers = self.disks.values().map(|disk| &disk.ledger);
        self.host.disk().lock().charges = ledger::charges(&accounts, ledgers);
        interval
    }
}

/// Idle apps and managed databases count too: each needs space at some time.
fn has_several_apps(view: &Assignments) -> bool {
    let wanted = view.instances.iter().map(|it| &it.instance).filter(|it| it.desired == Desired::Run);
    wanted.map(|instance| &instance.app).collect::<BTreeSet<_>>().len() > 1
}

/// Whether the file system of `path` has fewer free inodes than its default floor, and than half of `before`.
pub(crate) fn lacks_inodes(path: &Path, before: u64) -> std::io::Result<bool> {
    let [_, inodes] = Floor::default().levels(path)?;
    Ok(inodes.free < inodes.floor.min(before / 2))
}
