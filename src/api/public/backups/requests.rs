//! Turns requests to run, verify, restore and remove backups into queued operations.

use super::select::Selector;
use super::show;
use crate::public::cluster::backup::describe_omitted_artifact;
use crate::public::cluster::nodes;
use crate::public::dry_runs::{forecast, listed, stored_work};
use crate::public::workloads::storage::layer_files::mounts_any;
use crate::public::workloads::storage::volumes::shared_by;
use crate::{Api, Fault, StoreError, auth};
use nodectl_base::clock;
use nodectl_controller::backups::operation::{Operation, Task, enqueue};
use nodectl_controller::backups::restore::{self, Plan, find_backup};
use nodectl_controller::backups::retention::reached_manual_limit;
use nodectl_controller::backups::series::Series;
use nodectl_controller::backups::{is_reading_store, take_group};
use nodectl_images::registry::catalog;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::{Store, Subject};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::database::VOLUME;
use nodectl_model::instance::Instance;
use nodectl_proto::v1;
use nodectl_scheduler::volume_move::companions;
use std::collections::BTreeSet;
use std::time::Duration;

/// Bounds the retries after losing a race with another request.
pub(super) const ATTEMPTS: u32 = 16;
/// A summary counts more volumes than these.
const NAMED_MAX: usize = 4;
/// Well below a client's timeout.
const CATALOGUE_WAIT: Duration = Duration::from_secs(10);

pub(super) type Planner<'a> = &'a (dyn Fn(&ClusterState) -> Result<Plan, Fault> + Send + Sync);

impl Api {
    /// Gives the leader some time to read the store, so that a command which follows a rebuild or `backups set`
    /// finds the newest backups.
    pub(in crate::public) async fn await_catalogues(&self) -> Result<(), Fault> {
        self.await_backup_loop(is_reading_store).await
    }

    /// Gives the leader some time to start the built-in store, so that a backup may follow the first volume's deploy.
    pub(in crate::public) async fn await_built_in_store(&self) -> Result<(), Fault> {
        if self.is_dry_run || !self.host.has_built_in_store() {
            return Ok(());
        }
        self.await_backup_loop(ClusterState::needs_built_in_store).await
    }

    async fn await_backup_loop(&self, has_work: fn(&ClusterState) -> bool) -> Result<(), Fault> {
        let mut watch = self.store.watch();
        let mut is_pending = has_work(&self.view(false).await?.state);
        let wait = async {
            while is_pending {
                is_pending = watch.changed().await.is_some() && has_work(&self.store.view().state);
            }
        };
        let _ = tokio::time::timeout(CATALOGUE_WAIT, wait).await;
        Ok(())
    }

