//! Plans a restore: which backups, onto which nodes, and in which groups. Pure.

use super::is_up;
use super::job::{Replacement, Task};
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::{Backup, Store, Subject};
use nodectl_model::command::Rejection;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_scheduler::volume_move::{companions, obstacle, restore_candidates};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The snapshots of one job have the same time, give or take this.
const SAME_MOMENT_MS: u64 = 1000;

#[derive(Clone, Debug, Default)]
pub struct Request {
    pub sources: Vec<VolumeKey>,
    /// The newest backup that is not later than this.
    pub at_ms: Option<u64>,
    /// The beginning of a backup's id; empty if none is named.
    pub backup_id: String,
    /// Replaces this volume instead of the only source.
    pub to: Option<VolumeKey>,
    pub node: Option<NodeId>,
    /// A volume that cannot be restored becomes a note, unless none can.
    pub is_best_effort: bool,
    /// See [`Replacement::store`].
    pub store: String,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub tasks: Vec<Task>,
    pub notes: Vec<String>,
}

/// # Errors
/// A volume has no such backup, or its instance could not start afterwards.
pub fn plan(state: &ClusterState, store: &Store, request: &Request) -> Result<Plan, Rejection> {
    let mut planner =
        Planner { state, store, request, after: state.clone(), incoming: BTreeMap::new(), notes: Vec::new() };

    let (mut replacements, mut first_refusal) = (Vec::new(), None);
    for source in with_lost_companions(state, request) {
        match planner.replacement(&source) {
            Ok(replacement) => replacements.push(replacement),
            Err(refusal) if request.is_best_effort || !request.sources.contains(&source) => {
                planner.notes.push(format!("{} is left out: {refusal}", Subject::Volume(source).qualified()));
                first_refusal.get_or_insert(refusal);
            }
            Err(refusal) => return Err(refusal),
        }
    }
    if let Some(refusal) = first_refusal.filter(|_| replacements.is_empty()) {
        return Err(refusal);
    }

    replacements.iter().try_for_each(|replacement| planner.check_companions(replacement, &replacements))?;
    Ok(Plan { tasks: group(state, replacements), notes: planner.notes })
}

/// An instance cannot start until all its volumes are on one node.
fn with_lost_companions(state: &ClusterState, request: &Request) -> Vec<VolumeKey> {
    let mut sources = request.sources.clone();
    for key in request.sources.iter().filter(|_| request.to.is_none()) {
        for other in companions(state, key) {
            if !is_up(state, other.node) && !sources.contains(&other.key) {
                sources.push(other.key);
            }
        }
    }
    sources
}

/// A running instance's volumes are replaced together. Lost ones need not be, since nothing runs on them, but
/// one that starts empty waits for the data beside it.
fn group(state: &ClusterState, mut replacements: Vec<Replacement>) -> Vec<Task> {
    replacements.sort_by_key(Replacement::starts_empty);
    let mut groups: Vec<Vec<Replacement>> = Vec::new();
    for new in replacements {
        let beside = companions(state, &new.target);
        let joins = |old: &Replacement| {
            (new.starts_empty() || !new.is_lost && !old.is_lost)
                && beside.iter().any(|it| it.key == old.target)
        };
        match groups.iter().position(|group| group.iter().any(joins)) {
            Some(at) => groups[at].push(new),
            None => groups.push(vec![new]),
        }
    }
    groups.into_iter().map(Task::Restore).collect()
}

struct Planner<'a> {
    state: &'a ClusterState,
    store: &'a Store,
    request: &'a Request,
    /// The state with the volumes that are planned so far.
    after: ClusterState,
    /// The memory of the instances that the plan sends to each node.
    incoming: BTreeMap<NodeId, u64>,
    notes: Vec<String>,
}

