//! Replaces the password of the app's role, and rolls its apps out.
//!
//! ```text
//! add a temporary role ─► roll the apps to it ─► change the password ─► roll them back ─► drop the role
//! ```
//! At every step, each app has a login that works. The logins are chosen at the start, so a repeated step sets the
//! same ones.

use super::start::check_size;
use super::{database_of, roll_out, unknown_step};
use crate::public::databases::sql::Session;
use crate::public::databases::{apps_with_login, find};
use crate::{Api, Fault, tenant};
use nodectl_base::clock;
use nodectl_controller::operations::{Attempt, Progress};
use nodectl_model::database::login::{self, TEMPORARY_USER_PREFIX};
use nodectl_model::database::{APP_DATABASE, APP_USER, Database, admin};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{self, DatabasePassword, Plan, Step};
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use tonic::Status;
use zeroize::Zeroizing;

/// The operation's encrypted input.
#[derive(Serialize, Deserialize)]
struct Logins {
    previous: Login,
    temporary: Login,
    new: Login,
}

#[derive(Serialize, Deserialize)]
struct Login {
    user: String,
    password: String,
}

impl Login {
    fn generate(user: String) -> Self {
        Self { user, password: hex::encode(clock::random_bytes::<16>()) }
    }
}

impl Api {
    pub(crate) async fn start_password_change(
        &self,
        request: v1::ChangeDatabasePasswordRequest,
    ) -> Result<v1::Operation, Status> {
        let tenant = tenant(&request.tenant)?;
        let state = self.state_for_operations().await?;
        let database = find(&state, &tenant, &request.name)?;
        let plan = Plan::DatabasePassword(DatabasePassword {
            database: database.key.app.clone(),
            database_id: database.id.clone(),
            revokes_first: request.now,
            changed_at: None,
        });
        if let Some(active) = self.join_operation(&state, Some(&tenant), &plan).await? {
            return Ok(active);
        }

        self.check_login_change(&state, database).await?;
        check_size(&plan, apps_with_login(&state, database).len())?;
        Session::await_primary(self, database).await?;

        let v1::DatabaseLogin { user, password } = self.database_login(&state, database)?;
        let logins = Logins {
            previous: Login { user, password },
            temporary: Login::generate(format!(
                "{TEMPORARY_USER_PREFIX}{}",
                hex::encode(clock::random_bytes::<4>())
            )),
            new: Login::generate(APP_USER.to_owned()),
        };
        let input = Zeroizing::new(serde_json::to_vec(&logins).expect("logins have a JSON form"));
        Ok(self.start_operation(Some(&tenant), plan, &input).await?)
    }
}

pub(super) async fn perform(
    api: &Api,
    attempt: &mut Attempt,
    mut plan: DatabasePassword,
    step: Step,
) -> Result<Progress, Fault> {
    let database = database_of(attempt, &plan.database, &plan.database_id)?;
    let Logins { previous, temporary, new } = serde_json::from_slice(&api.operation_input(attempt)?)
        .map_err(|_| Fault::Internal("the operation's logins are unreadable".into()))?;

    match step {
        Step::AddTemporaryLogin => {
            let session = Session::on_primary(api, &attempt.state, &database)?;
            session
                .script(APP_DATABASE, &admin::create_temporary_role(&temporary.user, &temporary.password))
                .await?;
            give_to_apps(api, attempt, &database, &temporary, "a temporary login").await?;
        }
        Step::ChangePassword => {
            let session = Session::on_primary(api, &attempt.state, &database)?;
            let script = format!("{} SELECT now();", login::apply(APP_USER, &new.password));
            let changed_at = session.script(APP_DATABASE, &script).await?;
            if plan.revokes_first {
                end_sessions(attempt, &session, &admin::opened_before(&changed_at)).await?;
            }
            plan.changed_at = Some(changed_at);
            attempt.operation.plan = Plan::DatabasePassword(plan);
            give_to_apps(api, attempt, &database, &new, "the new password").await?;
        }
        Step::RestoreLogin => {
            give_to_apps(api, attempt, &database, &previous, "the old password, which still works").await?
        }
        Step::RollOutApps => {
            let apps = apps_to_roll_out(attempt, &database);
            return roll_out::perform(api, attempt, &apps, false).await;
        }
        Step::DropTemporaryLogin => {
            // After an undo, apps may be back on the temporary role of an abandoned change.
            let prefix = if plan.changed_at.is_some() { TEMPORARY_USER_PREFIX } else { &temporary.user };
            let outdated = plan.changed_at.as_deref().map_or("false".to_owned(), admin::opened_before);
            let session = Session::on_primary(api, &attempt.state, &database)?;
            end_sessions(attempt, &session, &format!("usename ~ '^{prefix}' OR {outdated}")).await?;
            session.script(APP_DATABASE, &admin::drop_roles(prefix)).await?;
        }
        _ => return unknown_step(step),
    }
    Ok(Progress::Done)
}

/// Stores the login that the apps' next releases get.
async fn give_to_apps(
    api: &Api,
    attempt: &mut Attempt,
    database: &Database,
    login: &Login,
    description: &str,
) -> Result<(), Fault> {
    attempt.refresh().await?;
    api.store_database_login(&attempt.state, database, &login.user, &login.password).await?;
    attempt.operation.note(format!("moving the apps to {description}"));
    Ok(())
}

/// An undo skips the apps that never left the old password. One of them may be the app that cannot be rolled out.
fn apps_to_roll_out(attempt: &Attempt, database: &Database) -> Vec<AppKey> {
    let Attempt { state, operation, .. } = attempt;
    let has_changed = |key: &AppKey| {
        let mut releases = state.app(key).into_iter().flat_map(|app| state.current_releases(app));
        releases.any(|release| release.created_at >= operation.started_at)
    };
    let mut apps = apps_with_login(state, database);
    apps.retain(|key| operation.status == operation::Status::Running || has_changed(key));
    apps
}

async fn end_sessions(attempt: &mut Attempt, session: &Session, condition: &str) -> Result<(), Fault> {
    for warning in session.end_sessions(condition).await? {
        attempt.operation.note(format!("warning: {warning}"));
    }
    Ok(())
}
