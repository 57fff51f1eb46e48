//! The Databases service. `model::database` has the rules; the handlers find images, generate passwords and
//! turn each request into one command.

mod activity;
mod admin;
pub(crate) mod archives;
mod attach;
mod configure;
mod create;
mod drill;
mod image;
pub(crate) mod login;
pub(crate) mod login_copies;
pub(crate) mod mask;
mod newer;
pub(crate) mod own;
pub(crate) mod own_sql;
mod release;
mod restore_point;
mod show;
pub(crate) mod sql;
mod swap;
mod update;

pub(crate) use attach::check_rollback;
pub(crate) use create::NewDatabase;

use super::dry_runs::forecast;
use crate::{Api, Fault, auth, tenant};
use futures_util::future::BoxFuture;
use nodectl_controller::store::holds;
use nodectl_model::ClusterState;
use nodectl_model::app::backup::format_period;
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::{Action, Command, Reply};
use nodectl_model::database::{Change, Database, Engine};
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::databases_server::Databases for Api {
    async fn create(
        &self,
        request: Request<v1::CreateDatabaseRequest>,
    ) -> Result<Response<v1::DatabaseChangeReply>, Status> {
        let new = NewDatabase::of_request(request.into_inner())?;
        Ok(Response::new(self.create_database(new).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListDatabasesRequest>,
    ) -> Result<Response<v1::ListDatabasesReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let state = self.view(request.stale).await?.state;
        let chosen: Vec<Arc<Database>> = match request.name.as_str() {
            "" => state.databases_of(&tenant).filter(|it| auth::sees_app(&it.key)).cloned().collect(),
            name => vec![find(&state, &tenant, name)?.clone()],
        };

        let mut statuses = Vec::new();
        for database in &chosen {
            statuses.push(self.database_status(&state, database));
        }
        let databases = futures_util::future::join_all(statuses).await;
        Ok(Response::new(v1::ListDatabasesReply { databases }))
    }

    async fn get_activity(
        &self,
        request: Request<v1::GetDatabaseActivityRequest>,
    ) -> Result<Response<v1::DatabaseActivity>, Status> {
        Ok(Response::new(self.show_database_activity(request.into_inner()).await?))
    }

    async fn end_session(
        &self,
        request: Request<v1::EndDatabaseSessionRequest>,
    ) -> Result<Response<v1::EndDatabaseSessionReply>, Status> {
        self.end_database_session(request.into_inner()).await?;
        Ok(Response::new(v1::EndDatabaseSessionReply {}))
    }

    async fn update(
        &self,
        request: Request<v1::UpdateDatabaseRequest>,
    ) -> Result<Response<v1::DatabaseChangeReply>, Status> {
        Ok(Response::new(self.update_database(request.into_inner()).await?))
    }

    async fn configure(
        &self,
        request: Request<v1::ConfigureDatabaseRequest>,
    ) -> Result<Response<v1::DatabaseChangeReply>, Status> {
        Ok(Response::new(Box::pin(self.configure_database(request.into_inner())).await?))
    }

    async fn attach(
        &self,
        request: Request<v1::AttachDatabaseRequest>,
    ) -> Result<Response<v1::AttachDatabaseReply>, Status> {
        Ok(Response::new(self.change_attachment(request.into_inner(), true).await?))
    }

    async fn detach(
        &self,
        request: Request<v1::AttachDatabaseRequest>,
    ) -> Result<Response<v1::AttachDatabaseReply>, Status> {
        Ok(Response::new(self.change_attachment(request.into_inner(), false).await?))
    }

    async fn get_login(
        &self,
        request: Request<v1::GetDatabaseLoginRequest>,
    ) -> Result<Response<v1::DatabaseLogin>, Status> {
        let request = request.into_inner();
        let (name, own) = own::split_name(&request.name)?;
        let state = self.view(true).await?.state;
        let database = find(&state, &tenant(&request.tenant)?, name)?;
        Ok(Response::new(match &own {
            Some(own) => self.own_login(&state, database, own)?,
            None => self.database_login(&state, database)?,
        }))
    }

    async fn set_login(
        &self,
        request: Request<v1::SetDatabaseLoginRequest>,
    ) -> Result<Response<v1::SetDatabaseLoginReply>, Status> {
        Ok(Response::new(Box::pin(self.set_database_login(request.into_inner())).await?))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveDatabaseRequest>,
    ) -> Result<Response<v1::DatabaseChangeReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let (name, own) = own::split_name(&request.name)?;
        let database = find(&state, &tenant, name)?.clone();
        let key = &database.key;
        if state.replaced_database(key).is_none() {
            auth::check_whole_tenant(&tenant)?;
        }
        if let Some(own) = &own {
            let notes = Box::pin(self.remove_own_database(&state, &database, own, request.dry_run)).await?;
            return Ok(Response::new(v1::DatabaseChangeReply { changed: true, notes, ..Default::default() }));
        }
        let status = self.database_status(&state, &database).await;
        forecast::add_effects([describe_removal(&state, &status)]);

        let mut unsaved = None;
        let changed = if !request.dry_run {
            // A dry run uploads the WAL too, since its question needs the warning.
            unsaved = self.flush_before_removal(&state, &database).await;
            self.remove_database(key, request.purge).await?
        } else if let Some(action) = removal(&state, key, request.purge) {
            self.apply_to_copy(&mut state.clone(), action)?;
            true
        } else {
            false
        };

        let notes = Vec::from_iter(removal_warning(&state, &database, request.purge, unsaved));
        Ok(Response::new(v1::DatabaseChangeReply { changed, deployment: 0, database: Some(status), notes }))
    }
}

