//! The projection that a node holds: its updates from a server's stream, and its form in the cache.

use super::cache::CacheFile;
use crate::member::Cluster;
use nodectl_controller::vault::NodeKey;
use nodectl_model::ids::ViewVersion;
use nodectl_model::ingress::certificate_set::CertificateSet;
use nodectl_model::project::Assignments;
use nodectl_model::routes::{RoutingTable, TableDelta};
use nodectl_proto::convert::routes as wire;
use nodectl_proto::v1;
use nodectl_proxy::ChangedEntries;
use prost::Message;
use std::io;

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

/// The next [`WorkerState`], with only the change of its table. It has been checked against the present one.
pub(super) struct Update {
    assignments: Assignments,
    table: Option<TableChange>,
    secrets: v1::SealedSecrets,
    edge: v1::SealedSecrets,
    pub certificates: CertificateSet,
}

#[derive(Clone)]
enum TableChange {
    Whole(RoutingTable),
    Delta(TableDelta),
}

impl WorkerState {
    /// Reads a message of the stream. Fails if it is older than the current view, which means that the server
    /// is behind.
    pub(super) fn check(
        &self,
        part: v1::Projection,
        key: &NodeKey,
        cluster: &Cluster,
    ) -> anyhow::Result<Update> {
        let version: ViewVersion = part.version.unwrap_or_default().into();
        if version < self.assignments.version {
            anyhow::bail!(
                "the server is behind: it has {version:?}, this node has {:?}",
                self.assignments.version
            );
        }

        let assignments = part.assignments.map(|list| wire::assignments(list, version)).transpose()?;
        let mut certificates = self.certificates.clone();
        if let Some(sealed) = &part.certificate_changes {
            certificates.apply(key.open_certificates(cluster.cluster_id(), cluster.node, sealed)?);
        }
        Ok(Update {
            assignments: assignments.unwrap_or_else(|| self.assignments.clone()),
            table: part.routes.map(|routes| self.check_routes(routes)).transpose()?.flatten(),
            secrets: part.secrets.unwrap_or_else(|| self.secrets.clone()),
            edge: part.edge.unwrap_or_else(|| self.edge.clone()),
            certificates,
        })
    }

    /// `None` for a whole table that is older than the present one, or equal to it.
    fn check_routes(&self, routes: v1::projection::Routes) -> anyhow::Result<Option<TableChange>> {
        match routes {
            v1::projection::Routes::Table(table) => {
                let table = RoutingTable::try_from(table)?;
                let is_new = table.version >= self.table.version && table != self.table;
                Ok(is_new.then_some(TableChange::Whole(table)))
            }
            v1::projection::Routes::Delta(delta) => {
                let delta = TableDelta::try_from(delta)?;
                self.table.check_delta(&delta)?;
                Ok(Some(TableChange::Delta(delta)))
            }
        }
    }

    pub(super) fn apply(&mut self, update: Update) {
        let Update { assignments, table, secrets, edge, certificates } = update;
        if let Some(change) = table {
            change.apply_to(&mut self.table);
        }
        self.assignments = assignments;
        self.secrets = secrets;
        self.edge = edge;
        self.certificates = certificates;
    }
}

impl TableChange {
    fn apply_to(self, table: &mut RoutingTable) {
        match self {
            Self::Whole(new) => *table = new,
            Self::Delta(delta) => table.apply(delta).expect("the delta was checked against this table"),
        }
    }
}

impl Update {
    pub fn changes(&self, held: &WorkerState) -> bool {
        self.table.is_some()
            || self.assignments != held.assignments
            || self.secrets != held.secrets
            || self.edge != held.edge
            || self.certificates != held.certificates
    }

    /// Records the entries of `table` that this update is about to change.
    pub fn record_in(&self, changed: &ChangedEntries, table: &RoutingTable) {
        match &self.table {
            None => {}
            Some(TableChange::Whole(_)) => changed.record_all(),
            Some(TableChange::Delta(delta)) => changed.record(table, delta),
        }
    }

