//! Stores operations in the settings, under `PREFIX/TENANT/ID`. Finished ones have their own prefix, so that a
//! check for conflicts reads only the few active ones.

use super::{Operation, Plan, Status, Step};
use crate::ClusterState;
use crate::cluster::records::{OPERATION, Record, Unreadable};
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, NodeName, TenantName};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub const ACTIVE: &str = "operation/active/";
pub const FINISHED: &str = "operation/finished/";
/// An active operation's encrypted input, its suspensions and overrides, and the request to cancel it.
pub const DATA: &str = "operation/data/";
/// Written with every new operation, so that concurrent requests cannot pass the checks together.
pub const START_KEY: &str = "operation/start";

const KEPT_FOR: Duration = Duration::from_hours(7 * 24);
/// For each tenant, and for the cluster.
const KEPT_MAX: usize = 50;
/// A large input is stored before its operation, with a few commands.
const STAGING_TIME: Duration = Duration::from_mins(5);

pub static CANCELLATION: Record<Cancellation> = Record::new(DATA);

/// A request to cancel. It has its own key, because only the leader writes an advancing operation's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cancellation {
    pub by: String,
    pub abandons: bool,
}

impl Operation {
    pub fn key(&self, prefix: &str) -> String {
        format!("{prefix}{}/{}", self.tenant.as_ref().map_or("_cluster", TenantName::as_str), self.id)
    }

    pub fn input_prefix(&self) -> String {
        format!("{}/input/", self.key(DATA))
    }

    pub fn cancellation_key(&self) -> String {
        format!("{}/cancel", self.key(DATA))
    }

    /// The changes that store it, unless another writer has changed it since it was read.
    pub fn write<S>(&self, state: &ClusterState) -> Vec<SettingChange<S>> {
        let (value, parts) = self.split(state);
        if self.finished_at.is_none() {
            let record = SettingChange::set(self.key(ACTIVE), value).if_version(self.version);
            return std::iter::once(record).chain(parts).collect();
        }

        let mut changes = vec![
            SettingChange::remove(self.key(ACTIVE)).if_version(self.version),
            SettingChange::remove(self.cancellation_key()),
            SettingChange::set(self.key(FINISHED), value),
        ];
        changes.extend(parts);
        let data = format!("{}/", self.key(DATA));
        changes.extend(
            state.settings_under(&data).map(|(part, _)| SettingChange::remove(format!("{data}{part}"))),
        );
        changes
    }
}

impl ClusterState {
    pub fn active_operations(&self) -> impl Iterator<Item = Operation> {
        self.operations_under(ACTIVE)
    }

    /// The newest first.
    pub fn operations(&self) -> Vec<Operation> {
        let mut all: Vec<Operation> =
            self.active_operations().chain(self.operations_under(FINISHED)).collect();
        all.sort_by_key(|operation| std::cmp::Reverse(operation.started_at));
        all
    }

    pub fn operation(&self, id: &str) -> Option<Operation> {
        let mut all = self.settings_under(ACTIVE).chain(self.settings_under(FINISHED));
        let (name, setting) = all.find(|(key, _)| key.rsplit('/').next() == Some(id))?;
        self.read_operation(name, setting)
    }

    /// # Errors
    /// An active operation of the tenant, or of the cluster for `None`, is unreadable. It may hold any subject.
    pub fn require_readable_operations(&self, tenant: Option<&TenantName>) -> Result<(), Unreadable> {
        let owner = tenant.map_or("_cluster", TenantName::as_str);
        self.require_readable(&OPERATION.keys, &format!("{ACTIVE}{owner}/"))
    }

    pub fn operation_on_app(&self, key: &AppKey) -> Option<Operation> {
        self.active_operations().find(|operation| operation.apps().contains(key))
    }

    pub fn operation_on_node(&self, name: &NodeName) -> Option<Operation> {
        self.active_operations().find(|it| it.tenant.is_none() && it.plan.subject() == name.as_str())
    }

    pub fn cancellation_of(&self, operation: &Operation) -> Option<Cancellation> {
        self.readable(&CANCELLATION, &operation.cancellation_key())
    }

    /// The Raft ids of the servers that give up their votes, because they are about to be removed.
    pub fn departing_servers(&self) -> BTreeSet<u64> {
        let departing =
            self.active_operations().filter_map(|operation| match (&operation.plan, operation.step()) {
                (Plan::NodeLeave(leave), Some(Step::MoveVote | Step::RemoveNode)) => {
                    self.nodes.get(&leave.node)?.raft_id
                }
                _ => None,
            });
        departing.map(|id| id.0).collect()
    }

    /// The changes that delete old finished operations, and data that has no operation.
    pub fn expired_operations(&self, now: Timestamp) -> Vec<SettingChange> {
        let mut expired = Vec::new();
        let mut counts = BTreeMap::new();
        let mut projects = BTreeSet::new();
        for operation in self.operations() {
            let Some(finished_at) = operation.finished_at else { continue };
            let count = counts.entry(operation.tenant.clone()).or_insert(0);
            *count += 1;

            // The project's next deploy runs the one-shot services that its latest rollout has skipped, and
            // its backups take the order of the services from there.
            let has_order = matches!(&operation.plan, Plan::ProjectRollout(plan)
                if plan.services.iter().any(|service| !service.waits_for.is_empty()));
            let is_needed = matches!(operation.plan, Plan::ProjectRollout(_))
                && projects.insert((operation.tenant.clone(), operation.plan.subject().to_owned()))
                && (has_order || operation.status != Status::Done)
                && operation.apps().iter().any(|app| self.app(app).is_some());
            if !is_needed && (*count > KEPT_MAX || now.since(finished_at) > KEPT_FOR) {
                expired.push(operation.key(FINISHED));
            }
        }

        for (key, setting) in self.settings_under(DATA) {
            let has_operation = self.settings_under(ACTIVE).any(|(active, _)| key.starts_with(active));
            let may_be_staged = key.contains("/input/") && now.since(setting.updated_at) < STAGING_TIME;
            if !has_operation && !may_be_staged {
                expired.push(format!("{DATA}{key}"));
            }
        }
        expired.extend(self.orphaned_parts());
        expired.into_iter().map(SettingChange::remove).collect()
    }

    fn operations_under(&self, prefix: &'static str) -> impl Iterator<Item = Operation> {
        self.settings_under(prefix).filter_map(|(name, setting)| self.read_operation(name, setting))
    }
}
