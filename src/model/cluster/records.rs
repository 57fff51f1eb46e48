//! The types of the JSON records in the settings, and the handling of those that cannot be read.
//!
//! A record is unreadable if a newer version or a fault wrote it. That is not the same as absent:
//!
//! - A *kept* record holds something that a user gave, or that cannot be observed again. While it is
//!   unreadable, it is not overwritten, its limits count as the strictest, and `cluster show` names it.
//!   `cluster record rm` removes it.
//! - Any other record holds progress or an observation. Its loop starts again, and replaces it.
//!
//! Other crates declare their types in the same way; `api` has the list of all kept ones, in its `records.rs`.
//! [`ClusterState::check_records`] knows only those of this crate, so other code must call
//! [`ClusterState::read`] before it changes a record.

use super::features::{LEVEL_4, LEVEL_5};
use super::node::quarantine;
use super::services;
use super::settings::ownership;
use super::settings::{Setting, SettingChange, SettingOp};
use crate::app::backup::drill;
use crate::app::{priority, uptest};
use crate::command::{Action, Rejection};
use crate::dependencies::requests;
use crate::ids::{NodeId, TenantName};
use crate::ingress::{certificates, controls};
use crate::task::job;
use crate::tenant::change::TenantChange;
use crate::tenant::{self, network, quota, self_service};
use crate::time::Timestamp;
use crate::{ClusterState, address, backup, database, dns, edge, forge, operation, sign_in, stack, task};
use Owner::{App, AppAt, AppInField, AppSince, Cluster, Tenant, TenantOf, TenantWithAppInField, Transient};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;

pub use ownership::Owner;

/// Declares the records of a crate, and `KEPT`. The keys are a prefix that ends in `/`, or one whole key.
/// `where` selects among the keys of a prefix, by their rest. `=>` names their [`Owner`]s, unless this crate does.
#[macro_export]
macro_rules! records {
    (
        kept { $(
            $visibility:vis $name:ident: $type:ty = $keys:expr $(, where $filter:expr)? $(=> $($owner:expr),+)?;
        )* }
        $(replaceable { $(
            $other_visibility:vis $other:ident: $other_type:ty = $other_keys:expr $(=> $($other_owner:expr),+)?;
        )* })?
    ) => {
        $($visibility static $name: $crate::cluster::records::Record<$type> =
            $crate::cluster::records::Record::owned($keys, &[$($($owner),+)?])$(.only($filter))?;)*
        $($($other_visibility static $other: $crate::cluster::records::Record<$other_type> =
            $crate::cluster::records::Record::owned($other_keys, &[$($($other_owner),+)?]);)*)?
        pub static KEPT: &[&$crate::cluster::records::Keys] = &[$(&$name.keys),*];
    };
}

/// As [`records!`], and collects the owners in `AREAS`. `areas` adds the keys that follow an app or a tenant but have
/// no type here, because `apply` must know them. An area may contain a narrower one; both then apply.
macro_rules! records_and_areas {
    (
        areas { $($area:expr => $($area_owner:expr),+;)* }
        $($section:ident { $(
            $visibility:vis $name:ident: $type:ty = $keys:expr $(, where $filter:expr)? => $($owner:expr),+;
        )* })*
    ) => {
        records! { $($section { $($visibility $name: $type = $keys $(, where $filter)?;)* })* }
        pub(super) const AREAS: &[(&str, &[Owner])] =
            &[$($(($keys, &[$($owner),+]),)*)* $(($area, &[$($area_owner),+]),)*];
    };
}

