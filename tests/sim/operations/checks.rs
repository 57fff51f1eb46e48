//! The invariants of operations, checked after every commit and at the end of a run.
//!
//! | Name | Invariant |
//! |---|---|
//! | `lasts` | An operation never undoes a command that was accepted after its start, or loses an app's writes. |
//! | `resumes` | An app that an operation stops starts again, despite cordons, drains and quotas. |
//! | `all_or_nothing` | An operation ends done or undone. It waits for a person only after a loss. |
//! | `happened` | An operation that is done has had its effect, and the apps that it stopped serve. |
//! | `last_copy` | Data that exists once is deleted only at a user's request. |
//! | `kept` | A copy in the inventory ends before its expiry only with a consent that names it. |

use super::Operations;
use super::apps::{SHOP, image_of};
use super::disks::Data;
use super::effects::{DISK_FULL, attached_database};
use super::promises::{Promise, rows};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, InstanceId, ProcessName};
use nodectl_model::instance::Desired;
use nodectl_model::operation::project_rollout::State;
use nodectl_model::operation::{ACTIVE, Actor, Operation, Plan, Status};
use nodectl_scheduler::testing::key;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposer {
    User,
    Operation(String),
    Standby,
    /// The scheduler, an agent, or another of the leader's loops.
    Cluster,
}

#[derive(Clone, Debug)]
pub struct Violation {
    pub invariant: &'static str,
    pub message: String,
}

#[derive(Clone, Default)]
pub struct Checks {
    /// The first one.
    pub violation: Option<Violation>,
    /// Each with the ids of the operations that began before it.
    promises: Vec<(Promise, Vec<String>)>,
    /// The processes that have not served since an operation stopped them.
    interrupted: BTreeMap<(AppKey, ProcessName), Interruption>,
    /// Each volume that an operation has replaced or deleted, with its new data.
    replaced: Vec<(String, VolumeKey, Data)>,
    /// The apps that each operation has deployed.
    deployed: BTreeSet<(String, AppKey)>,
    /// The apps that a user has stopped.
    stopped: BTreeSet<AppKey>,
    rows: Data,
    /// A machine or the cluster's state was lost, so operations may need a person.
    pub has_loss: bool,
}

#[derive(Clone, Debug)]
struct Interruption {
    operation: String,
    instance: InstanceId,
    last_instance: InstanceId,
}

impl Proposer {
    pub fn actor(&self) -> Actor {
        match self {
            Proposer::Operation(id) => Actor { operation: Some(id.clone()) },
            _ => Actor::default(),
        }
    }
}

impl Checks {
    fn has_replaced(&self, operation: &str, matches: impl Fn(&VolumeKey) -> bool) -> bool {
        self.replaced.iter().any(|(id, key, _)| id == operation && matches(key))
    }

    fn fail(&mut self, invariant: &'static str, message: String) {
        self.violation.get_or_insert(Violation { invariant, message });
    }
}

impl Operations {
    /// Checks an accepted command.
    pub fn observe(&mut self, before: &ClusterState, after: &ClusterState, by: &Proposer, action: &Action) {
        for instance in after.instances_of(&key(SHOP)).filter(|instance| instance.id.0 > before.next_instance)
        {
            self.databases.connect(after, instance.id);
        }
        self.check_promises(after, by);
        self.check_rows(before, after);
        if let Some(message) = self.find_ended_copy(before, after, by, action) {
            self.checks.fail("kept", message);
        }
        self.checks.interrupted.retain(|(app, process), since| {
            let mut new = after.instances_of(app).filter(|it| it.id > since.last_instance);
            // A suspension can end before the scheduler has stopped the instance.
            let was_spared = after.app(app).is_some_and(|it| !it.stopped)
                && after
                    .instance(since.instance)
                    .is_some_and(|it| it.desired == Desired::Run && it.is_ready());
            after.app(app).is_some_and(|it| !it.removing)
                && !was_spared
                && !new.any(|it| it.process == *process && it.is_ready())
        });

        if *by == Proposer::User {
            return self.observe_user(after, action);
        }
        if !before.volumes.ptr_eq(&after.volumes)
            || !before.trash.ptr_eq(&after.trash)
            || before.nodes.len() != after.nodes.len()
        {
            self.check_copies(after, &self.valued_data(before));
            self.check_writes(before, after, by);
        }
        if let Proposer::Operation(id) = by {
            self.note_changes(before, after, id);
            if !active_ids(after).contains(id) && active_ids(before).contains(id) {
                self.check_result(after, &after.operation(id).expect("a finished operation is kept"));
            }
        }
    }