impl Planner<'_> {
    fn replacement(&mut self, source: &VolumeKey) -> Result<Replacement, Rejection> {
        let state = self.state;
        let target = self.request.to.as_ref().unwrap_or(source).clone();
        let old = state.volumes.get(&target);

        let is_lost = old.is_some_and(|old| !is_up(state, old.node));
        let backup = self.choose_backup(source, is_lost && target == *source)?;
        let (process, memory_bytes) = owner(state, source, &target)?;
        let node = self.choose_node(&target)?;
        if old.is_none_or(|old| old.node != node) {
            *self.incoming.entry(node).or_default() += memory_bytes;
        }

        let record = VolumeRecord {
            key: target.clone(),
            process: process.clone(),
            node,
            created_at: state.now,
            modified: 0,
            former_apps: Vec::new(),
        };
        self.after.volumes.insert(target.clone(), Arc::new(record));
        Ok(Replacement {
            source: source.clone(),
            backup,
            target,
            process,
            node,
            replaces: old.map_or(0, |old| old.modified),
            is_lost,
            store: self.request.store.clone(),
        })
    }

    /// `is_lost` if the source itself is lost, and is to be replaced.
    fn choose_backup(&mut self, source: &VolumeKey, is_lost: bool) -> Result<Backup, Rejection> {
        let (state, request) = (self.state, self.request);
        let repository = state.repository(self.store, &Subject::Volume(source.clone()));
        let mut backups = state.catalogue(&repository);
        let is_listed = repository.listed_in == state.backup_epoch(self.store);

        let is_opted_out = state.backup_policy(self.store, &repository.subject).spec.is_opted_out;
        if is_lost && is_opted_out && backups.is_empty() && request.backup_id.is_empty() {
            return Ok(Backup::default());
        }

        let Some(oldest) = backups.first().map(|oldest| format_time(oldest.at_ms, "UTC")) else {
            let advice = if is_listed { "" } else { " yet, or the store has not been read" };
            return Err(Rejection::NotFound(format!(
                "volume {source} has no backup{advice}: see `nodectl backups show`"
            )));
        };
        if !is_listed {
            self.notes.push(format!("the store may have backups of {source} that are not listed yet"));
        }
        if !request.backup_id.is_empty() && request.sources.contains(source) {
            return find_backup(&backups, source, &request.backup_id).cloned();
        }

        backups.retain(|backup| request.at_ms.is_none_or(|at_ms| backup.at_ms <= at_ms));
        let empty_start_ms = state.empty_start_ms(source).filter(|_| request.at_ms.is_none()).unwrap_or(0);
        if is_lost && empty_start_ms > 0 {
            // Nobody has asked for the data of an earlier volume, which may be another app's.
            let is_current = |it: &Backup| {
                state.volumes.get(source).is_some_and(|record| it.provenance.is_of(record, it.at_ms))
            };
            backups.retain(|backup| is_current(backup) || !backup.is_of_earlier_volume(empty_start_ms));
            if backups.is_empty() {
                return Err(Rejection::NotFound(format!(
                    "the backups of {source} are all of an earlier volume of that name: choose one with --id"
                )));
            }
        }

        // A restore of a volume that has just started empty is meant to bring back its earlier data.
        let is_wanted = |backup: &&Backup| backup.is_good() && !(backup.is_blank && request.at_ms.is_none());
        let usable = || backups.iter().rfind(|it| it.is_good()).or(backups.iter().rfind(|it| !it.is_damaged));
        let Some(chosen) = backups.iter().rfind(is_wanted).or_else(usable) else {
            return Err(Rejection::NotFound(match backups.is_empty() {
                true => format!("volume {source} has no backup that old: its oldest is from {oldest}"),
                false => format!("those backups of {source} are damaged: see `nodectl backups ls {source}`"),
            }));
        };

        if !is_listed {
            self.notes
                .push(format!("the store has not been read yet, and may have newer backups of {source}"));
        }
        if let Some(newest) = backups.last().filter(|newest| *newest != chosen) {
            let hint = format!("--id {} restores it", newest.short_id());
            self.notes.push(match (newest.is_damaged, newest.is_foreign) {
                (true, _) => format!("a newer backup of {source} is damaged"),
                (_, true) => {
                    format!("a newer backup of {source} is from another copy of this cluster: {hint}")
                }
                _ => format!("a newer backup of {source} is of the volume as it started empty: {hint}"),
            });
        }

        let substitute = state.substitute_for_torn(self.store, &repository, chosen);
        if substitute.is_some() {
            self.notes.push(format!(
                "a newer backup of {source}, from {}, is torn: its files changed while they were read; --id {} \
                 restores it",
                format_time(chosen.at_ms, "UTC"),
                chosen.short_id()
            ));
        }
        let chosen = substitute.as_ref().unwrap_or(chosen);

        let id = chosen.short_id();
        if chosen.is_foreign {
            self.notes.push(format!("backup {id} of {source} is from another copy of this cluster"));
        }
        let is_replaced =
            state.volumes.get(source).is_some_and(|it| !chosen.provenance.is_of(it, chosen.at_ms));
        if is_replaced && request.at_ms.is_none() {
            self.notes
                .push(format!("backup {id} is from before {source} was created again, replaced or moved"));
        }
        if backups.iter().any(|other| other.size_bytes / 100 > chosen.size_bytes) {
            self.notes.push(format!(
                "backup {} is far smaller than another of {source}: see `nodectl backups ls {source}`",
                chosen.short_id()
            ));
        }
        if !chosen.consistency.is_consistent() {
            let consistent = backups.iter().rfind(|it| it.is_good() && it.consistency.is_consistent());
            let other = consistent.map(|it| format!("; an older one is, with --id {}", it.short_id()));
            self.notes.push(format!(
                "backup {id} of {source} is not as of one moment{}",
                other.unwrap_or_default()
            ));
        }
        Ok(chosen.clone())
    }

    fn choose_node(&self, target: &VolumeKey) -> Result<NodeId, Rejection> {
        let after = &self.after;
        let old = after.volumes.get(target).filter(|old| is_up(after, old.node));
        let beside =
            companions(after, target).into_iter().map(|other| other.node).find(|id| is_up(after, *id));
        let Some(id) = self.request.node.or(old.map(|old| old.node)).or(beside) else {
            return self.find_node(target);
        };

        let node = after.nodes.get(&id).filter(|node| is_up(after, id) && !node.witness);
        let node = node.ok_or_else(|| Rejection::Conflict("that node is down or is a witness".into()))?;
        // Data that nothing uses can be replaced where it is.
        let is_idle = old.is_some_and(|old| old.node == id && after.user_of(old).is_none());
        match obstacle(after, target, node).filter(|_| !is_idle) {
            Some(reason) => Err(Rejection::Conflict(format!("{reason}; nothing was restored"))),
            None => Ok(id),
        }
    }

    /// The best node on which the volume's instance could start.
    fn find_node(&self, target: &VolumeKey) -> Result<NodeId, Rejection> {
        let after = &self.after;
        let nodes = restore_candidates(after, target, &self.incoming);
        if let Some(node) = nodes.iter().find(|node| obstacle(after, target, node).is_none()) {
            return Ok(node.id);
        }
        let reason = nodes.first().and_then(|node| obstacle(after, target, node));
        let reason = reason.unwrap_or_else(|| "none accepts instances".to_owned());
        Err(Rejection::Conflict(format!("no node can take volume {target}: {reason}")))
    }

    fn check_companions(&mut self, replacement: &Replacement, all: &[Replacement]) -> Result<(), Rejection> {
        let target = &replacement.target;
        for other in companions(&self.after, target) {
            let key = &other.key;
            let is_older = |planned: &Replacement| {
                planned.target == *key
                    && !planned.starts_empty()
                    && planned.backup.at_ms + SAME_MOMENT_MS < replacement.backup.at_ms
            };
            if all.iter().any(is_older) {
                self.notes.push(format!(
                    "the backup of {key} is older than that of {target}: choose a common time with --at"
                ));
            }

            if !is_up(&self.after, other.node) {
                self.notes.push(format!("the instance of {target} also needs volume {key}, which is lost"));
            } else if other.node != replacement.node {
                return Err(Rejection::Conflict(format!(
                    "volume {target} must be on the node of {key}, since one instance mounts both"
                )));
            } else if !all.iter().any(|planned| planned.target == *key) {
                self.notes.push(format!(
                    "volume {key} of the same instance keeps its data; to restore both, name only the app"
                ));
            }
        }
        Ok(())
    }
}

