//! Records a change of a Postgres database's settings. The leader's loop takes it to the members.

use super::find;
use crate::{Api, Fault, StoreError, tenant};
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::database::parameters::{self, Stage, differing};
use nodectl_model::database::{Database, Engine};
use nodectl_model::event::{EventKind, Notice};
use nodectl_proto::v1;

/// The leader's loop changes the same record.
const ATTEMPTS_MAX: u32 = 5;

impl Api {
    pub(crate) async fn configure_database(
        &self,
        request: v1::ConfigureDatabaseRequest,
    ) -> Result<v1::DatabaseChangeReply, Fault> {
        let mut attempt = 1;
        loop {
            let state = self.view(false).await?.state;
            let database = find(&state, &tenant(&request.tenant)?, &request.name)?.clone();
            let Some(action) = plan(&state, &database, &request)? else {
                return self.database_change_reply(&database.key, &Reply::Unchanged, Vec::new()).await;
            };

            match self.store.propose(&self.by(), action).await {
                Err(StoreError::Rejected(Rejection::Conflict(_))) if attempt < ATTEMPTS_MAX => attempt += 1,
                reply => return self.database_change_reply(&database.key, &reply?, Vec::new()).await,
            }
        }
    }
}

/// `None` if the settings are in effect already.
fn plan(
    state: &ClusterState,
    database: &Database,
    request: &v1::ConfigureDatabaseRequest,
) -> Result<Option<Action>, Fault> {
    let key = &database.key;
    if database.engine != Engine::Postgres {
        return Err(Fault::Invalid(format!("{key} is a Valkey database, which has no settings")));
    }
    if state.app(key).is_none_or(|app| app.stopped || app.removing) || database.roles.system_id.is_none() {
        return Err(Fault::Conflict(format!(
            "database {key} must run to check its settings: see `nodectl db show {key}`"
        )));
    }
    let known = state.database_parameters(database);
    let known = known.ok_or_else(|| Fault::Internal(format!("the settings of {key} are unreadable")))?;

    let mut values = known.current.values.clone();
    for name in &request.unset {
        if values.remove(&name.to_ascii_lowercase()).is_none() {
            return Err(Fault::NotFound(format!(
                "database {key} has no setting {name}: see `nodectl db set {key}`"
            )));
        }
    }
    values.extend(request.set.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())));
    parameters::check(&values).map_err(Fault::Invalid)?;

    let names: Vec<&str> = differing(&known.current.values, &values).collect();
    let message = match names.is_empty() {
        true if known.stage == Stage::Settled && known.failure.is_none() => return Ok(None),
        true => "applying its settings".to_owned(),
        false => format!("changing its settings: {}", names.join(", ")),
    };
    let notice = Notice {
        kind: EventKind::Database,
        app: Some(key.clone()),
        target: key.to_string(),
        node: None,
        message,
        fact: None,
    };
    let changes = vec![known.changed_to(values, true).write(state, database)];
    Ok(Some(Action::Record { changes, notices: vec![notice] }))
}
