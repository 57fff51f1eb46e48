//! Detects the changes to the cluster that deserve a new backup of its state.
//!
//! A volume's backup is of little use to a restored cluster that knows neither the volume nor the release
//! and secrets that go with its data.

use crate::app::App;
use crate::app::secret::SecretId;
use crate::backup::STORE_KEY;
use crate::cluster::records::JOB_STATE;
use crate::database::{Credential, Database};
use crate::state::ClusterState;
use crate::task::job::STATE_PREFIX;
use std::fmt::Write;

/// The settings in which the cluster records its own activity. Every other setting counts, so that a new
/// feature is backed up without being listed.
const ROUTINE_SETTINGS: [&str; 24] = [
    "acme/on-demand/",
    "acme/order/",
    "acme/renewal/",
    "alert/state/",
    "backup/",
    "deploy-failures/",
    "dns/challenge/",
    "dns/delivery",
    "drill/",
    "forge/progress/",
    "ingress/challenge/",
    "ingress/leaving/",
    "job/",
    "node-failures/",
    "rehearsal/",
    "scheduler/preempted/",
    "standby/",
    "task/",
    "tenancy/volume-size/",
    "uptest/",
    crate::outside::STATUSES,
    super::requests::PREFIX,
    super::services::RECORDS,
    super::subnets::CURSOR,
];

impl ClusterState {
    /// A short hash of the state. It leaves out routine records, automatic scaling, the roles of database
    /// members, the audit log, and the parts that a restore discards: nodes, instances, logins and the trash.
    pub fn recovery_fingerprint(&self) -> String {
        let mut text = format!("{:?} {}\n", self.recovery_key, self.data_key);
        for app in self.apps.values() {
            let (autoscaled, open_periods) = Default::default();
            let _ = writeln!(text, "{:?}", App { modified: 0, autoscaled, open_periods, ..App::clone(app) });
        }
        for app in self.completed_services() {
            let _ = writeln!(text, "completed {}", app.qualified());
        }
        for database in self.databases.values() {
            let roles = Default::default();
            let _ = writeln!(text, "{:?}", Database { modified: 0, roles, ..Database::clone(database) });
        }
        for (key, record) in &self.volumes {
            let _ = writeln!(text, "volume {} {key} {}", key.app.tenant, record.created_at.unix_ms);
        }
        for (key, config) in &self.configs {
            let _ = writeln!(text, "config {} {key} {}", key.tenant, config.number);
        }
        for (id, secret) in &self.secrets {
            let _ = writeln!(text, "secret {} {id} {}", id.tenant, secret.newest());
        }
        for ((tenant, name), image) in &self.images {
            let _ = writeln!(text, "image {tenant} {name} {}", image.digest);
        }

        for (key, setting) in &self.settings {
            if key == STORE_KEY || !ROUTINE_SETTINGS.iter().any(|prefix| key.starts_with(prefix)) {
                let _ = writeln!(text, "setting {key} {}", setting.version);
            }
        }
        for (job, record) in self.settings_under(STATE_PREFIX) {
            if record.readable(&JOB_STATE).is_some_and(|state| state.pause.is_some()) {
                let _ = writeln!(text, "paused {job}");
            }
        }

        blake3::hash(text.as_bytes()).to_hex()[..16].to_owned() + &self.database_fingerprint()
    }

    /// Whether a database's password or settings have changed since the state had `fingerprint`. Its data reaches
    /// the store within seconds, so the state must follow as soon as no operation is changing the database.
    pub fn has_urgent_change(&self, fingerprint: &str) -> bool {
        let is_changing = |key| self.operation_on_app(key).is_some_and(|operation| operation.is_advancing());
        !fingerprint.ends_with(&self.database_fingerprint()) && !self.databases.keys().any(is_changing)
    }

    /// Empty unless a database has a base backup, without which a rebuild has no use for it.
    fn database_fingerprint(&self) -> String {
        let mut text = String::new();
        for database in self.databases.values() {
            if self.database_archive(database).is_none_or(|archive| archive.base.is_none()) {
                continue;
            }
            let id =
                SecretId { tenant: database.key.tenant.clone(), name: database.secret(Credential::Password) };
            let password = self.secret(&id).map(|secret| secret.newest());
            let settings = self.database_parameters(database).map(|parameters| parameters.current.number);
            let operation = self.operation_on_app(&database.key).map(|operation| operation.id);
            let _ = writeln!(text, "{} {password:?} {settings:?} {operation:?}", database.id);
        }
        if text.is_empty() { text } else { blake3::hash(text.as_bytes()).to_hex()[..16].to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::volume::{VolumeKey, VolumeRecord};
    use crate::cluster::settings::SettingChange;
    use crate::ids::{AppKey, AppName, NodeId, ProcessName, TenantName};
    use crate::time::Timestamp;
    use std::sync::Arc;

    fn add_volume(state: &mut ClusterState, node: u128) {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("db").unwrap() };
        let record = VolumeRecord {
            key: VolumeKey { app, name: "data".into(), slot: 1 },
            process: ProcessName::new("postgres").unwrap(),
            node: NodeId(node),
            created_at: Timestamp::from_unix_ms(1),
            modified: 1,
            former_apps: Vec::new(),
        };
        state.volumes.insert(record.key.clone(), Arc::new(record));
    }

    #[test]
    fn fingerprint_follows_volumes_and_the_recovery_key_but_not_routine_changes() {
        let mut state = ClusterState::default();
        let empty = state.recovery_fingerprint();

        add_volume(&mut state, 1);
        let with_volume = state.recovery_fingerprint();
        assert_ne!(with_volume, empty);

        add_volume(&mut state, 2);
        state.now = Timestamp::from_unix_ms(5000);
        state.change_settings(&[SettingChange::set("task/1", "{}")]).unwrap();
        assert_eq!(state.recovery_fingerprint(), with_volume);

        state.recovery_key = Some([1; 32]);
        assert_ne!(state.recovery_fingerprint(), with_volume);
    }

    #[test]
    fn fingerprint_follows_every_setting_but_the_routine_ones() {
        for (key, value, counts) in [
            ("alert/receiver/pager", "{}", true),
            ("ingress/domain", "apps.example.test", true),
            ("backup/store", "{}", true),
            ("future/feature", "", true),
            ("job/state/default/shop/report", r#"{"pause":{}}"#, true),
            ("job/state/default/shop/report", r#"{"last_number":7}"#, false),
            ("backup/repository/cluster", "{}", false),
            ("alert/state/1", "{}", false),
            ("request-id/1/2", "", false),
        ] {
            let mut state = ClusterState::default();
            let before = state.recovery_fingerprint();
            state.change_settings(&[SettingChange::set(key, value)]).unwrap();
            assert_eq!(state.recovery_fingerprint() != before, counts, "{key} {value}");
        }
    }
}