    fn observe_user(&mut self, after: &ClusterState, action: &Action) {
        if let Some(promise) = Promise::of(action, after) {
            self.promise(after, promise);
        }
        match action {
            Action::SetStopped { app, stopped: true } => {
                self.checks.stopped.insert(app.clone());
                self.checks.interrupted.retain(|(interrupted, _), _| interrupted != app);
            }
            Action::SetStopped { app, stopped: false } => self.checks.stopped.retain(|it| it != app),
            Action::RemoveNode { leaving: false, .. } | Action::Reincarnate { .. } => {
                self.checks.has_loss = true
            }
            _ => {}
        }
    }

    pub(super) fn promise(&mut self, state: &ClusterState, promise: Promise) {
        let earlier = active_ids(state);
        if !earlier.is_empty() && promise.is_kept(state, &self.disks) {
            self.checks.promises.push((promise, earlier));
        }
    }

    fn check_promises(&mut self, state: &ClusterState, by: &Proposer) {
        for (promise, earlier) in std::mem::take(&mut self.checks.promises) {
            if promise.is_kept(state, &self.disks) {
                self.checks.promises.push((promise, earlier));
            } else if let Proposer::Operation(id) = by
                && earlier.contains(id)
            {
                self.checks
                    .fail("lasts", format!("{}, and has undone {promise:?}", state.operation(id).unwrap()));
            }
        }
    }

    fn check_rows(&mut self, before: &ClusterState, after: &ClusterState) {
        self.checks.rows = rows(before, &self.disks).unwrap_or(self.checks.rows);
        if !Promise::Rows(self.checks.rows).is_kept(after, &self.disks) {
            self.checks.fail("lasts", "the shop's new database lacks commits".into());
        }
    }

    /// Only a restore or a failover may take writes out of a volume.
    fn check_writes(&mut self, before: &ClusterState, after: &ClusterState, by: &Proposer) {
        for (key, record) in before.volumes.iter().filter(|(key, _)| before.database(&key.app).is_none()) {
            let old = self.disks.read(record);
            let new = after.volumes.get(key).map(|record| self.disks.read(record));
            if new.is_some_and(|new| self.disks.includes(new, old)) {
                continue;
            }
            let is_allowed = match by {
                Proposer::Operation(id) => is_restore(before, id),
                Proposer::Standby => {
                    before.outage_of(record.node).is_some()
                        && new.is_some_and(|new| self.disks.includes(old, new))
                }
                Proposer::User | Proposer::Cluster => before.app(&key.app).is_some_and(|app| app.discard),
            };
            if !is_allowed {
                self.checks.fail(
                    "lasts",
                    format!("{by:?} has lost writes to {key}: it had {old:?}, and has {new:?}"),
                );
            }
        }
    }

    /// The data of the live volumes and of the protected trash.
    pub(super) fn valued_data(&self, state: &ClusterState) -> Vec<(VolumeKey, Data)> {
        let protected = state.trash.values().filter(|it| it.is_protected).map(|it| &it.record);
        let records = state.volumes.values().map(|record| &**record).chain(protected);
        let reachable = records.filter(|record| state.nodes.contains_key(&record.node));
        reachable.map(|record| (record.key.clone(), self.disks.read(record))).collect()
    }

