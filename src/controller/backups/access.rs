//! The decrypted secrets that a job on the store needs.

use crate::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::backup::{
    Credentials, PASSWORD_KEY, STORE_KEY, Store, built_in, earlier, handover, source,
};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::ids::NodeId;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupJobFailure};
use std::collections::BTreeMap;

#[derive(Clone)]
pub struct Access {
    pub store: Store,
    pub credentials: Credentials,
    pub password: SecretValue,
    /// Set once the cluster has used the built-in store, whose backups outlast a change of store.
    built_in: Option<BuiltIn>,
}

#[derive(Clone)]
struct BuiltIn {
    password: SecretValue,
    holders: BTreeMap<NodeId, Holder>,
}

#[derive(Clone)]
struct Holder {
    /// The node that has its files, which the other fields describe. It is another if the holder has left.
    keeper: NodeId,
    name: String,
    is_up: bool,
    /// The server through which workers reach it.
    server: NodeId,
}

impl Access {
    /// Access to a bucket or a directory.
    pub fn new(store: Store, credentials: Credentials, password: SecretValue) -> Self {
        Self { store, credentials, password, built_in: None }
    }

    /// # Errors
    /// No store is set, or its secrets cannot be decrypted.
    pub fn open(state: &ClusterState, vault: &Vault) -> Result<Self, BackupJobFailure> {
        let store = state.backup_store().ok_or_else(|| {
            invalid("there is no backup store: an administrator sets one with `nodectl backups set`")
        })?;
        let password_key = if store.is_built_in() { built_in::PASSWORD_KEY } else { PASSWORD_KEY };
        let access = Self::decrypt(state, vault, store, STORE_KEY, password_key)?;
        Ok(Self { built_in: BuiltIn::open(state, vault)?, ..access })
    }

    /// Access to the store with this id, which is the cluster's, an earlier one, or a part of the built-in one.
    ///
    /// # Errors
    /// The store is forgotten, or its secrets cannot be decrypted.
    pub fn open_store(state: &ClusterState, vault: &Vault, store_id: &str) -> Result<Self, BackupJobFailure> {
        let own = Self::open(state, vault)?;
        match built_in::holder_in(store_id) {
            Some(holder) => Ok(own.on_holder(holder)),
            None if own.store.id() == store_id => Ok(own),
            None => Self::open_source(state, vault, &earlier::source_id(store_id)),
        }
    }

    /// Access to the store that has this backup of the repository at `path`.
    ///
    /// # Errors
    /// As for [`Self::open_store`].
    pub fn open_backup(
        state: &ClusterState,
        vault: &Vault,
        path: &str,
        backup_id: &str,
    ) -> Result<Self, BackupJobFailure> {
        match state.store_of_backup(path, backup_id) {
            Some(store_id) => Self::open_store(state, vault, &store_id),
            None => Ok(Self::open(state, vault)?.for_repository(state, path)),
        }
    }

    /// Narrows the built-in store to the holder of the repository at `path`.
    pub fn for_repository(&self, state: &ClusterState, path: &str) -> Self {
        let holder = built_in::holder_in(&state.repository_at(&self.store, path).store_id);
        holder.map_or_else(|| self.clone(), |holder| self.on_holder(holder))
    }

    /// The parts of the built-in store that are within reach, also after a change of store.
    pub fn built_in_parts(&self) -> Vec<Self> {
        let holders = self.built_in.iter().flat_map(|built_in| &built_in.holders);
        holders.filter(|(_, holder)| holder.is_up).map(|(id, _)| self.on_holder(*id)).collect()
    }

    /// Access to one holder's part of the built-in store.
    pub fn on_holder(&self, holder: NodeId) -> Self {
        let store = Store { url: built_in::URL.into(), holder: Some(holder), ..self.store.clone() };
        let password = self.built_in.as_ref().map_or(&self.password, |it| &it.password).clone();
        Self { store, credentials: Credentials::default(), password, built_in: self.built_in.clone() }
    }

    /// Read-only access to the source with this id, or access to the cluster's store if the id is empty.
    ///
    /// # Errors
    /// The source has expired, or its secrets cannot be decrypted.
    pub fn open_source(state: &ClusterState, vault: &Vault, id: &str) -> Result<Self, BackupJobFailure> {
        if id.is_empty() {
            return Self::open(state, vault);
        }
        let key = source::store_key(id);
        let store = state.readable(&BACKUP_STORE, &key);
        let store =
            store.ok_or_else(|| invalid("the access to the other store has expired: repeat the command"))?;
        Self::decrypt(state, vault, Store { is_read_only: true, ..store }, &key, &source::password_key(id))
    }