records_and_areas! {
    areas {
        crate::app::former_name::RECORDS => App;
        crate::app::membership::FORMER_PROJECTS => Tenant;
        crate::app::secret::private_values::APP_RECORDS => App;
        crate::app::secret::private_values::SET_RECORDS => Tenant;
        crate::apply::secrets::kept_project_secrets::MARKS => Tenant;
        crate::apply::secrets::kept_secrets::MARKS => Tenant;
        crate::ingress::api_callers::RECORDS => App;
        backup::DIRECTORIES => Tenant;
        backup::opt_outs::RECORDS => Tenant;
        backup::project::CONTENT => Tenant;
        certificates::TENANT_CERTIFICATES => Tenant;
        forge::CONNECTIONS => App;
        forge::ENDED_PREVIEWS => Tenant;
        forge::PREVIEWS => Tenant;
        forge::PROGRESS => App;
        job::ACTIVE_PREFIX => Tenant;
        job::HISTORY_PREFIX => App;
        operation::DATA => Tenant;
        operation::FINISHED => Tenant;
        operation::PARTS => Tenant;
        ownership::SILENCES => AppInField("app"), TenantOf(ownership::silences_of);
        self_service::ALERT_RECEIVERS => Tenant;
        services::LOG_SINKS => AppInField("app");
        stack::TENANT_RECORDS => Tenant;
        stack::TENANT_SCRIPTS => Tenant;
        "ingress/ssh-key/tenant/" => TenantWithAppInField("app");
        "logs/app/" => AppAt(|app| format!("logs/app/{}", app.dotted()));
        "oci/" => Tenant;
        "registry/tenant-login/" => Tenant;
    }
    kept {
        pub ADDRESS: address::FloatingAddress = address::RECORDS => Cluster;
        pub ADMINISTRATOR_GROUPS: BTreeSet<String> = sign_in::ADMINISTRATORS => Cluster;
        pub(crate) APP_BLOCKS: controls::blocks::Blocks = controls::blocks::APP_RECORDS => App;
        pub DESTINATION_LIST: Vec<String> = self_service::ALERT_DESTINATIONS => Cluster;
        pub BACKUP_LINEAGE: backup::Lineage = backup::LINEAGE_KEY => Cluster;
        pub BACKUP_STORE: backup::Store = backup::STORE_KEY => Cluster;
        pub BUILD_SECRETS: BTreeSet<String> = "build-secrets/" => AppSince(LEVEL_5);
        // The CA issues the others again.
        pub CERTIFICATE: certificates::Certificate = certificates::CERTIFICATES,
            where |name| !name.starts_with("acme/") => AppInField("app");
        pub(crate) CLUSTER_BLOCKS: controls::blocks::Blocks = controls::blocks::CLUSTER_RECORDS => Cluster;
        pub DATABASE_PARAMETERS: database::parameters::Parameters = database::parameters::PREFIX => Cluster;
        pub DATABASE_REVOKED_LOGINS: Vec<database::users::revoked::Login> = database::users::revoked::PREFIX
            => Tenant;
        pub DATABASE_REVOKED_USERS: database::users::set_aside::Revocations = database::users::set_aside::PREFIX
            => Cluster;
        pub DEPENDENCY_REQUEST: requests::Request = requests::REQUESTS
            => Tenant, TenantOf(ClusterState::request_settings_to);
        pub DNS_PROVIDER: dns::Provider = dns::PROVIDER => Cluster;
        pub DNS_WEBHOOK: dns::Webhook = dns::NOTIFY => Cluster;
        pub GROUP_ROLES: sign_in::GroupRoles = sign_in::ROLES => App;
        pub IDENTITY_PROVIDER: sign_in::Provider = sign_in::PROVIDER => Cluster;
        // Finished runs have the same type, under another prefix.
        pub JOB_RUN: job::Run = "job/", where |name| name.starts_with("active/") => Cluster;
        pub JOB_STATE: job::JobState = job::STATE_PREFIX => App;
        pub(super) KEY_ROTATION: super::keys::key_rotation::KeyRotation = super::keys::key_rotation::RECORD
            => Cluster;
        pub MAINTENANCE: controls::AppMaintenance = controls::MAINTENANCE_RECORDS => App;
        pub NETWORK_OPTIONS: network::TenantOptions = network::PREFIX,
            where |name| name.split_once('/').is_some_and(|(_, rest)| rest == "options")
            => AppAt(ownership::network_root), TenantOf(ClusterState::network_settings_of);
        pub OPERATION: operation::Stored = operation::ACTIVE => Tenant;
        pub OUTSIDE_SERVICE: crate::outside::OutsideService = crate::outside::RECORDS
            => TenantWithAppInField("app");
        pub PRIORITY_LIMIT: u32 = priority::LIMITS => Tenant;
        pub PROJECT_BACKUP: backup::project::ProjectBackup = backup::project::INDEX => Tenant;
        pub SELF_SERVICE: self_service::Policy = self_service::POLICY => Cluster;
        pub STACK: stack::Stack = stack::RECORDS => Cluster;
        pub STANDBY: crate::app::volume::standby::Standby = crate::app::volume::standby::PREFIX
            => AppInField("app");
        pub TASK: task::Task = task::KEY_PREFIX => AppInField("owner"), TenantOf(ownership::tasks_of);
        pub TENANT: tenant::Tenant = tenant::PREFIX => Tenant;
    }
    replaceable {
        pub ACME_ALLOWANCE: u64 = crate::ingress::on_demand::ALLOWANCES => Tenant;
        pub ACME_CHALLENGE: edge::Challenge = certificates::CHALLENGES => Cluster;
        pub ACME_ORDER: certificates::OrderRecord = certificates::ORDERS => AppInField("app");
        pub ACME_RENEWAL: certificates::RenewalAdvice = certificates::RENEWALS => Cluster;
        pub BACKUP_CATALOGUE: Vec<backup::Backup> = backup::CATALOGUES => Cluster;
        pub BACKUP_REPOSITORY: backup::Repository = backup::REPOSITORIES => Cluster;
        pub DATABASE_ARCHIVE: database::archive::Archive = database::archive::PREFIX => Cluster;
        pub DATABASE_FULL_MEMBERS: Vec<u32> = database::members::FULL_PREFIX => Cluster;
        pub(crate) DATABASE_IMPORTED_OVER: crate::ids::AppName = database::imports::PREFIX => Cluster;
        pub DATABASE_REGROWTH: u32 = database::members::REGROWTH_PREFIX => Cluster;
        pub DATABASE_REHEARSAL: database::rehearsal::Rehearsal = database::rehearsal::PREFIX => Cluster;
        pub DATABASE_SHORTAGES: BTreeSet<database::usage::Shortage> = database::usage::SHORTAGES_PREFIX
            => Cluster;
        pub(crate) DEPLOY_BEGAN: u64 = crate::app::precedence::RECORDS => App;
        pub DEPLOY_FAILURES: Vec<NodeId> = "deploy-failures/" => Transient;
        pub DNS_CHALLENGE: dns::records::ChallengeRecord = dns::records::CHALLENGES => Cluster;
        pub DNS_DELIVERY: dns::records::Delivery = dns::records::DELIVERY => Cluster;
        pub DNS_NAME: dns::records::NameRecord = dns::records::NAMES => Cluster;
        pub DRILL: drill::DrillRecord = drill::KEY_PREFIX => AppSince(LEVEL_5);
        pub(crate) FILE_VARIABLES: BTreeSet<String> = crate::app::secret::private_values::RECORDS => Cluster;
        pub JOB_HEALTH: job::Health = job::HEALTH_PREFIX => App;
        pub(super) NODE_FAILURES: quarantine::Record = quarantine::KEY_PREFIX => Cluster;
        pub OUTSIDE_STATUS: crate::outside::Status = crate::outside::STATUSES => Tenant;
        pub PREEMPTION: priority::Preemption = priority::PREEMPTIONS => Transient;
        pub RECENT_REQUESTS: Vec<(TenantName, Timestamp)> = requests::RECENT => Tenant;
        pub REMOVED_TENANT: Option<self_service::Account> = self_service::REMOVED => Cluster;
        pub RESTORE_POINT: backup::restore_point::RestorePoint = backup::restore_point::RECORDS => App;
        pub(super) SERVICE_HEALTH: services::Record = services::RECORDS => Cluster;
        pub(crate) UNNAMED_IMAGE: tenant::images::Unnamed = tenant::images::UNNAMED => Tenant;
        pub UPTEST: uptest::UptestRun = uptest::KEY_PREFIX => Cluster;
        pub(crate) VOLUME_SIZE: tenant::volumes::Measurement = tenant::volumes::MEASUREMENTS => App;
    }
}

