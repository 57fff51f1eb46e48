//! Controls of an app's traffic that are not part of a release: maintenance mode and blocked clients.
//!
//! They are settings, so deploys and rollbacks leave them alone. Proxies get them with their edge configuration, as
//! [`Controls`], and look clients up in a [`NetworkSet`].

pub mod blocks;
mod network;
#[cfg(test)]
mod tests;

pub use network::{InvalidNetwork, Network, NetworkSet};

use crate::ClusterState;
use crate::cluster::records::MAINTENANCE;
use crate::cluster::settings::SettingChange;
use crate::ids::AppKey;
use blocks::Blocks;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Followed by `TENANT/APP`.
pub const MAINTENANCE_RECORDS: &str = "ingress/maintenance/";
/// Written with every change. A proxy that has a version of this setting has all changes up to it.
pub const VERSION_KEY: &str = "ingress/controls-version";

/// The maintenance mode of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppMaintenance {
    /// Plain text for visitors. Empty: the default text.
    pub message: String,
    /// The clients that still reach the app.
    pub allow: Vec<Network>,
    pub since_ms: u64,
    pub by: String,
}

/// The controls of all apps, as a proxy receives them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Controls {
    /// That of [`VERSION_KEY`].
    pub version: u64,
    /// On every host.
    pub blocked: Blocks,
    /// By the app's number, which a rename keeps. A proxy gets its routes and its controls at different moments.
    pub apps: BTreeMap<u16, AppControls>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppControls {
    pub blocked: Blocks,
    pub maintenance: Option<AppMaintenance>,
}

pub fn maintenance_key(app: &AppKey) -> String {
    format!("{MAINTENANCE_RECORDS}{}/{}", app.tenant, app.app)
}

/// The write that must accompany every change of a control.
pub fn next_version<S>() -> SettingChange<S> {
    SettingChange::set(VERSION_KEY, "")
}

impl ClusterState {
    /// An unreadable record counts as maintenance without exceptions.
    pub fn maintenance_of(&self, app: &AppKey) -> Option<AppMaintenance> {
        self.read(&MAINTENANCE, &maintenance_key(app)).unwrap_or_else(|_| Some(AppMaintenance::default()))
    }

    pub fn controls(&self) -> Controls {
        let version = self.setting_version(VERSION_KEY);
        let mut apps = BTreeMap::new();
        // Most clusters have never had a control.
        for app in self.apps.values().filter(|_| version > 0) {
            let controls = AppControls {
                blocked: self.blocks(Some(&app.key)),
                maintenance: self.maintenance_of(&app.key),
            };
            if controls != AppControls::default() {
                apps.insert(app.number, controls);
            }
        }
        Controls { version, blocked: self.blocks(None), apps }
    }

    /// Keeps a later app of the same name from inheriting the controls of a removed one.
    pub(crate) fn forget_controls(&mut self, app: &AppKey) {
        if self.feature_level < crate::cluster::features::LEVEL_8 {
            return;
        }

        self.settings.remove(&maintenance_key(app));
        for key in blocks::record_keys(Some(app)) {
            self.settings.remove(&key);
        }
    }
}