    pub(super) fn check_copies(&mut self, state: &ClusterState, valued: &[(VolumeKey, Data)]) {
        if let Some((key, data)) = valued.iter().find(|(_, data)| !self.disks.has_copy(state, *data)) {
            self.checks.fail("last_copy", format!("no copy of {key} has {data:?} any more"));
        }
    }

    /// Notes the apps that the operation has stopped or deployed, and the volumes that it has replaced.
    fn note_changes(&mut self, before: &ClusterState, after: &ClusterState, id: &str) {
        let runs = |state: &ClusterState, app: &AppKey, instance: InstanceId| {
            state.app(app).is_some_and(|app| !app.stopped)
                && state.instance(instance).is_some_and(|it| it.desired == Desired::Run)
        };
        // The world's other apps have faults of their own.
        for instance in
            before.instances().filter(|it| it.is_ready() && !it.app.app.as_str().starts_with("app-"))
        {
            // A restore cancels an app's first rollout, which its undo does not repeat.
            let is_new = before.app(&instance.app).is_some_and(|app| app.serving.is_none());
            if is_new && is_restore(before, id) {
                continue;
            }
            if runs(before, &instance.app, instance.id) && !runs(after, &instance.app, instance.id) {
                let since = Interruption {
                    operation: id.into(),
                    instance: instance.id,
                    last_instance: InstanceId(after.next_instance),
                };
                self.checks.interrupted.insert((instance.app.clone(), instance.process.clone()), since);
            }
        }
        for key in before.volumes.keys().chain(after.volumes.keys()) {
            let new = after.volumes.get(key);
            if new != before.volumes.get(key) {
                let data = new.map(|record| self.disks.read(record)).unwrap_or_default();
                self.checks.replaced.push((id.into(), key.clone(), data));
            }
        }
        if let Some(image) = self.projects.images.get(id) {
            let apps = after.apps.keys().filter(|app| image_of(after, app).as_ref() == Some(image));
            self.checks.deployed.extend(apps.map(|app| (id.to_owned(), app.clone())));
        }
    }

    fn check_result(&mut self, state: &ClusterState, operation: &Operation) {
        let description = describe(operation);
        if operation.status == Status::Undone && !self.is_undone(state, operation) {
            self.checks.fail("all_or_nothing", format!("changes remain, although {description}"));
        }
        if operation.status != Status::Done {
            return;
        }

        if !self.has_happened(state, operation) {
            self.checks.fail("happened", format!("the effect is missing, although {description}"));
        }
        let down = self.checks.interrupted.iter().find(|(_, since)| since.operation == operation.id);
        if let Some(((app, process), _)) = down.filter(|_| !self.checks.has_loss) {
            self.checks.fail("happened", format!("{app}/{process} does not serve, although {description}"));
        }
    }

    fn has_happened(&self, state: &ClusterState, operation: &Operation) -> bool {
        let id = &operation.id;
        match &operation.plan {
            Plan::ProjectRollout(plan) => plan.services.iter().all(|service| {
                service.state == State::Skipped
                    || self.checks.deployed.contains(&(id.clone(), operation.app_key(&service.app)))
            }),
            Plan::ProjectData(plan) if plan.is_restore => plan.backup.volumes.iter().all(|volume| {
                let key =
                    VolumeKey { app: key(&volume.service), name: volume.name.clone(), slot: volume.slot };
                self.checks.replaced.contains(&(id.clone(), key, self.disks.backups[&volume.backup_id]))
            }),
            Plan::ProjectData(_) => self.projects.newest_backup.as_ref().is_some_and(|backup| {
                backup.id == *id
                    && backup.volumes.iter().all(|it| self.disks.backups.contains_key(&it.backup_id))
            }),
            Plan::DatabaseReplacement(plan) => {
                attached_database(state).is_none_or(|it| it.id == plan.target_id)
            }
            Plan::DatabasePassword(plan) => {
                let server = &self.databases.servers[&plan.database_id];
                server.password == *id && server.temporary_logins.is_empty()
            }
            Plan::NodeRestart(plan) => {
                plan.sha256.as_ref().is_none_or(|new| self.binaries.values().any(|it| it == new))
            }
            Plan::DataRollback(plan) => {
                let serving = state.app(&operation.app_key(&plan.app)).and_then(|app| app.serving);
                serving.is_some_and(|release| release.0 == plan.release)
            }
            Plan::NodeLeave(plan) => !state.nodes.contains_key(&plan.node),
            Plan::VolumeMove(plan) => plan.keys().all(|key| self.checks.has_replaced(id, |it| it == key)),
        }
    }