    /// Stores the state that results from `table` and this update.
    pub fn store(&self, table: &RoutingTable, cache: &mut CacheFile) -> io::Result<()> {
        let rest = v1::Projection {
            version: Some(self.assignments.version.into()),
            assignments: Some((&self.assignments).into()),
            secrets: Some(self.secrets.clone()),
            edge: Some(self.edge.clone()),
            ..Default::default()
        };
        let rest = rest.encode_to_vec();

        if let Some(entries) = self.replaced_entries(table)
            && cache.extend(&entries, &rest)?
        {
            return Ok(());
        }

        let mut table = table.clone();
        if let Some(change) = self.table.clone() {
            change.apply_to(&mut table);
        }
        cache.write(&encode_routes(&table), &rest)
    }

    /// The change as bytes to append to the encoded `table`, unless it needs more than that. Protobuf merges the two, and
    /// every version of nodectl keeps the last entry with each key.
    fn replaced_entries(&self, table: &RoutingTable) -> Option<Vec<u8>> {
        match &self.table {
            None => Some(Vec::new()),
            Some(TableChange::Delta(delta)) if table.keeps_layout(delta) => {
                Some(encode_routes(&RoutingTable {
                    version: delta.version,
                    services: delta.changed.clone(),
                    internal: delta.internal_changed.clone(),
                    subnet: delta.subnet,
                    ..RoutingTable::default()
                }))
            }
            Some(_) => None,
        }
    }
}

fn encode_routes(table: &RoutingTable) -> Vec<u8> {
    let routes = Some(v1::projection::Routes::Table(table.into()));
    v1::Projection { routes, ..Default::default() }.encode_to_vec()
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
    use nodectl_model::ids::{AppKey, AppName, NodeId, ProcessKey, ProcessName, TenantName};
    use nodectl_model::routes::internal::Internal;
    use nodectl_model::routes::{Rule, Service};

    fn update(held: &WorkerState, table: TableChange) -> Update {
        let WorkerState { assignments, secrets, edge, certificates, .. } = held.clone();
        Update { assignments, table: Some(table), secrets, edge, certificates }
    }

    fn key(number: u16) -> ProcessKey {
        let app = AppKey {
            tenant: TenantName::default_tenant(),
            app: AppName::new(&format!("app{number}")).unwrap(),
        };
        ProcessKey { app, process: ProcessName::new("web").unwrap() }
    }

    #[test]
    fn cache_follows_replaced_and_removed_entries() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("projection");
        let mut cache = CacheFile::new(file.clone(), nodectl_pki::StorageKey::derive(&[1; 32]));
        let mut held = WorkerState::default();
        let mut table = RoutingTable { node: Some(NodeId(1)), ..RoutingTable::default() };
        for number in 1..=300 {
            table.rules.push(Rule {
                host: None,
                path: "/".into(),
                to: key(number),
                options: Default::default(),
            });
            table.services.insert(key(number), Service::default());
            table.internal.insert(key(number).app, Internal { number, ..Internal::default() });
        }

        let mut sizes = Vec::new();
        for index in 1..=8 {
            table.version = ViewVersion { incarnation: 1, index, own: 0 };
            table.services.get_mut(&key(7)).unwrap().expected = index % 2 == 0;
            table.internal.get_mut(&key(7).app).unwrap().callers.declared_only = index % 3 == 0;
            if index == 6 {
                table.services.remove(&key(9));
            }
            let mut next = update(&held, TableChange::Delta(held.table.difference(&table)));
            next.assignments.version = table.version;
            next.edge.ciphertext = vec![index as u8 / 4; 500].into();

            next.store(&held.table, &mut cache).unwrap();
            held.apply(next);
            assert_eq!(held.table, table);
            assert_eq!(read(&cache).unwrap(), held, "at {index}");
            sizes.push(std::fs::metadata(&file).unwrap().len());
        }
        assert!(sizes[0] > 20_000 && sizes[7] - sizes[0] < 3_000, "{sizes:?}");
    }

    #[test]
    fn worker_state_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("projection");
        let mut cache = CacheFile::new(file.clone(), nodectl_pki::StorageKey::derive(&[1; 32]));
        assert_eq!(read(&cache).unwrap(), WorkerState::default());

        let mut held = WorkerState::default();
        held.assignments.version = ViewVersion { incarnation: 1, index: 9, own: 0 };
        held.table.version = held.assignments.version;
        update(&held, TableChange::Whole(held.table.clone())).store(&held.table, &mut cache).unwrap();
        assert_eq!(read(&cache).unwrap(), held);

        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        assert!(read(&cache).is_err());

        std::fs::write(&file, b"x").unwrap();
        assert!(read(&cache).is_err());
    }
}
