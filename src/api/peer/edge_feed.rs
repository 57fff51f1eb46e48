//! The edge configuration and the certificates in a worker's projection stream.

use nodectl_controller::vault::{BoxTo, Vault};
use nodectl_model::ClusterState;
use nodectl_model::edge::EdgeConfig;
use nodectl_model::ingress::certificate_set::{CertificateId, StoredChanges};
use nodectl_proto::v1;
use std::collections::BTreeSet;

/// The part of the edge that one worker has been sent.
pub(crate) struct EdgeFeed {
    /// The certificates that the worker listed when it connected, until the first changes are sent.
    listed: Option<BTreeSet<CertificateId>>,
    config: Option<EdgeConfig>,
}

impl EdgeFeed {
    pub fn new(held: v1::HeldCertificates) -> Self {
        Self { listed: Some(held.ids.into_iter().collect()), config: None }
    }

    /// Adds the changes from `previous`, the state of the last call, to `part`.
    pub fn fill(
        &mut self,
        part: &mut v1::Projection,
        vault: &Vault,
        to: BoxTo,
        previous: Option<&ClusterState>,
        state: &ClusterState,
    ) {
        let is_first = self.listed.is_some();
        let Some(config) = vault.edge_update(previous.filter(|_| !is_first), state, to.node) else {
            return;
        };

        let changes = vault.open_certificates(state, self.changes(previous, state));
        if !changes.is_empty() {
            part.certificate_changes = to.seal_certificates(&changes).inspect_err(warn).ok();
        }
        if self.config.as_ref() != Some(&config) {
            part.edge = to.seal_edge(&config).inspect_err(warn).ok();
            self.config = Some(config);
        }
    }

    fn changes(&mut self, previous: Option<&ClusterState>, state: &ClusterState) -> StoredChanges {
        match (self.listed.take(), previous) {
            (Some(ids), _) => StoredChanges::from_ids(ids, state),
            (None, Some(previous)) => StoredChanges::between(previous, state),
            (None, None) => StoredChanges::from_ids(BTreeSet::new(), state),
        }
    }
}

fn warn(error: &nodectl_controller::vault::Error) {
    tracing::warn!(%error, "could not seal certificates for a worker");
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_controller::vault::NodeKey;
    use nodectl_model::app::secret::SecretValue;
    use nodectl_model::cluster::records::CERTIFICATE;
    use nodectl_model::command::Action;
    use nodectl_model::ids::NodeId;
    use nodectl_model::ingress::certificates::{Certificate, acme_key};
    use nodectl_pki::ClusterKey;
    use nodectl_scheduler::testing::World;

    #[test]
    fn a_worker_gets_only_changed_certificates() {
        let (vault, key, mut world) =
            (Vault::new(ClusterKey([7; 32])), NodeKey::from_bytes(&[9; 32]), World::new());
        world.act(Action::AddDataKey { key: vault.new_data_key(1, world.now), replaces: 0 });
        world.state.feature_level = nodectl_model::cluster::features::NEWEST;
        let mut issue = |host: &str| {
            let certificate = Certificate { hosts: vec![host.into()], ..Certificate::default() };
            let write =
                CERTIFICATE.set(acme_key(host), &certificate).with_secret(SecretValue::new("key".into()));
            let change = vault.seal_setting(&world.state, &write).unwrap();
            world.act(Action::ChangeSettings(vec![change])).into_result().unwrap();
            world.state.clone()
        };
        let [_, two, three] = ["a.test", "b.test", "c.test"].map(&mut issue);

        let to = BoxTo { key: key.public(), cluster: 1, node: NodeId(1) };
        // The numbers of certificates within the configuration, if it is sent, and of added ones.
        let send = |feed: &mut EdgeFeed, previous: Option<&ClusterState>, state: &ClusterState| {
            let mut part = v1::Projection::default();
            feed.fill(&mut part, &vault, to, previous, state);
            let config = part.edge.map(|sealed| key.open_edge(1, to.node, &sealed).unwrap());
            let changes =
                part.certificate_changes.map(|sealed| key.open_certificates(1, to.node, &sealed).unwrap());
            (config.map(|config| config.certificates.len()), changes.unwrap_or_default().added.len())
        };

        let mut feed = EdgeFeed::new(v1::HeldCertificates::default());
        assert_eq!(send(&mut feed, None, &two), (Some(0), 2));
        assert_eq!(send(&mut feed, Some(&two), &three), (None, 1));

        let ids = StoredChanges::from_ids(BTreeSet::new(), &two).added.iter().map(|(id, _)| *id).collect();
        assert_eq!(send(&mut EdgeFeed::new(v1::HeldCertificates { ids }), None, &three), (Some(0), 1));
    }
}
