//! Attaches and detaches a database, and rolls the change out to the app.

use super::find;
use crate::public::workloads::redeploy::Roll;
use crate::public::workloads::{config, target};
use crate::{Api, Fault, tenant};
use futures_util::future::BoxFuture;
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::command::Reply;
use nodectl_model::database::Change;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;

impl Api {
    pub(super) fn change_attachment(
        &self,
        request: v1::AttachDatabaseRequest,
        attaches: bool,
    ) -> BoxFuture<'_, Result<v1::AttachDatabaseReply, Fault>> {
        Box::pin(async move {
            let tenant = tenant(&request.tenant)?;
            let state = self.view(false).await?.state;
            let database = find(&state, &tenant, &request.name)?.clone();
            let app = AppKey { tenant, app: target::app_name(&request.app)? };

            // Attaching again keeps the variable, unless the request names another.
            let known = database.attachments.get(&app.app).cloned();
            let given = Some(request.variable).filter(|variable| attaches && !variable.is_empty());
            let variable = given.or(known).unwrap_or_else(|| database.engine.variable().to_owned());
            let change = match attaches {
                true => Change::Attach { app: app.app.clone(), variable: variable.clone() },
                false => Change::Detach { app: app.app.clone() },
            };
            let action = change.of(&database.key, Vec::new());

            let requested = request.roll.unwrap_or_default();
            check_can_roll(&state, &app, &requested)?;
            let touched: Vec<AppKey> = state.app(&app).map(|app| app.key.clone()).into_iter().collect();
            let roll = Roll::new(Some(requested), &format!("database {}", database.key), &touched)?;

            let mut after = state.clone();
            let mut reply = self.apply_to_copy(&mut after, action.clone())?;
            if !roll.dry_run {
                reply = self.store.propose(&self.by(), action).await?;
                after = self.view(false).await?.state;
            }

            Ok(v1::AttachDatabaseReply {
                changed: reply != Reply::Unchanged,
                variable,
                apps: self.roll(&roll, &after, &touched).await?,
                notes: config::mistyped(&state, &ConfigKey::of_app(&app)).into_iter().collect(),
            })
        })
    }
}

/// Refuses before anything is changed.
fn check_can_roll(state: &ClusterState, key: &AppKey, roll: &v1::RollRequest) -> Result<(), Fault> {
    let is_deploying = state.app(key).is_some_and(|app| app.deployment.is_some());
    if is_deploying && roll.deploy && !roll.dry_run && !roll.force {
        return Err(Fault::Conflict(format!(
            "app {key} is being deployed, so nothing was changed: wait for it (`nodectl status {key} --watch`), \
             add --no-deploy, or supersede the rollout with --force"
        )));
    }
    Ok(())
}
