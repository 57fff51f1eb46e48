//! The projection that a node holds: its updates from a server's stream, and its form in the cache.

use super::cache::CacheFile;
use crate::member::Cluster;
use nodectl_controller::vault::NodeKey;
use nodectl_model::ids::ViewVersion;
use nodectl_model::ingress::certificate_set::CertificateSet;
use nodectl_model::project::Assignments;
use nodectl_model::routes::RoutingTable;
use nodectl_proto::convert::routes as wire;
use nodectl_proto::v1;
use prost::Message;

/// A worker's projection of the cluster state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkerState {
    pub assignments: Assignments,
    pub table: RoutingTable,
    /// Sealed to this node's key.
    pub secrets: v1::SealedSecrets,
    /// The edge configuration, sealed likewise.
    pub edge: v1::SealedSecrets,
    /// Cached in a file of their own.
    pub certificates: CertificateSet,
}

impl WorkerState {
    /// Applies a projection update. Fails if it is older than the current view, which means that the server
    /// is behind.
    pub(super) fn apply(
        &mut self,
        part: v1::Projection,
        key: &NodeKey,
        cluster: &Cluster,
    ) -> anyhow::Result<()> {
        use v1::projection::Routes;

        let version: ViewVersion = part.version.unwrap_or_default().into();
        if version < self.assignments.version {
            anyhow::bail!(
                "the server is behind: it has {version:?}, this node has {:?}",
                self.assignments.version
            );
        }

        if let Some(list) = part.assignments {
            self.assignments = wire::assignments(list, version)?;
        }
        if let Some(secrets) = part.secrets {
            self.secrets = secrets;
        }
        if let Some(edge) = part.edge {
            self.edge = edge;
        }

        match part.routes {
            None => {}
            Some(Routes::Table(table)) => {
                let table = RoutingTable::try_from(table)?;
                if table.version >= self.table.version {
                    self.table = table;
                }
            }
            Some(Routes::Delta(delta)) => self.table.apply(delta.try_into()?)?,
        }

        if let Some(sealed) = &part.certificate_changes {
            self.certificates.apply(key.open_certificates(cluster.cluster_id(), cluster.node, sealed)?);
        }
        Ok(())
    }
}

pub(super) fn encode(held: &WorkerState) -> Vec<u8> {
    let message = v1::Projection {
        version: Some(held.assignments.version.into()),
        assignments: Some((&held.assignments).into()),
        routes: Some(v1::projection::Routes::Table((&held.table).into())),
        servers: None,
        secrets: Some(held.secrets.clone()),
        edge: Some(held.edge.clone()),
        certificate_changes: None,
        patches: None,
    };
    message.encode_to_vec()
}

pub(super) fn read(cache: &CacheFile) -> anyhow::Result<WorkerState> {
    let Some(bytes) = cache.read()? else { return Ok(WorkerState::default()) };
    let message = v1::Projection::decode(&bytes[..])?;
    let version = message.version.unwrap_or_default().into();
    let assignments = wire::assignments(message.assignments.unwrap_or_default(), version)?;
    let table = match message.routes {
        Some(v1::projection::Routes::Table(table)) => table.try_into()?,
        _ => RoutingTable::default(),
    };

    Ok(WorkerState {
        assignments,
        table,
        secrets: message.secrets.unwrap_or_default(),
        edge: message.edge.unwrap_or_default(),
        certificates: CertificateSet::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::cache::Format;

    #[test]
    fn worker_state_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("projection");
        let mut cache = CacheFile::new(file.clone());
        assert_eq!(read(&cache).unwrap(), WorkerState::default());

        let mut held = WorkerState::default();
        held.assignments.version = ViewVersion { incarnation: 1, index: 9, own: 0 };
        held.table.version = held.assignments.version;
        cache.write(encode(&held), Format::Whole).unwrap();
        assert_eq!(read(&cache).unwrap(), held);

        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        assert!(read(&cache).is_err());

        std::fs::write(&file, b"x").unwrap();
        assert!(read(&cache).is_err());
    }
}