    fn decrypt(
        state: &ClusterState,
        vault: &Vault,
        store: Store,
        store_key: &str,
        password_key: &str,
    ) -> Result<Self, BackupJobFailure> {
        let open = |key: &str| vault.open_setting(state, key).map_err(|error| invalid(&error.to_string()));
        let credentials = Credentials::from_secret(&open(store_key)?)
            .ok_or_else(|| invalid("the store's credentials cannot be read: set them again"))?;
        Ok(Self::new(store, credentials, open(password_key)?))
    }

    /// A job that fails unless the store is this cluster's. In a rehearsal it fails only if it writes.
    pub fn job(&self, operation: Operation) -> v1::BackupJob {
        if self.store.is_read_only {
            return self.unchecked_job(operation);
        }
        self.job_with_marker(self.store.owner.clone(), operation)
    }

    /// A job for a store that another cluster may have taken over. It must only read.
    pub fn unchecked_job(&self, operation: Operation) -> v1::BackupJob {
        self.job_with_marker(String::new(), operation)
    }

    fn job_with_marker(&self, marker: String, operation: Operation) -> v1::BackupJob {
        // A rebuild reads a holder's files as a plain directory.
        if self.built_in.is_some()
            && let Some(holder) = holder_of_archive(&operation).filter(|id| Some(*id) != self.store.holder)
        {
            return self.on_holder(holder).job_with_marker(marker, operation);
        }

        let Self { store, credentials, password, .. } = self;
        let store = v1::BackupJobStore {
            url: store.url.clone(),
            endpoint: store.endpoint.clone(),
            region: store.region.clone(),
            path_style: store.path_style,
            ca_pem: store.ca_pem.clone(),
            access_key_id: credentials.access_key_id.clone(),
            secret_access_key: credentials.secret_access_key.clone(),
            session_token: credentials.session_token.clone(),
            uses_machine_role: credentials.uses_machine_role,
            marker,
            read_only: store.is_read_only,
            ..Default::default()
        };
        let store = if self.store.is_built_in() { self.built_in_address() } else { store };
        v1::BackupJob {
            store: Some(store),
            password: String::from_utf8_lossy(password.expose()).into_owned(),
            operation: Some(operation),
            ..Default::default()
        }
    }

    /// It has no marker, because only the cluster's own nodes can reach it.
    fn built_in_address(&self) -> v1::BackupJobStore {
        let id = self.store.holder;
        let holder = self.built_in.as_ref().zip(id).and_then(|(built_in, id)| built_in.holders.get(&id));
        let keeper = holder.map(|holder| holder.keeper);
        let directory = match (id, keeper) {
            (Some(id), Some(keeper)) if id != keeper => format!("{}/{id}", handover::DIRECTORY),
            _ => String::new(),
        };
        v1::BackupJobStore {
            url: format!("on node {}", holder.map_or("that has left", |holder| &holder.name)),
            holder: keeper.or(id).unwrap_or(NodeId(0)).to_string(),
            directory,
            server: holder.map(|holder| holder.server.to_string()).unwrap_or_default(),
            read_only: self.store.is_read_only,
            ..Default::default()
        }
    }
}

impl BuiltIn {
    fn open(state: &ClusterState, vault: &Vault) -> Result<Option<Self>, BackupJobFailure> {
        if state.setting(built_in::PASSWORD_KEY).is_none() {
            return Ok(None);
        }
        let password = vault.open_setting(state, built_in::PASSWORD_KEY);
        let password = password.map_err(|error| invalid(&error.to_string()))?;

        let any_server = state.nodes.values().find(|it| it.raft_id.is_some() && it.status == NodeStatus::Up);
        let mut holders = BTreeMap::new();
        for (id, node) in state.backup_holders().map(|node| (node.id, node)).chain(state.former_holders()) {
            let server = any_server.filter(|_| node.raft_id.is_none()).map_or(node.id, |server| server.id);
            let is_up = node.status == NodeStatus::Up;
            holders.insert(id, Holder { keeper: node.id, name: node.name.to_string(), is_up, server });
        }
        Ok(Some(Self { password, holders }))
    }
}

/// The holder of the archive that a job names, if that is in the built-in store.
fn holder_of_archive(operation: &Operation) -> Option<NodeId> {
    built_in::holder_in(match operation {
        Operation::Database(job) => &job.repository,
        Operation::ListSnapshots(job) => &job.repository,
        Operation::Prune(job) => &job.repository,
        Operation::Verify(job) => &job.repository,
        _ => return None,
    })
}

fn invalid(message: &str) -> BackupJobFailure {
    BackupJobFailure::new(Kind::Invalid, message)
}
