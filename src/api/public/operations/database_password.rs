//! Starts the change of a database's password, and keeps its logins. `operations::database::password` has its steps.

use super::start::check_size;
use crate::public::databases::find;
use crate::public::databases::sql::Session;
use crate::{Api, Fault, tenant};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::database::APP_USER;
use nodectl_model::database::users::login::TEMPORARY_USER_PREFIX;
use nodectl_model::operation::{DatabasePassword, Operation, Plan};
use nodectl_operations::database::password::apps_with_login;
use nodectl_operations::effect;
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
pub(super) struct Login {
    pub user: String,
    pub password: String,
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
        let state = self.view(false).await?.state;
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
        check_size(&state, &plan, apps_with_login(&state, database).len())?;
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

pub(super) fn read_login(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    which: effect::Login,
) -> Result<Login, Fault> {
    let logins: Logins = serde_json::from_slice(&api.operation_input(state, operation)?)
        .map_err(|_| Fault::Internal("the operation's logins are unreadable".into()))?;
    Ok(match which {
        effect::Login::Previous => logins.previous,
        effect::Login::Temporary => logins.temporary,
        effect::Login::New => logins.new,
    })
}