    /// Queues the tasks that `plan` finds in the latest state. A dry run only describes them.
    pub(super) async fn queue_backup_work(
        &self,
        is_dry_run: bool,
        plan: Planner<'_>,
    ) -> Result<v1::BackupOperations, Fault> {
        let mut attempt = 1;
        loop {
            let state = self.view(false).await?.state;
            let Plan { tasks, mut notes } = plan(&state)?;
            let restored = restored_volumes(&tasks);
            let is_replaced = |instance: &Instance| mounts_any(&state, instance, &restored);
            let warnings = self.replacement_warnings(&state, &is_replaced).await;
            if self.is_dry_run {
                forecast::add_warnings(warnings);
            } else {
                notes.extend(warnings);
            }
            if self.is_dry_run {
                forecast::add_effects(
                    tasks.iter().flat_map(|task| stored_work::of_backup_task(&state, task)),
                );
                forecast::depend_on(tasks.iter().flat_map(Task::subjects).filter_map(|it| it.app().cloned()));
            }
            let new_id = || if is_dry_run { String::new() } else { format!("{:016x}", clock::random_u64()) };
            let (operations, changes) = enqueue(&state, tasks, new_id, self.store.now().unix_ms)?;

            if !is_dry_run && !operations.is_empty() {
                match self.store.propose(&self.by(), Action::ChangeSettings(changes)).await {
                    Err(StoreError::Rejected(Rejection::Conflict(_))) if attempt < ATTEMPTS => {
                        attempt += 1;
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                    Ok(_) => {}
                }
            }

            let show = |operation: &Operation| show::operation(&state, operation);
            return Ok(v1::BackupOperations { operations: operations.iter().map(show).collect(), notes });
        }
    }
}

fn restored_volumes(tasks: &[Task]) -> Vec<VolumeKey> {
    let mut volumes = Vec::new();
    for task in tasks {
        if let Task::Restore(replacements) = task {
            volumes.extend(replacements.iter().map(|it| it.target.clone()));
        }
    }
    volumes
}

pub(super) fn back_up(state: &ClusterState, selector: &Selector, now_ms: u64) -> Result<Plan, Fault> {
    let store = active_store(state)?;
    let (mut plan, mut subjects) = (Plan::default(), Vec::new());

    let mut selected = selector.find(state)?;
    if selector.name.is_some() {
        // The volumes of an instance are of most use as of one moment.
        let keys = selected.iter().filter_map(Subject::volume);
        let beside = keys.flat_map(|key| companions(state, key)).map(|other| Subject::Volume(other.key));
        let beside: BTreeSet<Subject> = beside
            .filter(|other| {
                !selected.contains(other) && !state.backup_policy(&store, other).spec.is_opted_out
            })
            .collect();
        if let Some(names) = listed(beside.iter()) {
            plan.notes
                .push(format!("this also backs up {names}, so that an instance's volumes are of one moment"));
        }
        selected.extend(beside);
    }

    for subject in selected {
        let series = Series::of(state, &store, &subject, now_ms);
        let backups = state.catalogue(&series.repository);
        if series.is_deleted() || series.is_standby {
            continue;
        }

        if series.policy.spec.is_opted_out && selector.name.is_none() {
            plan.notes.push(format!("{} is left out: its manifest has backup = false", subject.qualified()));
        } else if let Some(limit) = reached_manual_limit(&backups, auth::is_administrator(), now_ms) {
            return Err(Fault::Conflict(format!(
                "{subject} has {limit} manual backups, which is the limit: most expire within two days, and \
                 scheduled backups continue"
            )));
        } else {
            subjects.push(subject);
        }
    }
    if subjects.is_empty() {
        return Err(Fault::Conflict("there is nothing to back up: see `nodectl backups show`".into()));
    }

    let volumes: Vec<&VolumeKey> = subjects.iter().filter_map(Subject::volume).collect();
    forecast::set_summary(match volumes.len() {
        0 => "Backs up the cluster's apps, secrets and images.".to_owned(),
        1..=NAMED_MAX => format!("Backs up {}.", listed(volumes.into_iter()).unwrap_or_default()),
        count => format!("Backs up {count} volumes."),
    });

    // A restored cluster needs the app and the secrets that go with the data.
    let is_outdated = state.repository(&store, &Subject::Cluster).fingerprint != state.recovery_fingerprint();
    let has_cluster = state.backs_up_state_to(&store);
    if selector.sees_cluster && selector.app.is_some() && has_cluster && is_outdated {
        subjects.insert(0, Subject::Cluster);
    }

    if subjects.contains(&Subject::Cluster) {
        plan.notes.extend(catalog::artifacts(state).iter().map(|name| describe_omitted_artifact(name)));
    }

    while !subjects.is_empty() {
        plan.tasks.push(Task::BackUp(take_group(state, &mut subjects)));
    }
    Ok(plan)
}

pub(super) fn verify(state: &ClusterState, selector: &Selector) -> Result<Plan, Fault> {
    let store = known_store(state)?;
    let mut plan = verify_databases(state, selector);
    let is_database = selector.app.as_ref().is_some_and(|app| state.postgres(app).is_some());
    let mut subjects = if is_database { Vec::new() } else { selector.find(state)? };
    subjects.retain(|subject| {
        let repository = state.repository(&store, subject);
        repository.count > 0 || !repository.damage.is_empty()
    });

    plan.tasks.extend(subjects.into_iter().map(Task::Verify));
    if plan.tasks.is_empty() {
        let general = || "there are no backups to verify: see `nodectl backups show`".to_owned();
        return Err(Fault::NotFound(plan.notes.pop().unwrap_or_else(general)));
    }
    Ok(plan)
}

fn verify_databases(state: &ClusterState, selector: &Selector) -> Plan {
    let mut plan = Plan::default();
    for database in state.databases.values().filter(|database| database.is_archived()) {
        let volume = VolumeKey { app: database.key.clone(), name: VOLUME.into(), slot: 1 };
        if selector.contains(&Subject::Volume(volume.clone())) {
            plan.tasks.push(Task::VerifyDatabase(volume));
        }
    }
    plan
}

pub(super) fn remove(
    state: &ClusterState,
    selector: &Selector,
    request: &v1::RemoveBackupsRequest,
) -> Result<Plan, Fault> {
    let store = active_store(state)?;
    let key = selector.find_one(state)?;
    let subject = Subject::Volume(key.clone());
    let backups = state.catalogue(&state.repository(&store, &subject));

    let ids: Vec<String> = match (request.backup_id.trim(), request.all) {
        ("", true) => backups.iter().map(|backup| backup.id.clone()).collect(),
        ("", false) | (_, true) => return Err(Fault::Invalid("give either --id or --all".into())),
        (id, false) => vec![find_backup(&backups, &key, id)?.id.clone()],
    };
    if ids.is_empty() {
        return Err(Fault::NotFound(format!("volume {key} has no backups")));
    }
    Ok(Plan { tasks: vec![Task::Remove { subject, ids }], notes: Vec::new() })
}

pub(super) fn restore(
    state: &ClusterState,
    selector: &Selector,
    request: &v1::RestoreBackupRequest,
) -> Result<Plan, Fault> {
    restore_except(state, selector, request, &[])
}

/// Leaves out the volumes in `promoted`, which a standby replaces.
pub(super) fn restore_except(
    state: &ClusterState,
    selector: &Selector,
    request: &v1::RestoreBackupRequest,
    promoted: &[VolumeKey],
) -> Result<Plan, Fault> {
    let is_lost = request.lost || !request.lost_node.is_empty();
    if (is_lost || !request.node.is_empty()) && !auth::is_administrator() {
        return Err(Fault::Denied("--lost and --node are only for cluster administrators".into()));
    }
    let store = known_store(state)?;

    let names_one = selector.name.is_some() || !request.to.is_empty() || !request.backup_id.is_empty();
    let of_members = if is_lost { None } else { member_restore(state, selector, request) };
    let mut sources = if let Some(chosen) = &of_members {
        vec![chosen.source.clone()]
    } else if is_lost && !names_one {
        lost_volumes(state, selector, &request.lost_node)?
    } else if names_one || selector.app.is_none() {
        vec![selector.find_one(state)?]
    } else {
        volumes_of_app(state, selector)?
    };
    sources.retain(|key| !promoted.contains(key));

    let node = Some(&request.node).filter(|name| !name.is_empty()).map(|name| nodes::find(state, name));
    let to = sources.first().map(|source| destination(state, source, &request.to)).transpose()?.flatten();
    let request = restore::Request {
        at_ms: request.at_ms,
        backup_id: request.backup_id.trim().to_owned(),
        to: to.or(of_members.and_then(|chosen| chosen.target)),
        node: node.transpose()?.map(|node| node.id),
        is_best_effort: is_lost,
        store: request.source.clone(),
        sources,
    };
    if let Some(target) = &request.to {
        state.check_not_member_data(&target.app)?;
    }
    let mut plan = restore::plan(state, &store, &request)?;

    for task in &plan.tasks {
        let Task::Restore(replacements) = task else { continue };
        // Every other member would follow the empty volume.
        let is_member = |key: &VolumeKey| state.valkey_with_roles(&key.app).is_some();
        if let Some(empty) = replacements.iter().find(|it| it.starts_empty() && is_member(&it.target)) {
            return Err(Fault::NotFound(format!(
                "volume {} has no backup: its member gets the data of the others",
                empty.source
            )));
        }
        for it in replacements.iter().filter(|it| it.source == it.target) {
            plan.notes.extend(state.describe_newer_copies(&it.source, it.backup.at_ms, state.now));
        }
    }
    for key in request.sources.iter().filter(|_| request.to.is_none() && !is_lost) {
        let sharers: Vec<String> = state.sharers_of(key).iter().map(|app| app.key.to_string()).collect();
        if sharers.len() > 1 {
            plan.notes
                .push(format!("volume {key} is shared, so restoring it restarts {}", sharers.join(", ")));
        }
    }
    Ok(plan)
}

/// The volumes of a restore that names a Valkey with roles, but none of its members.
struct MemberRestore {
    source: VolumeKey,
    /// `None` for the source's own volume.
    target: Option<VolumeKey>,
}

/// One member takes the backup, and the others then follow it.
fn member_restore(
    state: &ClusterState,
    selector: &Selector,
    request: &v1::RestoreBackupRequest,
) -> Option<MemberRestore> {
    let database = state.valkey_with_roles(selector.app.as_ref()?)?;
    if selector.slot.is_some() || selector.name.as_ref().is_some_and(|name| name != VOLUME) {
        return None;
    }

    let id = request.backup_id.trim();
    let mut backups = state.member_backups(database).into_iter();
    let named = backups.find(|(_, backup)| !id.is_empty() && backup.id.starts_with(id)).map(|(key, _)| key);
    // If none fits, the plan says so of the newest.
    let source = named
        .or_else(|| state.last_backed_up_member(database, request.at_ms))
        .or_else(|| state.last_backed_up_member(database, None))?;
    let available = state.volumes_of(&database.key).filter(|record| !state.is_volume_lost(record));
    let target = available.max_by_key(|record| record.key == source).map(|record| record.key.clone());
    Some(MemberRestore { target: target.filter(|target| *target != source), source })
}

fn lost_volumes(state: &ClusterState, selector: &Selector, node: &str) -> Result<Vec<VolumeKey>, Fault> {
    let only = match node {
        "" => None,
        name => Some(nodes::find(state, name).map_err(|fault| {
            Fault::NotFound(format!("{fault}; for a node that was removed, give --lost without a name"))
        })?),
    };
    if let Some(node) = only.filter(|node| node.status == NodeStatus::Up) {
        return Err(Fault::Conflict(format!("node {} is up, so its volumes are not lost", node.name)));
    }

    let is_lost = |key: &&VolumeKey| {
        // A member gets its data from the others, whose data a restore would replace too.
        if state.valkey_with_roles(&key.app).is_some() {
            return false;
        }
        state.volumes.get(*key).is_some_and(|record| match only {
            Some(node) => record.node == node.id,
            None => state.nodes.get(&record.node).is_none_or(|node| node.status != NodeStatus::Up),
        })
    };
    let found = selector.find(state)?;
    let lost: Vec<VolumeKey> = found.iter().filter_map(Subject::volume).filter(is_lost).cloned().collect();
    if lost.is_empty() {
        return Err(Fault::NotFound("no volume is on a lost node: see `nodectl volume ls`".into()));
    }
    Ok(lost)
}

/// The app's volumes that are backed up or, if it has none left, those that it had.
fn volumes_of_app(state: &ClusterState, selector: &Selector) -> Result<Vec<VolumeKey>, Fault> {
    let store = known_store(state)?;
    let mut shared = selector.app.iter().flat_map(|app| shared_by(state, app));
    let is_backed_up =
        |key: &VolumeKey| !state.backup_policy(&store, &Subject::Volume(key.clone())).spec.is_opted_out;
    if let Some(key) = shared.find(|key| is_backed_up(key) && auth::check_app(&key.app).is_err()) {
        return Err(Fault::Denied(format!(
            "the app also uses the shared volume {key}, which you may not restore: name each volume to restore"
        )));
    }

    let mut found = selector.find(state)?;
    found.retain(|subject| !state.backup_policy(&store, subject).spec.is_opted_out);

    let mut keys: Vec<VolumeKey> = found.iter().filter_map(Subject::volume).cloned().collect();
    if keys.iter().any(|key| state.volumes.contains_key(key)) {
        keys.retain(|key| state.volumes.contains_key(key));
    }
    if keys.is_empty() {
        return Err(Fault::NotFound(
            "that app has no volume with backups: see `nodectl backups show`".into(),
        ));
    }
    Ok(keys)
}

/// Reads and authorizes `--to`, which is always in the tenant of the source. A name or slot that it leaves out is
/// the source's, or the target's only slot.
fn destination(state: &ClusterState, source: &VolumeKey, text: &str) -> Result<Option<VolumeKey>, Fault> {
    let Selector { app, name, slot, .. } = Selector::read(source.app.tenant.as_str(), text, false)?;
    let Some(app) = app else { return Ok(None) };
    let name = name.unwrap_or_else(|| source.name.clone());

    // The name becomes a directory on a node, and no manifest has checked it.
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.len() > 40 || !name.chars().all(is_plain) || name.starts_with('-') || slot == Some(0) {
        return Err(Fault::Invalid(format!("invalid volume {text:?}: use APP/NAME or APP/NAME.SLOT")));
    }

    let slots: Vec<u32> = state
        .volumes_of(&app)
        .filter(|record| record.key.name == name)
        .map(|record| record.key.slot)
        .collect();
    let slot = match (slot, &slots[..]) {
        (Some(slot), _) | (None, &[slot]) => slot,
        (None, []) => 1,
        (None, _) => {
            return Err(Fault::Invalid(format!(
                "{text} has several slots: name one, such as {app}/{name}.1"
            )));
        }
    };
    Ok(Some(VolumeKey { app, name, slot }).filter(|key| key != source))
}

fn known_store(state: &ClusterState) -> Result<Store, Fault> {
    state.backup_store().ok_or_else(|| {
        Fault::Conflict(
            "there is no backup store: an administrator sets one with `nodectl backups set`".into(),
        )
    })
}

fn active_store(state: &ClusterState) -> Result<Store, Fault> {
    state.check_outside_effect("make or delete backups")?;
    Some(known_store(state)?).filter(|store| store.is_on).ok_or_else(|| {
        Fault::Conflict("backups are off: an administrator turns them on with `nodectl backups set`".into())
    })
}
