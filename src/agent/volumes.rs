//! Reconciles this node's volumes: a pure decision and the loop that applies it.
//!
//! A node deletes a volume only on evidence of its removal. Each directory records the log index at which its
//! volume was created. If a view at least that new lists the volume neither as live nor as deleted, it was
//! purged; an older view just predates it. A cluster restored from a backup is a new incarnation and may lack
//! volumes created after the backup, so those are retained until a person deletes them.
//!
//! A volume that held data and is absent is never created again: its instance stops and cannot start.

#[cfg(test)]
mod disk_tests;
#[cfg(test)]
mod tests;

use super::Containers;
use super::containers::Host;
use nodectl_base::clock;
use nodectl_model::app::volume::trash::RETENTION;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord, missing_message};
use nodectl_model::ids::NodeId;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::time::Timestamp;
use nodectl_runtime::volumes::{Claim, DiskSpace, Presence, TrashEntry, Volumes};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long to retain a volume that was deleted.
pub const HELD_FOR: Duration = RETENTION;

/// How often to look for missing volumes, check the trash and retry failed work.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Held from reading a directory's claim until the directory has moved. A start reserves only the present name of
/// its volume, and another app may be starting under a former one.
static MOVING: Mutex<()> = Mutex::new(());

/// The action to take on a volume directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The cluster has the volume, live or in its trash, or the view is too old to tell.
    Keep,
    /// The restored cluster has the volume: assign it to the current incarnation.
    Vouch,
    /// The volume was explicitly removed, and is not in the cluster's trash.
    Delete,
    /// The volume is from another cluster or incarnation and unknown to this one: retain it.
    Hold,
}

/// Decides what to do with a volume directory, given a view.
pub fn fate(claim: &Claim, own: NodeId, view: &Assignments) -> Fate {
    let known = view.live_volumes().any(|record| claim.is_of(record)) || is_deleted(claim, view);
    let (seen, version) = (claim.incarnation, view.version);
    if version.incarnation < seen || version.incarnation == 0 {
        return Fate::Keep;
    }

    // A directory copied in manually may be from another cluster, so this view proves nothing about it.
    let is_told_of = version.incarnation == seen && !claim.is_from_elsewhere(own);
    match (known, is_told_of) {
        (true, true) => Fate::Keep,
        (true, false) => Fate::Vouch,
        (false, true) if version.index >= claim.made_at => Fate::Delete,
        (false, true) => Fate::Keep,
        (false, false) => Fate::Hold,
    }
}

fn is_deleted(claim: &Claim, view: &Assignments) -> bool {
    view.deleted_volumes().any(|record| claim.is_of(&record))
}

fn is_protected(claim: &Claim, view: &Assignments) -> bool {
    view.protected_volumes().any(|record| claim.is_of(&record))
}

fn is_replaced(claim: &Claim, view: &Assignments) -> bool {
    view.replaced_volumes().any(|record| claim.is_of(&record))
}

/// Whether disk pressure may take the volume. Nobody deleted a volume that a restored cluster does not know.
fn is_expendable(claim: &Claim, view: &Assignments) -> bool {
    is_deleted(claim, view) && !is_protected(claim, view) && !is_replaced(claim, view)
}

/// The size from which disk pressure takes a volume from the trash now; `None` if it takes none.
fn evicted_bytes_min(volumes: &Volumes, view: &Assignments) -> Option<u64> {
    let space = DiskSpace::of(volumes.directory()).ok()?;
    let trash = volumes.list_trash().ok()?;
    let expendable = trash.iter().filter(|entry| is_expendable(&entry.claim, view));
    let sizes: Vec<u64> = expendable.map(|entry| entry.usage().bytes).collect();
    useful_bytes_min(&sizes, space.low_bytes.saturating_sub(space.free_bytes))
}

/// A volume is given up only if that helps: the trash must hold half of the missing space, and the volume must be
/// no trifle beside that space or the largest volume.
fn useful_bytes_min(sizes: &[u64], missing_bytes: u64) -> Option<u64> {
    let largest_bytes = *sizes.iter().max()?;
    (sizes.iter().sum::<u64>() >= missing_bytes / 2).then(|| missing_bytes.min(largest_bytes) / 10)
}

