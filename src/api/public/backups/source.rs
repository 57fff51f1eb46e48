//! Other stores as read-only sources. Opening one changes neither the cluster's store nor its password.

use super::select::Selector;
use super::store::changed_store;
use crate::{Api, Fault, auth};
use nodectl_base::clock;
use nodectl_controller::archive::catalogue;
use nodectl_controller::backups::{Access, read_snapshot};
use nodectl_model::ClusterState;
use nodectl_model::backup::{Backup, Repository, Store, source};
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::command::Action;
use nodectl_proto::v1;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Request, Response, Status};

/// A source's backups, by the path of their repository.
type Catalogues = BTreeMap<String, Vec<Backup>>;

#[nodectl_macros::async_impl]
impl v1::backup_sources_server::BackupSources for Api {
    async fn open(
        &self,
        request: Request<v1::SetBackupStoreRequest>,
    ) -> Result<Response<v1::BackupSource>, Status> {
        Ok(Response::new(Box::pin(self.add_source(request.into_inner())).await?))
    }
}

impl Api {
    async fn add_source(&self, request: v1::SetBackupStoreRequest) -> Result<v1::BackupSource, Fault> {
        let state = self.view(false).await?.state;
        let store = Store { is_read_only: true, ..changed_store(None, &request)? };
        if store.is_built_in() {
            return Err(Fault::Invalid("backups in the built-in store need no --from".into()));
        }
        let url = store.url.clone();
        let credentials = self.store_credentials(&state, &store, &request)?;
        let mut access = Access::new(store, credentials, self.last_store_password(&state)?);

        let paths = catalogue::paths(&access, self, "").await.map_err(|it| unreadable(&access, &it))?;
        let path = paths.first().ok_or_else(|| Fault::NotFound(format!("{url} holds no backups")))?;
        self.find_password(&state, &mut access).await?;
        self.list_backups(&access, path).await?;

        let id = format!("{:016x}", clock::random_u64());
        let writes = vec![
            BACKUP_STORE
                .set(source::store_key(&id), &access.store)
                .with_secret(access.credentials.to_secret()),
            SettingWrite::set(source::password_key(&id), "").with_secret(access.password.clone()),
        ];
        self.write_settings(writes).await?;
        tracing::info!(url, "opened a store for reading");
        Ok(v1::BackupSource { id })
    }

    /// The source with this id, or the cluster's own store if the id is empty.
    pub(crate) fn open_backup_source(&self, state: &ClusterState, id: &str) -> Result<Access, Fault> {
        if !id.is_empty() && !auth::is_administrator() {
            return Err(Fault::Denied("--from is only for cluster administrators".into()));
        }
        Access::open_source(state, self.vault()?, id).map_err(|failure| Fault::Conflict(failure.message))
    }

    /// The earlier buckets and directories, with their ids as sources.
    pub(crate) fn open_earlier_stores(&self, state: &ClusterState) -> Vec<(String, Access)> {
        let Some(vault) = &self.vault else { return Vec::new() };
        let mut opened = Vec::new();
        for id in state.earlier_stores() {
            match Access::open_source(state, vault, &id) {
                Ok(access) => opened.push((id, access)),
                Err(error) => tracing::warn!(%error, "could not open an earlier backup store"),
            }
        }
        opened
    }

    /// Lists the selected backups in a source. `None` if the state's own catalogues serve, which those of a
    /// rehearsal do not: production may have added backups.
    pub(super) async fn read_source(
        &self,
        id: &str,
        selector: &Selector,
    ) -> Result<Option<Catalogues>, Fault> {
        let is_shared = |store: Store| store.is_read_only && !store.is_built_in();
        if id.is_empty() && !self.store.view().state.backup_store().is_some_and(is_shared) {
            return Ok(None);
        }
        let state = self.view(false).await?.state;
        let access = self.open_backup_source(&state, id)?;
        let lineage = state.lineage();
        // These include shared volumes. A removed app has none, but may have backups in the source.
        let known = selector.find(&state).unwrap_or_default();

        let mut catalogues = Catalogues::new();
        for path in catalogue::paths(&access, self, "").await.map_err(|it| unreadable(&access, &it))? {
            if state.repository_subject(&path).is_some_and(|it| selector.contains(&it) || known.contains(&it))
            {
                let mut backups = self.list_backups(&access, &path).await?;
                let recorded = state.catalogue(&state.repository_at(&access.store, &path));
                for backup in &mut backups {
                    backup.is_damaged = recorded.iter().any(|it| it.id == backup.id && it.is_damaged);
                    backup.is_foreign = !lineage.includes(&backup.provenance, backup.at_ms);
                }
                catalogues.insert(path, backups);
            }
        }
        Ok(Some(catalogues))
    }

    /// A private copy of the state that lists a source's backups in place of the cluster's own.
    pub(super) fn with_catalogues(
        &self,
        state: &ClusterState,
        catalogues: Option<&Catalogues>,
    ) -> Result<ClusterState, Fault> {
        let mut copy = state.clone();
        let Some((catalogues, store)) = catalogues.zip(state.backup_store()) else { return Ok(copy) };

        let paths: BTreeSet<&str> =
            state.repository_paths().chain(catalogues.keys().map(String::as_str)).collect();
        for path in paths {
            let backups = catalogues.get(path).map_or(&[][..], Vec::as_slice);
            let repository = Repository {
                listed_in: state.backup_epoch(&store),
                catalogue_store_id: String::new(),
                count: backups.len() as u32,
                latest: backups.iter().rfind(|backup| backup.is_good()).cloned(),
                ..state.repository_at(&store, path)
            };
            let mut changes = state.catalogue_changes(path, backups);
            changes.push(repository.write());
            self.apply_to_copy(&mut copy, Action::ChangeSettings(changes))?;
        }
        Ok(copy)
    }

    /// Oldest first. A repository that does not exist has none.
    pub(super) async fn list_backups(&self, access: &Access, path: &str) -> Result<Vec<Backup>, Fault> {
        let list = Operation::ListSnapshots(v1::ListSnapshotsJob { repository: path.to_owned() });
        match self.host.run_backup_job(None, access.unchecked_job(list)).await {
            Ok(reply) => Ok(reply.snapshots.iter().map(read_snapshot).collect()),
            Err(failure) if failure.kind() == Kind::NotFound => Ok(Vec::new()),
            Err(failure) => Err(unreadable(access, &failure)),
        }
    }
}

pub(super) fn unreadable(access: &Access, failure: &v1::BackupJobFailure) -> Fault {
    let url = &access.store.url;
    Fault::Conflict(match failure.kind() {
        Kind::WrongKey => {
            format!("no password of this cluster opens {url}: it holds another cluster's backups")
        }
        _ => format!("could not read {url}: {failure}"),
    })
}