/// One type of record. Its parser is compiled once, in the crate that declares it.
pub struct Record<T> {
    pub keys: Keys,
    parse: fn(&str) -> serde_json::Result<T>,
}

/// The keys of one type of record.
pub struct Keys {
    prefix: &'static str,
    filter: fn(&str) -> bool,
    check: fn(&str) -> serde_json::Result<()>,
}

/// A record exists, but its value does not have its type. The value is not quoted, since it may be private.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored record {key} cannot be read (at column {column})")]
pub struct Unreadable {
    pub key: String,
    column: usize,
}

impl Unreadable {
    pub const FIX: &str = "upgrade this server if a newer version wrote it; otherwise an administrator \
        can find it with `nodectl cluster record ls` and remove it";

    /// Hides the rest of a key in `area`, which may name another tenant.
    pub(super) fn concealed(self, area: &str) -> Self {
        Self { key: format!("{area}*"), ..self }
    }

    fn new(key: &str, error: &serde_json::Error) -> Self {
        Self { key: key.to_owned(), column: error.column() }
    }
}

impl From<Unreadable> for Rejection {
    fn from(unreadable: Unreadable) -> Self {
        Rejection::Conflict(format!("{unreadable}: {}", Unreadable::FIX))
    }
}

impl<T: DeserializeOwned> Record<T> {
    /// A type for keys whose owner this file declares.
    pub const fn new(prefix: &'static str) -> Self {
        Self::owned(prefix, &[])
    }

