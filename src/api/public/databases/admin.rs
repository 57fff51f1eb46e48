//! The DatabaseAdmin service. A change of a user is a few statements; the other calls start operations.

use super::find;
use super::login_copies::unmarked_previous_data;
use super::show::user_to_wire;
use super::sql::Session;
use crate::{Api, Fault, StoreError, tenant};
use nodectl_base::{background, clock};
use nodectl_controller::store::holds;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::database::Database;
use nodectl_model::database::users::{Catalog, Statement, UserChange};
use nodectl_model::operation::Aspect;
use nodectl_proto::v1;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// A statement may wait for an app's locks.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(10);
/// Outlasts an election.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

type Reply<T> = Result<Response<T>, Status>;

#[nodectl_macros::async_impl]
impl v1::database_admin_server::DatabaseAdmin for Api {
    async fn upgrade(&self, request: Request<v1::UpgradeDatabaseRequest>) -> Reply<v1::Operation> {
        self.start_database_upgrade(request.into_inner()).await.map(Response::new)
    }

    async fn restore(&self, request: Request<v1::CopyDatabaseRequest>) -> Reply<v1::Operation> {
        Box::pin(self.start_database_restore(request.into_inner())).await.map(Response::new)
    }

    async fn start_import(&self, request: Request<v1::StartDatabaseImportRequest>) -> Reply<v1::Operation> {
        Ok(Response::new(self.start_database_import(request.into_inner()).await?))
    }

    async fn finish_import(&self, request: Request<v1::OperationRequest>) -> Reply<v1::Operation> {
        Ok(Response::new(self.finish_database_import(request.into_inner()).await?))
    }

    async fn change_password(
        &self,
        request: Request<v1::ChangeDatabasePasswordRequest>,
    ) -> Reply<v1::Operation> {
        let is_confirmed = self.is_confirmed(&request);
        Box::pin(self.start_password_change(request.into_inner(), is_confirmed)).await.map(Response::new)
    }

    async fn list_users(
        &self,
        request: Request<v1::ListDatabaseUsersRequest>,
    ) -> Reply<v1::ListDatabaseUsersReply> {
        let request = request.into_inner();
        let database = self.find_database(&request.tenant, &request.name).await?;
        let catalog: Catalog =
            Session::await_primary(self, &database).await?.query(&Catalog::query()).await?;
        Ok(Response::new(v1::ListDatabaseUsersReply {
            users: catalog.users.iter().map(user_to_wire).collect(),
        }))
    }

    async fn add_user(&self, request: Request<v1::DatabaseUserRequest>) -> Reply<v1::DatabaseUserReply> {
        let change = UserChange::Add { read_only: request.get_ref().read_only };
        Ok(Response::new(self.change_database_user(request.into_inner(), change).await?))
    }

    async fn reset_user(&self, request: Request<v1::DatabaseUserRequest>) -> Reply<v1::DatabaseUserReply> {
        Ok(Response::new(self.change_database_user(request.into_inner(), UserChange::ResetPassword).await?))
    }

    async fn remove_user(&self, request: Request<v1::DatabaseUserRequest>) -> Reply<v1::DatabaseUserReply> {
        Ok(Response::new(self.change_database_user(request.into_inner(), UserChange::Remove).await?))
    }
}

impl Api {
    async fn find_database(&self, tenant_name: &str, name: &str) -> Result<Arc<Database>, Fault> {
        let tenant = tenant(tenant_name)?;
        self.find(|view| find(&view.state, &tenant, name).cloned()).await
    }

    async fn change_database_user(
        &self,
        request: v1::DatabaseUserRequest,
        change: UserChange,
    ) -> Result<v1::DatabaseUserReply, Fault> {
        let database = self.find_database(&request.tenant, &request.name).await?;
        holds::check(&self.store.view().state, &database.key, Aspect::Database)?;
        let session = Session::await_primary(self, &database).await?;
        let catalog: Catalog = session.query(&Catalog::query()).await?;
        let password = hex::encode(clock::random_bytes::<16>());
        let statements = catalog.plan(&request.name, &request.user, change, &password)?;

        // In a task of its own, so that a lost client does not leave a user half removed.
        let executed =
            background::spawn(tokio::time::timeout(CHANGE_TIMEOUT, execute(session, statements))).await;
        let Ok(Ok(warnings)) = executed else {
            return Err(Fault::Unavailable(format!(
                "the change of user {} did not finish: try again",
                request.user
            )));
        };

        let mut warnings = warnings?;
        if !matches!(change, UserChange::Add { .. }) {
            let digest = catalog.password_digests.get(&request.user).map(String::as_str);
            let recorded = self.record_revocation(&database, &request.user, digest, change);
            if !matches!(tokio::time::timeout(RECORD_TIMEOUT, recorded).await, Ok(Ok(()))) {
                warnings.push(
                    "the cluster could not record this change, so a restore to an earlier time would undo it"
                        .into(),
                );
            }

            for previous in unmarked_previous_data(&self.store.view().state, &database) {
                if let Err(error) =
                    Box::pin(self.revoke_same_login(&previous, &request.user, digest, change)).await
                {
                    warnings.push(format!("the old password may still work in {}: {error}", previous.key));
                }
            }
        }

        let url = |host: String| match change {
            UserChange::Remove => String::new(),
            _ => database.engine.url_of(&request.user, &host, &password),
        };
        Ok(v1::DatabaseUserReply {
            warnings,
            url: url(database.host()),
            replica_url: url(database.replica_host()),
        })
    }

    /// Repeats a revocation in another database, if its user has the password with this `digest` there too.
    async fn revoke_same_login(
        &self,
        other: &Database,
        user: &str,
        digest: Option<&str>,
        change: UserChange,
    ) -> Result<(), Fault> {
        let session = Session::await_primary(self, other).await?;
        let catalog: Catalog = session.query(&Catalog::query()).await?;
        if digest.is_none() || catalog.password_digests.get(user).map(String::as_str) != digest {
            return Ok(());
        }

        let password = hex::encode(clock::random_bytes::<16>());
        execute(session, catalog.plan(other.key.app.as_str(), user, change, &password)?).await?;
        self.record_revocation(other, user, digest, change).await
    }

    /// Keeps a restore, and the previous data, from accepting the old password. It comes last, because it needs a quorum.
    async fn record_revocation(
        &self,
        database: &Database,
        user: &str,
        digest: Option<&str>,
        change: UserChange,
    ) -> Result<(), Fault> {
        loop {
            let state = self.view(false).await?.state;
            let is_removed = change == UserChange::Remove;
            let mut changes =
                state.revoke_in_previous_data(&database.key, user, is_removed).map_err(Rejection::from)?;
            changes
                .push(state.revoke_login(&database.key, user, digest, is_removed).map_err(Rejection::from)?);
            let action = Action::ChangeSettings(changes);
            match self.store.propose(&self.by(), action).await {
                Err(StoreError::Rejected(Rejection::Conflict(_))) => tokio::time::sleep(RETRY_DELAY).await,
                result => return Ok(result.map(drop)?),
            }
        }
    }
}

/// Returns the warnings.
async fn execute(session: Session, statements: Vec<Statement>) -> Result<Vec<String>, Fault> {
    let mut warnings = Vec::new();
    for statement in statements {
        match statement {
            Statement::Script { database, sql } => drop(session.script(&database, &sql).await?),
            Statement::EndSessions(condition) => warnings.extend(session.end_sessions(&condition).await?),
        }
    }
    Ok(warnings)
}