/// The backup whose id begins with `id`.
///
/// # Errors
/// No backup has such an id, or several do.
pub fn find_backup<'a>(backups: &'a [Backup], volume: &VolumeKey, id: &str) -> Result<&'a Backup, Rejection> {
    let id = id.trim().to_ascii_lowercase();
    match backups.iter().filter(|backup| backup.id.starts_with(&id)).collect::<Vec<_>>()[..] {
        [one] => Ok(one),
        [] => Err(Rejection::NotFound(format!(
            "volume {volume} has no backup {id:?}: see `nodectl backups ls {volume}`"
        ))),
        _ => Err(Rejection::Invalid(format!("several backups of {volume} begin with {id:?}"))),
    }
}

/// The process that mounts `target`, and its memory. An app that does not exist finds the volume when it is
/// deployed.
fn owner(
    state: &ClusterState,
    source: &VolumeKey,
    target: &VolumeKey,
) -> Result<(ProcessName, u64), Rejection> {
    let app = state.app(&target.app);
    let releases = app.into_iter().flat_map(|app| state.current_releases(app));
    let mut processes = releases.flat_map(|release| &release.spec.processes);
    if let Some((name, spec)) =
        processes.find(|(_, spec)| spec.mounts_volume(&target.app, target.slot, target))
    {
        return Ok((name.clone(), spec.need().memory_bytes));
    }

    if app.is_some() && target != source && !state.volumes.contains_key(target) {
        return Err(Rejection::NotFound(format!(
            "app {} has no volume {}: add it to the manifest and deploy, then restore",
            target.app, target.name
        )));
    }
    let record = state.volumes.get(target).or_else(|| state.volumes.get(source));
    let fallback = || ProcessName::new("web").expect("a valid name");
    Ok((record.map_or_else(fallback, |record| record.process.clone()), 0))
}