/// Reconciles local volumes with each view. Volumes in use are left for a later pass.
pub async fn keep(host: Host, mut views: watch::Receiver<Assignments>) {
    // A view from before the node's restart may list a volume as deleted that has since been undeleted.
    let acted = super::acted(&host.volumes().data_dir().join("acted"));
    if views.wait_for(|view| view.version.incarnation > 0 && view.version >= acted).await.is_err() {
        return;
    }

    let (mut was_failing, mut low_since) = (false, None);
    loop {
        let view = views.borrow_and_update().clone();
        // A short peak costs no volume, and the node's disk budget deletes everything else first.
        low_since = host.volumes().is_low_on_space(false).then(|| low_since.unwrap_or_else(Instant::now));
        let needs_space = low_since.is_some_and(|since| since.elapsed() >= CHECK_INTERVAL)
            && host.volumes().may_empty_trash();

        let pass = {
            let (host, view) = (host.clone(), view.clone());
            tokio::task::spawn_blocking(move || {
                let volumes = host.volumes();
                let unless_in_use = |key: &VolumeKey, work: Work<'_>| {
                    host.unless_in_use(key, || {
                        let _moving = lock_moves();
                        work()
                    })
                };
                let pass = Pass { volumes, view: &view, now: clock::now(), unless_in_use: &unless_in_use };
                let bytes_min = if needs_space { evicted_bytes_min(volumes, &view) } else { None };
                pass.run(|entry| {
                    bytes_min
                        .is_some_and(|bytes| volumes.is_low_on_space(true) && entry.usage().bytes >= bytes)
                })
            })
        };
        let Outcome { missing, error } = pass
            .await
            .unwrap_or_else(|panic| Outcome { missing: BTreeSet::new(), error: Some(panic.into()) });
        if let Some(error) = error.as_ref().filter(|_| !was_failing) {
            tracing::warn!(%error, "could not reconcile the volumes; retrying");
        }
        was_failing = error.is_some();
        stop_users(&host, &view, &missing).await;

        let changed = tokio::time::timeout_at(clock::next_tick(CHECK_INTERVAL), views.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}

/// Stops containers whose volume has vanished, because they may be acknowledging writes to deleted files.
async fn stop_users(host: &Host, view: &Assignments, missing: &BTreeSet<VolumeKey>) {
    let stops = view.instances.iter().filter_map(|assignment| {
        let record = assignment.volumes.iter().find(|record| missing.contains(&record.key))?;
        let container = host.running(assignment.instance.id)?;
        tracing::error!(volume = %record.key, "a volume is missing from the disk; stopping its instance");
        Some(host.stop(container.instance(), container.attempt(), &assignment.process()?.stop))
    });
    futures_util::future::join_all(stops.collect::<Vec<_>>()).await;
}

/// Refuses to start an instance that would find an empty volume in place of its data.
pub(super) fn check_present(volumes: &Volumes, assignment: &Assignment) -> Result<(), String> {
    let mut problems = Vec::new();
    for record in &assignment.volumes {
        let is_missing = match volumes.presence(record).map_err(|error| unusable(record, &error))? {
            Presence::Missing => true,
            Presence::Unrecorded => !record.awaits_first_start(&assignment.instance),
            Presence::Present(_) | Presence::New => false,
        };
        if is_missing {
            problems.push(missing_message(&record.key));
        }
    }

    if problems.is_empty() {
        return Ok(());
    }
    Err(format!("{}; bring the data back, or start empty with `nodectl volume reset`", problems.join("; ")))
}

/// Returns the directory to mount, which is created or taken from the trash if necessary.
pub(super) fn prepare(volumes: &Volumes, record: &VolumeRecord, incarnation: u64) -> Result<PathBuf, String> {
    let _moving = lock_moves();
    let prepare = || {
        record.former_records().try_for_each(|former| volumes.leave_name(&former, record, clock::now()))?;
        // Another volume had the name. A later pass deletes it from the trash if it was purged.
        if volumes.claim(&record.key)?.is_some_and(|other| !other.is_of(record)) {
            volumes.set_aside_protected(&record.key, clock::now())?;
        }
        volumes.undelete(record)?;
        volumes.prepare(record, incarnation)
    };
    prepare().map_err(|error| unusable(record, &error))
}

/// Enters a started instance's volumes in the ledger. The next pass repeats this if it fails.
pub(super) async fn note_started(volumes: &Volumes, assignment: &Assignment) {
    if assignment.volumes.is_empty() {
        return;
    }

    let (volumes, records, incarnation) =
        (volumes.clone(), assignment.volumes.clone(), assignment.incarnation);
    let note =
        move || records.iter().try_for_each(|record| volumes.note_presence(record, incarnation).map(drop));
    if let Ok(Err(error)) = tokio::task::spawn_blocking(note).await {
        tracing::warn!(%error, "could not record that a volume holds data");
    }
}

fn lock_moves() -> MutexGuard<'static, ()> {
    MOVING.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unusable(record: &VolumeRecord, error: &io::Error) -> String {
    format!("its volume {} cannot be used: {error}", record.key)
}

type Work<'a> = &'a dyn Fn() -> io::Result<()>;

/// One reconciliation of the disk with a view.
struct Pass<'a> {
    volumes: &'a Volumes,
    view: &'a Assignments,
    now: Timestamp,
    /// See [`Host::unless_in_use`].
    unless_in_use: &'a dyn Fn(&VolumeKey, Work<'_>) -> io::Result<bool>,
}

struct Outcome {
    /// Live volumes whose data is absent.
    missing: BTreeSet<VolumeKey>,
    /// The first failure. It does not keep the other volumes from being reconciled.
    error: Option<io::Error>,
}

