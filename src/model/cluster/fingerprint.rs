//! Detects the changes to the cluster that deserve a new backup of its state.
//!
//! A volume's backup is of little use to a restored cluster that knows neither the volume nor the release
//! and secrets that go with its data.

use crate::state::ClusterState;
use std::fmt::Write;

/// The settings that people change and apps depend on. Others, such as task records, change all the time.
const SETTING_AREAS: [&str; 4] =
    [crate::tenant::PREFIX, crate::tenant::self_service::POLICY, "network/", "ingress/cert/"];

impl ClusterState {
    /// A short hash of the apps, their current releases, volumes, config, secrets and the recovery key.
    /// Instances, nodes and the passing of time leave it unchanged.
    #[doc(hidden)]
    pub fn recovery_fingerprint(&self) -> String {
        let mut text = format!("{:?}\n", self.recovery_key);
        for app in self.apps.values() {
            let (name, releases) = (app.key.qualified(), [app.target, app.serving]);
            let _ = writeln!(text, "app {name} {releases:?} {} {:?}", app.stopped, app.scale);
        }
        for key in self.volumes.keys() {
            let _ = writeln!(text, "volume {} {key}", key.app.tenant);
        }
        for (key, config) in &self.configs {
            let _ = writeln!(text, "config {} {key} {}", key.tenant, config.number);
        }
        for (id, secret) in &self.secrets {
            let _ = writeln!(text, "secret {} {id} {}", id.tenant, secret.newest());
        }
        for area in SETTING_AREAS {
            for (name, setting) in self.settings_under(area) {
                let _ = writeln!(text, "setting {area}{name} {}", setting.version);
            }
        }

        blake3::hash(text.as_bytes()).to_hex()[..16].to_owned()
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
}