    /// A type with its owner. Only one that `apply` ignores can be declared outside this file.
    pub const fn owned(prefix: &'static str, owners: &[Owner]) -> Self {
        assert!(
            matches!(owners, [Cluster | Transient]) || ownership::is_declared(prefix),
            "declare the record's owner: `Cluster` and `Transient` here, any other in model/cluster/records.rs"
        );
        Self { keys: Keys { prefix, filter: |_| true, check: check::<T> }, parse: parse::<T> }
    }

    pub const fn only(mut self, filter: fn(&str) -> bool) -> Self {
        self.keys.filter = filter;
        self
    }
}

impl<T: Serialize> Record<T> {
    /// The change that stores `value` at `key`.
    ///
    /// # Panics
    /// `value` has no JSON form, such as a map whose keys are not strings.
    pub fn set<S>(&self, key: impl Into<String>, value: &T) -> SettingChange<S> {
        SettingChange::set(key, serde_json::to_string(value).expect("records serialize to JSON"))
    }
}

fn parse<T: DeserializeOwned>(value: &str) -> serde_json::Result<T> {
    serde_json::from_str(value)
}

fn check<T: DeserializeOwned>(value: &str) -> serde_json::Result<()> {
    parse::<T>(value).map(drop)
}

impl Keys {
    fn contains(&self, key: &str) -> bool {
        let rest = key.strip_prefix(self.prefix).filter(|rest| rest.is_empty() || self.prefix.ends_with('/'));
        rest.is_some_and(self.filter)
    }

    fn problem(&self, key: &str, setting: &Setting) -> Option<Unreadable> {
        let error = self.contains(key).then(|| (self.check)(&setting.value))?.err()?;
        Some(Unreadable::new(key, &error))
    }
}

impl Setting {
    /// The value, unless it is unreadable. Only for callers to which skipping a record is safe.
    pub fn readable<T>(&self, record: &Record<T>) -> Option<T> {
        (record.parse)(&self.value).ok()
    }
}

impl ClusterState {
    /// The record at `key`; `None` if it is absent.
    ///
    /// # Errors
    /// It exists, but cannot be read.
    pub fn read<T>(&self, record: &Record<T>, key: &str) -> Result<Option<T>, Unreadable> {
        let parsed = self.setting(key).map(|setting| (record.parse)(&setting.value));
        parsed.transpose().map_err(|error| Unreadable::new(key, &error))
    }

    /// The record at `key`, unless it is absent or unreadable. Only for callers to which both mean the same.
    pub fn readable<T>(&self, record: &Record<T>, key: &str) -> Option<T> {
        self.read(record, key).ok().flatten()
    }

    /// The unreadable records of the types `kept` whose keys start with `prefix`.
    pub fn unreadable_records(&self, kept: &[&Keys], prefix: &str) -> Vec<Unreadable> {
        let from_prefix = self.settings.range(prefix.to_owned()..);
        let settings = from_prefix.take_while(|(key, _)| key.starts_with(prefix));
        let problem = |key: &str, setting: &Setting| {
            let of_parts = || Some(Unreadable::new(key, &self.problem_of_parts(key, setting)?));
            kept.iter()
                .filter(|keys| keys.contains(key))
                .find_map(|keys| keys.problem(key, setting).or_else(of_parts))
        };
        settings.filter_map(|(key, setting)| problem(key, setting)).collect()
    }

    /// Call before a decision that needs every record of a type whose key starts with `prefix`.
    ///
    /// # Errors
    /// Names the first unreadable one.
    pub fn require_readable(&self, keys: &Keys, prefix: &str) -> Result<(), Unreadable> {
        self.unreadable_records(&[keys], prefix).into_iter().next().map_or(Ok(()), Err)
    }

    /// A command may replace an unreadable record only if it also removes it explicitly.
    fn check_overwrites(&self, changes: &[SettingChange]) -> Result<(), Unreadable> {
        for SettingChange { key, op, .. } in changes {
            if let SettingOp::Set { value, .. } = op
                && let Some(old) = self.setting(key).filter(|old| old.value != *value)
                && let Some(unreadable) = KEPT.iter().find_map(|keys| keys.problem(key, old))
                && !changes.iter().any(|other| other.key == *key && matches!(other.op, SettingOp::Remove))
            {
                return Err(unreadable);
            }
        }
        Ok(())
    }

