//! Starts the change of a database's password, and keeps its logins. `operations::database::password` has its steps.

use super::start::{check_size, with_warnings};
use crate::public::databases::find;
use crate::public::databases::login::check_changeable;
use crate::public::databases::login_copies::unmarked_previous_data;
use crate::public::databases::sql::Session;
use crate::public::dry_runs::forecast;
use crate::public::workloads::rollout::rules;
use crate::{Api, Fault, tenant};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::database::own::OwnName;
use nodectl_model::database::users::login::TEMPORARY_USER_PREFIX;
use nodectl_model::database::{APP_USER, Database};
use nodectl_model::finding::Finding;
use nodectl_model::operation::{DatabasePassword, Operation, Plan};
use nodectl_operations::database::password::apps_with_login;
use nodectl_operations::effect;
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tonic::Status;
use zeroize::Zeroizing;

/// The operation's encrypted input.
#[derive(Serialize, Deserialize)]
struct Logins {
    previous: Login,
    temporary: Login,
    new: Login,
    /// Those of the apps' own databases.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    own: BTreeMap<OwnName, Logins>,
}

impl Logins {
    fn generate(previous: v1::DatabaseLogin, temporary_user: String, user: String) -> Self {
        Self {
            previous: Login { user: previous.user, password: previous.password },
            temporary: Login::generate(temporary_user),
            new: Login::generate(user),
            own: BTreeMap::new(),
        }
    }

    fn into_login(self, which: effect::Login) -> Login {
        match which {
            effect::Login::Previous => self.previous,
            effect::Login::Temporary => self.temporary,
            effect::Login::New => self.new,
        }
    }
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
        is_confirmed: bool,
    ) -> Result<v1::Operation, Status> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let database = find(&state, &tenant, &request.name)?;
        if let Some(active) = self.join_operation(&state, Some(&tenant), &plan(database, request.now)).await?
        {
            return Ok(active);
        }

        check_changeable(database)?;
        let findings = self.copied_passwords(&state, database)?;
        forecast::add_findings(&findings);
        let mut warnings = Vec::new();
        if !is_confirmed {
            rules::admit(&findings, &request.accepted_findings)?;
            warnings.extend(findings.iter().map(Finding::sentence));
        }
        let started = self.change_password_of(&state, database, request.now).await?;

        let password = self.database_login(&state, database)?.password;
        for previous in unmarked_previous_data(&state, database) {
            if !self.database_login(&state, &previous).is_ok_and(|login| login.password == password) {
                continue;
            }
            let key = &previous.key;
            warnings.push(match Box::pin(self.change_password_of(&state, &previous, request.now)).await {
                Ok(other) => format!("{key} has the same password, which operation {} replaces", other.id),
                Err(error) => format!("the old password goes on working in {key}: {error}"),
            });
        }
        Ok(with_warnings(started, warnings))
    }

    async fn change_password_of(
        &self,
        state: &ClusterState,
        database: &Database,
        revokes_first: bool,
    ) -> Result<v1::Operation, Fault> {
        let plan = plan(database, revokes_first);
        self.check_login_change(state, database).await?;
        check_size(state, &plan, apps_with_login(state, database).len())?;
        Session::await_primary(self, database).await?;

        let temporary_user = format!("{TEMPORARY_USER_PREFIX}{}", hex::encode(clock::random_bytes::<4>()));
        let previous = self.database_login(state, database)?;
        let mut logins = Logins::generate(previous, temporary_user.clone(), APP_USER.to_owned());
        for name in database.own.databases.keys() {
            // The steps find all temporary roles of this change by their prefix.
            let previous = self.own_login(state, database, name)?;
            logins.own.insert(
                name.clone(),
                Logins::generate(previous, format!("{temporary_user}_{name}"), name.to_string()),
            );
        }
        let input = Zeroizing::new(serde_json::to_vec(&logins).expect("logins have a JSON form"));
        self.start_operation(Some(&database.key.tenant), plan, &input).await
    }
}

fn plan(database: &Database, revokes_first: bool) -> Plan {
    Plan::DatabasePassword(DatabasePassword {
        database: database.key.app.clone(),
        database_id: database.id.clone(),
        revokes_first,
        changed_at: None,
    })
}

pub(super) fn read_login(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    which: effect::Login,
) -> Result<Login, Fault> {
    Ok(read_logins(api, state, operation)?.into_login(which))
}

/// As [`read_login`], for each of the apps' own databases.
pub(super) fn read_own_logins(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    which: effect::Login,
) -> Result<BTreeMap<OwnName, v1::DatabaseLogin>, Fault> {
    let mut chosen = BTreeMap::new();
    for (name, logins) in read_logins(api, state, operation)?.own {
        let Login { user, password } = logins.into_login(which);
        chosen.insert(name, v1::DatabaseLogin { user, password });
    }
    Ok(chosen)
}

fn read_logins(api: &Api, state: &ClusterState, operation: &Operation) -> Result<Logins, Fault> {
    serde_json::from_slice(&api.operation_input(state, operation)?)
        .map_err(|_| Fault::Internal("the operation's logins are unreadable".into()))
}
