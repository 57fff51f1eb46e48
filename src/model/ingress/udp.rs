//! Decides which public UDP ports obey the firewall of their host. `runtime::network` enforces that.

use crate::ClusterState;
use crate::app::AppSpec;
use crate::cluster::features::LEVEL_9;
use crate::ids::AppKey;
use std::collections::BTreeSet;
use std::sync::Arc;

impl AppSpec {
    pub fn public_udp_ports(&self) -> BTreeSet<u16> {
        self.processes.values().flat_map(|process| process.container.public_udp.keys()).copied().collect()
    }

    /// The public UDP ports that are open whatever the firewall says, because they are older than feature level 9.
    pub fn unguarded_udp_ports(&self) -> BTreeSet<u16> {
        &self.public_udp_ports() - &self.metadata.guarded_udp
    }
}

impl ClusterState {
    /// Has every public UDP port of a new release obey the firewall, except those that are open without it already.
    pub fn settle_udp_ports(&self, key: &AppKey, spec: &mut AppSpec) {
        let mut guarded =
            if self.feature_level >= LEVEL_9 { spec.public_udp_ports() } else { BTreeSet::new() };
        for release in self.app(key).into_iter().flat_map(|app| self.current_releases(app)) {
            guarded = &guarded - &release.spec.unguarded_udp_ports();
        }
        Arc::make_mut(&mut spec.metadata).guarded_udp = guarded;
    }

    /// One warning for each port of a running release that bypasses the firewall.
    pub fn udp_warnings(&self, spec: &AppSpec) -> Vec<String> {
        if self.feature_level < LEVEL_9 {
            return Vec::new();
        }
        let describe = |port: &u16| {
            format!(
                "public UDP port {port} bypasses the host's firewall; it obeys that once a deploy has removed it and \
                 another has added it again"
            )
        };
        spec.unguarded_udp_ports().iter().map(describe).collect()
    }
}