impl Pass<'_> {
    fn run(&self, needs_space: impl Fn(&TrashEntry) -> bool) -> Outcome {
        let (volumes, view) = (self.volumes, self.view);
        let mut results = vec![for_each(volumes.list(), |claim| self.reconcile_directory(claim))];

        let mut missing = BTreeSet::new();
        for record in view.live_volumes() {
            results.push(self.install(record));
            results.push(volumes.note_presence(record, view.version.incarnation).map(|presence| {
                if matches!(presence, Presence::Missing | Presence::Unrecorded) {
                    missing.insert(record.key.clone());
                }
            }));
        }

        // A node that leaves has sent these.
        for record in view.deleted_volumes().filter(|record| volumes.is_staged(record)) {
            let _moving = lock_moves();
            results.push(volumes.add_to_trash(
                &volumes.staged(&record),
                &record,
                view.version.incarnation,
                self.now,
            ));
        }

        results.push(for_each(volumes.list_trash(), |entry| self.reconcile_trash(entry, &needs_space)));
        results.push(volumes.empty_trash(Timestamp::default()));
        results.push(volumes.prune_ledger(|claim| fate(claim, volumes.node, view) == Fate::Delete));
        Outcome { missing, error: results.into_iter().find_map(Result::err) }
    }

    fn reconcile_directory(&self, claim: &Claim) -> io::Result<()> {
        let fate = fate(claim, self.volumes.node, self.view);
        if fate == Fate::Vouch {
            self.volumes.vouch(claim, self.view.version.incarnation)?;
        }

        let is_held = match fate {
            Fate::Keep | Fate::Vouch if !is_deleted(claim, self.view) => return Ok(()),
            Fate::Keep | Fate::Vouch | Fate::Hold => true,
            Fate::Delete => false,
        };
        let key = claim.key();
        // A start may have put another volume in its place since the directories were listed.
        let set_aside = || match self.volumes.claim(&key)? {
            Some(current)
                if (current.made_at, current.created_at_ms) == (claim.made_at, claim.created_at_ms) =>
            {
                if is_held && !is_expendable(claim, self.view) {
                    self.volumes.set_aside_protected(&key, self.now)
                } else {
                    self.volumes.set_aside(&key, is_held, self.now)
                }
            }
            _ => Ok(()),
        };
        if (self.unless_in_use)(&key, &set_aside)? {
            tracing::info!(volume = %key, is_retained = is_held, "a volume was removed");
        }
        Ok(())
    }

    /// Moves an undeleted or renamed volume, or staged content, into place.
    fn install(&self, record: &VolumeRecord) -> io::Result<()> {
        let volumes = self.volumes;
        for former in record.former_records() {
            (self.unless_in_use)(&former.key, &|| volumes.leave_name(&former, record, self.now))?;
        }

        let install = || {
            volumes.undelete(record)?;
            // The directory with the replaced content must be removed first.
            if volumes.is_staged(record)
                && volumes.claim(&record.key)?.is_none_or(|claim| claim.is_of(record))
            {
                volumes.prepare(record, self.view.version.incarnation)?;
            }
            Ok(())
        };

        (self.unless_in_use)(&record.key, &install).map(drop)
    }

    fn reconcile_trash(
        &self,
        entry: &TrashEntry,
        needs_space: impl Fn(&TrashEntry) -> bool,
    ) -> io::Result<()> {
        let (claim, view) = (&entry.claim, self.view);
        if view.live_volumes().any(|record| claim.is_of(record)) {
            return Ok(());
        }

        // A restored cluster may not know the volume. The mark on the disk then decides.
        let must_stay = if is_deleted(claim, view) { is_protected(claim, view) } else { entry.is_protected };
        let has_expired = entry.held_since.saturating_add(HELD_FOR) < self.now && !must_stay;
        let mut evicted = None;
        let reason = match fate(claim, self.volumes.node, view) {
            Fate::Delete => "it was purged",
            Fate::Vouch => return self.volumes.vouch_in_trash(entry, view.version.incarnation),
            _ if has_expired => "it expired",
            _ if is_expendable(claim, view) && needs_space(entry) => {
                evicted = view.deleted_volumes().find(|record| claim.is_of(record));
                "the disk is low on space"
            }
            Fate::Keep | Fate::Hold => {
                let _moving = lock_moves();
                return self.volumes.set_protected(entry, must_stay || is_replaced(claim, view)).map(drop);
            }
        };
        tracing::info!(volume = %claim.key(), reason, "deleting a volume from the trash");
        self.volumes.purge(&self.volumes.set_protected(entry, false)?)?;
        self.volumes.evicted().extend(evicted);
        Ok(())
    }
}

/// Runs `work` on every item, and returns the first failure.
fn for_each<T>(items: io::Result<Vec<T>>, work: impl Fn(&T) -> io::Result<()>) -> io::Result<()> {
    let results: Vec<_> = items?.iter().map(work).collect();
    results.into_iter().collect()
}
