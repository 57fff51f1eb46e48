//! Chooses the password of a backup store.
//!
//! Each repository's master key derives from the password, and restic cannot change a master key without
//! rewriting all data. A new password therefore needs an empty store, and former ones are kept for theirs.

use crate::{Api, Fault};
use nodectl_base::clock;
use nodectl_controller::backups::Access;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::backup::PASSWORD_KEY;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_proto::v1;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;

/// Once a password was replaced, all of them, numbered from the oldest. [`PASSWORD_KEY`] has the one in use.
const HISTORY: &str = "backup/password/";

impl Api {
    /// Generates and stores the password on first use.
    pub(super) async fn backup_password(&self, state: &ClusterState) -> Result<SecretValue, Fault> {
        if state.setting(PASSWORD_KEY).is_some() {
            return self.open_password(state, PASSWORD_KEY);
        }

        let password = generate();
        let write = SettingWrite::set(PASSWORD_KEY, "").with_secret(password.clone()).if_version(0);
        self.write_settings(vec![write]).await?;
        Ok(password)
    }

    /// The password of the last bucket or directory. The built-in store has its own.
    pub(super) fn last_store_password(&self, state: &ClusterState) -> Result<SecretValue, Fault> {
        if state.setting(PASSWORD_KEY).is_none() {
            return Err(Fault::Conflict("this cluster has had no bucket or directory as its store".into()));
        }
        self.open_password(state, PASSWORD_KEY)
    }

    /// Gives `access` a new password, and returns the writes that record it.
    pub(super) async fn replace_password(
        &self,
        state: &ClusterState,
        access: &mut Access,
    ) -> Result<Vec<SettingWrite>, Fault> {
        let is_in_use = state.backup_store().is_some_and(|old| old.url == access.store.url);
        if is_in_use || self.any_repository(access).await?.is_some() {
            return Err(Fault::Conflict(format!(
                "the backups in {} keep their keys for life: give --new-key with an empty --store, such as \
                 another prefix",
                access.store.url
            )));
        }

        let former = std::mem::replace(&mut access.password, generate());
        let known = state.settings_under(HISTORY).count();
        let added = (known == 0).then_some(former).into_iter().chain([access.password.clone()]);
        let entry = |(number, password): (usize, SecretValue)| {
            SettingWrite::set(format!("{HISTORY}{number:06}"), "").with_secret(password).if_version(0)
        };
        Ok((known..).zip(added).map(entry).chain([use_password(access)]).collect())
    }

    /// Gives `access` the password that opens its store, or the newest if that is empty. Returns the writes that
    /// record it.
    pub(super) async fn find_password(
        &self,
        state: &ClusterState,
        access: &mut Access,
    ) -> Result<Vec<SettingWrite>, Fault> {
        let keys: Vec<String> =
            state.settings_under(HISTORY).map(|(name, _)| format!("{HISTORY}{name}")).collect();
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        let repository = self.any_repository(access).await?;
        for key in keys.iter().rev() {
            access.password = self.open_password(state, key)?;
            let Some(repository) = repository.clone() else { break };
            let list = Operation::ListSnapshots(v1::ListSnapshotsJob { repository });
            match self.host.run_backup_job(None, access.unchecked_job(list)).await {
                Ok(_) => break,
                // If none opens it, the claim of the store says so.
                Err(failure) if failure.kind() == Kind::WrongKey => {}
                Err(failure) => return Err(not_set(&failure)),
            }
        }
        Ok(vec![use_password(access)])
    }

    async fn any_repository(&self, access: &Access) -> Result<Option<String>, Fault> {
        let list = Operation::ListRepositories(v1::ListRepositoriesJob::default());
        match self.host.run_backup_job(None, access.unchecked_job(list)).await {
            Ok(reply) => Ok(reply.repositories.into_iter().next()),
            Err(failure) if failure.kind() == Kind::NoStore => Ok(None),
            Err(failure) => Err(not_set(&failure)),
        }
    }

    fn open_password(&self, state: &ClusterState, key: &str) -> Result<SecretValue, Fault> {
        self.vault()?.open_setting(state, key).map_err(|error| Fault::Internal(error.to_string()))
    }
}

fn generate() -> SecretValue {
    SecretValue::new(hex::encode(clock::random_bytes::<24>()).into_bytes())
}

fn use_password(access: &Access) -> SettingWrite {
    SettingWrite::set(PASSWORD_KEY, "").with_secret(access.password.clone())
}

fn not_set(failure: &v1::BackupJobFailure) -> Fault {
    Fault::Conflict(format!("the store was not set: {failure}"))
}