    /// Checks an action before it is proposed. `apply` cannot do this: servers of different versions may
    /// disagree on what is readable.
    ///
    /// # Errors
    /// The action would replace an unreadable record, or depends on one.
    pub fn check_records(&self, action: &Action) -> Result<(), Unreadable> {
        self.check_deciding_records(action)?;
        match action {
            Action::ChangeSettings(changes) | Action::Record { changes, .. } => {
                self.check_overwrites(changes)
            }
            Action::ChangeDatabase { steps, .. } | Action::Transaction { steps, .. } => {
                steps.iter().try_for_each(|step| self.check_records(step))
            }
            Action::ChangeTenant(TenantChange::SetQuota { tenant, .. }) => {
                self.tenant_record(tenant).map(drop)
            }
            _ => quota::growing_app(action).map_or(Ok(()), |app| self.tenant_record(&app.tenant).map(drop)),
        }
    }

    /// Whether `apply` takes an unreadable limit for the strictest. Older log entries took it for no limit.
    pub(crate) fn restricts_unreadable(&self) -> bool {
        self.feature_level >= LEVEL_4
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tenant::quota::Quota;
    use crate::tenant::reservation::Reservation;

    const BROKEN_TENANT: &str = r#"{"created_at_ms":7,"quota":"hunter2"}"#;

    fn state_with(records: &[(&str, &str)]) -> ClusterState {
        let mut state = ClusterState::default();
        state.feature_level = LEVEL_4;
        let changes: Vec<SettingChange> =
            records.iter().map(|(key, value)| SettingChange::set(*key, *value)).collect();
        state.change_settings(&changes).unwrap();
        state
    }

    fn name(text: &str) -> TenantName {
        TenantName::new(text).unwrap()
    }

    #[test]
    fn an_unreadable_record_differs_from_an_absent_one_and_is_not_quoted() {
        let state = state_with(&[("tenant/red", BROKEN_TENANT), ("tenant/blue", r#"{"created_at_ms":5}"#)]);
        assert_eq!(state.tenant_record(&name("green")), Ok(None));
        assert_eq!(state.tenant_record(&name("blue")).unwrap().unwrap().created_at_ms, Some(5));

        let error = state.tenant_record(&name("red")).unwrap_err().to_string();
        assert!(
            error.starts_with("the stored record tenant/red cannot be read") && !error.contains("hunter2")
        );
    }

    #[test]
    fn only_unreadable_kept_records_are_listed() {
        let keys = [
            "acme/order/a.test",
            "ingress/cert/acme/a.test",
            "ingress/cert/manual/a",
            "ingress/sign-in",
            "ingress/sign-in-other",
            "job/active/red/shop/sync/1",
            "job/history/red/shop/sync/1",
            "network/red/group/options",
            "network/red/options",
        ];
        let state = state_with(&keys.map(|key| (key, "?")));
        let listed: Vec<String> = state.unreadable_records(KEPT, "").into_iter().map(|it| it.key).collect();
        assert_eq!(
            listed,
            ["ingress/cert/manual/a", "ingress/sign-in", "job/active/red/shop/sync/1", "network/red/options"]
        );
    }

    #[test]
    fn an_unreadable_kept_record_can_be_removed_but_not_replaced() {
        let state =
            state_with(&[("tenant/red", BROKEN_TENANT), ("backup/store", "?"), ("dns/delivery", "?")]);
        let is_allowed = |change| state.check_records(&Action::ChangeSettings(vec![change])).is_ok();
        assert!(!is_allowed(SettingChange::set("backup/store", "{}")));
        assert!(is_allowed(SettingChange::remove("backup/store")));
        assert!(is_allowed(SettingChange::set("dns/delivery", "{}")));
        let reset = vec![SettingChange::remove("tenant/red"), SettingChange::set("tenant/red", "{}")];
        assert_eq!(state.check_records(&Action::ChangeSettings(reset)), Ok(()));

        let set_quota = TenantChange::SetQuota { tenant: name("red"), quota: Quota::default() };
        assert_eq!(state.check_records(&Action::ChangeTenant(set_quota)).unwrap_err().key, "tenant/red");
    }

    #[test]
    fn unreadable_limits_are_the_strictest_except_in_older_logs() {
        let mut state = state_with(&[("tenant/red", BROKEN_TENANT), ("network/red/options", "?")]);
        let (red, task) = (name("red"), Reservation::of_task(1 << 20));
        assert!(state.check_task_quota(&red, Reservation::default(), task).is_err());
        assert_eq!(state.tenant(&red).created_at_ms, Some(7));
        let options = state.network_options(&red);
        assert_eq!((options.declared_callers_only, options.egress), (true, Some(BTreeSet::new())));

        state.feature_level = 3;
        assert_eq!(state.tenant(&red), tenant::Tenant::default());
        assert_eq!(state.network_options(&red), network::TenantOptions::default());
    }
}
