//! The decrypted secrets that a job on the store needs.

use crate::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::backup::{Credentials, PASSWORD_KEY, STORE_KEY, Store, source};
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupJobFailure};

pub struct Access {
    pub store: Store,
    pub credentials: Credentials,
    pub password: SecretValue,
}

impl Access {
    /// # Errors
    /// No store is set, or its secrets cannot be decrypted.
    pub fn open(state: &ClusterState, vault: &Vault) -> Result<Self, BackupJobFailure> {
        let store = state.backup_store().ok_or_else(|| {
            invalid("there is no backup store: an administrator sets one with `nodectl backups set`")
        })?;
        Self::decrypt(state, vault, store, STORE_KEY, PASSWORD_KEY)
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
        Ok(Self { store, credentials, password: open(password_key)? })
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

    pub(super) fn job_with_marker(&self, marker: String, operation: Operation) -> v1::BackupJob {
        let Self { store, credentials, password } = self;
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
        };
        v1::BackupJob {
            store: Some(store),
            password: String::from_utf8_lossy(password.expose()).into_owned(),
            operation: Some(operation),
            ..Default::default()
        }
    }
}

fn invalid(message: &str) -> BackupJobFailure {
    BackupJobFailure::new(Kind::Invalid, message)
}