    fn is_undone(&self, state: &ClusterState, operation: &Operation) -> bool {
        match &operation.plan {
            Plan::DatabaseReplacement(plan) => {
                !self.databases.servers[&plan.source_id].is_closed
                    && attached_database(state).is_none_or(|it| it.id == plan.source_id)
                    && state.app(&operation.app_key(&plan.target)).is_none_or(|app| app.removing)
            }
            Plan::DatabasePassword(plan) => {
                let server = &self.databases.servers[&plan.database_id];
                server.password != operation.id && server.temporary_logins.is_empty()
            }
            _ => !self.checks.has_replaced(&operation.id, |_| true),
        }
    }

    /// Whether a user has stopped its database, or a disk has filled up after a restore began to replace the data.
    fn may_be_blocked(&self, state: &ClusterState, operation: &Operation) -> bool {
        let is_stopped = |app: &AppKey| state.database(app).is_some() && self.checks.stopped.contains(app);
        let is_piecemeal = matches!(&operation.plan, Plan::ProjectData(plan) if plan.swap.as_ref().is_none_or(|it| it.is_in_place));
        operation.apps().iter().any(is_stopped) || (is_piecemeal && operation.error().contains(DISK_FULL))
    }

    /// The first invariant that would be broken if the run ended now.
    pub fn unfinished(&self, state: &ClusterState) -> Option<Violation> {
        let violation = |invariant, message| Some(Violation { invariant, message });
        if let Some(operation) =
            state.active_operations().find(|it| it.is_advancing() && !self.may_be_blocked(state, it))
        {
            return violation("all_or_nothing", describe(&operation));
        }
        if self.checks.has_loss || state.active_operations().any(|it| self.may_be_blocked(state, &it)) {
            return None;
        }

        let blocked = state.active_operations().next().map(|operation| describe(&operation));
        if let Some(((app, process), since)) = self.checks.interrupted.first_key_value() {
            let operation = describe(&state.operation(&since.operation).unwrap());
            return violation("resumes", format!("{app}/{process} has not started again: {operation}"));
        }
        if let Some(description) = blocked {
            return violation("all_or_nothing", description);
        }

        let database = attached_database(state)?;
        if state.instances_of(&key(SHOP)).next().is_some() && !self.databases.is_in_use(state, database) {
            let server = &self.databases.servers[&database.id];
            return violation("happened", format!("the shop cannot log in to {}: {server:?}", database.key));
        }
        None
    }
}

/// Reads only the keys, which is much faster than parsing the records.
fn active_ids(state: &ClusterState) -> Vec<String> {
    state.settings_under(ACTIVE).filter_map(|(key, _)| key.rsplit('/').next()).map(str::to_owned).collect()
}

fn is_restore(state: &ClusterState, id: &str) -> bool {
    state.operation(id).is_some_and(|it| it.plan.kind() == "project-restore")
}

fn describe(operation: &Operation) -> String {
    format!(
        "{operation} (waiting: {:?}, error: {:?}, notes: {:?})",
        operation.waiting,
        operation.error(),
        operation.notes
    )
}