impl Api {
    /// Starts the removal; false if it has started already. Does not authorize.
    pub(crate) fn remove_database<'a>(
        &'a self,
        key: &'a AppKey,
        purge: bool,
    ) -> BoxFuture<'a, Result<bool, Fault>> {
        Box::pin(async move {
            let state = self.view(false).await?.state;
            let Some(action) = removal(&state, key, purge) else { return Ok(false) };
            self.store.propose(&self.by(), action).await?;
            Ok(true)
        })
    }

    /// Applies `action` to a private copy of the state.
    pub(crate) fn apply_to_copy(&self, state: &mut ClusterState, action: Action) -> Result<Reply, Fault> {
        state.check_holds(&action, &holds::actor())?;
        let command = Command::new(self.store.now(), self.by(), action);
        let index = state.index + 1;
        Ok(state.apply(index, &command).0.into_result()?)
    }

    /// The reply to a change that the store answered with `reply`.
    async fn database_change_reply(
        &self,
        key: &AppKey,
        reply: &Reply,
        notes: Vec<String>,
    ) -> Result<v1::DatabaseChangeReply, Fault> {
        let state = self.view(false).await?.state;
        let database = match state.database(key) {
            Some(database) => Some(self.database_status(&state, database).await),
            None => None,
        };

        let deployment = match reply {
            Reply::Deployed { deployment, .. } => deployment.0,
            _ => 0,
        };
        Ok(v1::DatabaseChangeReply { changed: *reply != Reply::Unchanged, deployment, database, notes })
    }
}

/// The sentence of a dry run, with the fate of the database's backups.
fn describe_removal(state: &ClusterState, status: &v1::DatabaseStatus) -> String {
    let name = &status.name;
    let has_backups =
        status.backups.as_ref().is_some_and(|it| it.last_backup_ms > 0 || it.is_in_earlier_store);
    match state.backup_store() {
        Some(store) if has_backups => {
            let retention = format_period(Duration::from_millis(store.retention_ms));
            format!(
                "Removes database {name}. Its backups stay until they expire: the store keeps each for {retention}."
            )
        }
        _ => format!("Removes database {name}, which has no backup."),
    }
}

/// The database of that name, if the caller may use it.
pub(crate) fn find<'a>(
    state: &'a ClusterState,
    tenant: &TenantName,
    name: &str,
) -> Result<&'a Arc<Database>, Fault> {
    let key = AppKey { tenant: tenant.clone(), app: database_name(name)? };
    auth::check_app(&key)?;
    if let Some(database) = state.database(&key) {
        return Ok(database);
    }

    let visible = state.databases_of(tenant).filter(|database| auth::sees_app(&database.key));
    let hint = match nearest(name, visible.map(|database| database.key.app.as_str())) {
        _ if state.app(&key).is_some() => format!("{key} is an ordinary app"),
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => "see `nodectl db ls`".to_owned(),
    };
    Err(Fault::NotFound(format!("there is no database {key}: {hint}")))
}

/// Databases and apps share their names.
pub(crate) fn database_name(text: &str) -> Result<AppName, Fault> {
    Ok(nodectl_operations::database::parse_name(text)?)
}

fn parse_engine(text: &str) -> Result<Engine, Fault> {
    match text.to_ascii_lowercase().as_str() {
        "postgres" | "postgresql" | "pg" => Ok(Engine::Postgres),
        "valkey" | "redis" => Ok(Engine::Valkey),
        _ => Err(Fault::Invalid(format!("the engine must be postgres or valkey; it is {text:?}"))),
    }
}

/// One warning for the volumes of all members, which have the same data. `unsaved` tells what the backups lack.
fn removal_warning(
    state: &ClusterState,
    database: &Database,
    purge: bool,
    unsaved: Option<String>,
) -> Option<String> {
    let key = &database.key;
    if state.volumes_of(key).next().is_none() {
        return unsaved;
    }

    let outcome = if purge || database.is_masking_copy() {
        "is deleted for good"
    } else if state.volumes_of(key).any(|record| state.can_trash(record)) {
        "goes to the trash for a week, space permitting"
    } else {
        "is forgotten: it remains only on nodes that left the cluster"
    };
    let backups = unsaved.map(|problem| format!("; {problem}")).unwrap_or_default();
    Some(format!("warning: the data of {key} {outcome}{backups}"))
}

/// `None` if the database is being removed already.
fn removal(state: &ClusterState, key: &AppKey, purge: bool) -> Option<Action> {
    if state.app(key).is_some_and(|app| app.removing) {
        return None;
    }

    let step = match purge || state.database(key).is_some_and(|database| database.is_masking_copy()) {
        true => Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::PurgeApp(key.clone()))),
        false => Action::RemoveApp { app: key.clone(), volumes: true },
    };
    Some(Change::Remove.of(key, vec![step]))
}
