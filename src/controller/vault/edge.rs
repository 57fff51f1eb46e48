//! Derives a node's edge configuration from the state, and decrypts the keys of its certificates.

use super::Vault;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{ACME_CHALLENGE, CERTIFICATE};
use nodectl_model::edge::{EdgeCertificate, EdgeConfig, probe_prefix, wildcard_for};
use nodectl_model::ids::NodeId;
use nodectl_model::ingress::api_callers::ApiEdge;
use nodectl_model::ingress::certificate_set::{CertificateChanges, ServedCertificate, StoredChanges};
use nodectl_model::ingress::certificates::{CHALLENGES, Certificate, acme_key};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::ingress::{SSH_KEYS, edge_differs, is_draining};
use nodectl_model::sign_in::edge::{DashboardEdge, KEY_PURPOSE};
use nodectl_model::sign_in::signed::Key;
use std::sync::Arc;

impl Vault {
    /// The edge configuration of `node` in `state` without certificates, or `None` if neither they nor the
    /// configuration can differ from those in `previous`.
    pub fn edge_update(
        &self,
        previous: Option<&ClusterState>,
        state: &ClusterState,
        node: NodeId,
    ) -> Option<EdgeConfig> {
        if previous.is_some_and(|previous| !edge_differs(previous, state, node)) {
            return None;
        }

        let trusted = IngressOption::TrustedProxies.get(state).into_iter().flat_map(|list| list.split(','));
        Some(EdgeConfig {
            certificates: Vec::new(),
            pending_hosts: pending_hosts(state),
            has_on_demand: state.apps.keys().any(|app| state.has_on_demand_route(app)),
            challenges: state
                .settings_under(CHALLENGES)
                .filter_map(|(_, setting)| setting.readable(&ACME_CHALLENGE))
                .collect(),
            probe_prefix: Some(probe_prefix(state.cluster_id)),
            // The last entry for a port wins.
            tcp: state
                .apps
                .keys()
                .chain(state.apps.keys().filter(|app| state.serves_public_ports(app)))
                .flat_map(|app| state.public_ports(app))
                .collect(),
            trusted_proxies: trusted.map(str::to_owned).collect(),
            proxy_protocol: IngressOption::ProxyProtocol.get(state) == Some("on"),
            is_draining: is_draining(state, node),
            has_ssh_keys: state.settings_under(SSH_KEYS).next().is_some(),
            https_port: None,
            node_key: None,
            api: ApiEdge::of(state, node),
            controls: state.controls(),
            dashboard: DashboardEdge::of(state, node, Key(*self.at(state).derive_key(KEY_PURPOSE))),
        })
    }

    /// Decrypts the added certificates.
    pub fn open_certificates(&self, state: &ClusterState, changes: StoredChanges) -> CertificateChanges {
        let added =
            changes.added.into_iter().filter_map(|(id, key)| Some((id, self.open_certificate(state, &key)?)));
        CertificateChanges { added: added.collect(), removed: changes.removed }
    }

    fn open_certificate(&self, state: &ClusterState, key: &str) -> Option<Arc<ServedCertificate>> {
        let Certificate { hosts, not_after_ms, chain_pem, app, .. } = state.readable(&CERTIFICATE, key)?;
        let secret = self.open_setting(state, key);
        let secret = secret.inspect_err(|error| tracing::warn!(%error, "skipping a certificate")).ok()?;

        let certificate =
            EdgeCertificate { hosts, not_after_ms, chain_pem, key_pem: secret.as_variable()?.to_owned() };
        Some(Arc::new(ServedCertificate { certificate, app }))
    }
}

/// Includes hosts that an upload covers, because finding those would mean parsing every upload.
fn pending_hosts(state: &ClusterState) -> Vec<String> {
    let is_issued = |name: &str| state.setting(&acme_key(name)).is_some();
    let is_covered =
        |host: &String| is_issued(host) || wildcard_for(host).is_some_and(|name| is_issued(&name));
    state.acme_hosts().into_iter().filter(|host| !is_covered(host)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::cluster::settings::SettingChange;
    use nodectl_model::command::Action;
    use nodectl_model::manifest;
    use nodectl_model::resources::Resources;
    use nodectl_scheduler::testing::World;

    #[test]
    fn a_new_automatic_host_is_pending_until_a_certificate_covers_it() {
        let mut world = World::unchecked();
        world.add_node("a1", "a", Resources { cpu_milli: 8000, memory_bytes: 1_000_000_000, disk_bytes: 0 });
        let before = world.state.clone();
        let text = "app = 'shop'\nimage = 'i'\n[process.web]\nport = 80\n\
            [[route]]\nhost = 'shop.example.com'\ntls = 'auto'";
        let spec = manifest::parse("nodectl.toml", text).unwrap().spec;
        assert_eq!(world.deploy("shop", spec, false).result, None);

        assert!(edge_differs(&before, &world.state, NodeId(1)));
        assert_eq!(pending_hosts(&world.state), ["shop.example.com"]);
        world.act(Action::ChangeSettings(vec![SettingChange::set(acme_key("*.example.com"), "{}")]));
        assert!(pending_hosts(&world.state).is_empty());
    }
}
