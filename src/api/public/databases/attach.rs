//! Attaches and detaches a database, and rolls the change out to the app.

use super::{find, own};
use crate::public::workloads::configuration::config;
use crate::public::workloads::rollout::redeploy::Roll;
use crate::public::workloads::target;
use crate::transaction::Transaction;
use crate::{Api, Fault, tenant};
use futures_util::future::BoxFuture;
use nodectl_model::ClusterState;
use nodectl_model::app::config::{ConfigKey, Origin};
use nodectl_model::app::secret::SecretId;
use nodectl_model::app::{App, Release};
use nodectl_model::command::Reply;
use nodectl_model::database::own::OwnName;
use nodectl_model::database::{Change, Database, ResolvedDatabase};
use nodectl_model::ids::{AppKey, AppName};
use nodectl_proto::v1;
use std::sync::Arc;

impl Api {
    pub(super) fn change_attachment(
        &self,
        request: v1::AttachDatabaseRequest,
        attaches: bool,
    ) -> BoxFuture<'_, Result<v1::AttachDatabaseReply, Fault>> {
        Box::pin(async move {
            let tenant = tenant(&request.tenant)?;
            let mut state = self.view(false).await?.state;
            let (name, own) = own::split_name(&request.name)?;
            let database = find(&state, &tenant, name)?.clone();
            let app = AppKey { tenant, app: target::app_name(&request.app)? };

            // Attaching again keeps the variable, unless the request names another.
            let known = database.attachments.get(&app.app).cloned();
            let variable = match known {
                _ if attaches && !request.variable.is_empty() => request.variable.clone(),
                Some(known) => known,
                None => database.engine.variable().to_owned(),
            };
            let present = database.own.attached.get(&app.app);
            let change = match attaches {
                true => Change::Attach { app: app.app.clone(), variable: variable.clone(), own: own.clone() },
                false
                    if own.is_some()
                        && database.attachments.contains_key(&app.app)
                        && present != own.as_ref() =>
                {
                    return Ok(v1::AttachDatabaseReply { variable, ..Default::default() });
                }
                false => Change::Detach { app: app.app.clone() },
            };
            let action = change.of(&database.key, Vec::new());
            let is_replaced = |other: &&Arc<Database>| {
                let is_other = other.key != database.key || present != own.as_ref();
                attaches && request.replace && is_other && other.attachments.get(&app.app) == Some(&variable)
            };
            let replaced = state.databases_of(&app.tenant).find(is_replaced).cloned();
            let detach =
                replaced.as_ref().map(|old| Change::Detach { app: app.app.clone() }.of(&old.key, Vec::new()));

            let requested = request.roll.clone().unwrap_or_default();
            check_can_roll(&state, &app, &requested)?;
            let touched: Vec<AppKey> = state.app(&app).map(|app| app.key.clone()).into_iter().collect();
            let roll = Roll::new(Some(requested), &format!("database {}", database.key), &touched)?;

            let add = |transaction: &mut Transaction| -> Result<Reply, Fault> {
                if let Some(detach) = &detach {
                    transaction.add(detach.clone())?;
                }
                Ok(transaction.add(action.clone())?)
            };
            let mut notes = Vec::new();
            if let (true, Some(own)) = (attaches, &own) {
                // A refused attachment must leave no database behind.
                if self.assume_own_database(&mut state, &database.key, own)? {
                    notes.push(format!("{}/{own} is a new, empty database", database.key));
                }
                add(&mut self.transaction(&state))?;
                if !roll.dry_run {
                    Box::pin(self.create_own_database(&database.key, own)).await?;
                    state = self.view(false).await?.state;
                }
            }

            let mut transaction = self.transaction(&state);
            let reply = add(&mut transaction)?;
            let change = |again: &mut Transaction| add(again).map(drop);
            let apps = self.commit_and_roll(transaction, &change, &roll, &touched).await?;

            notes.extend(config::mistyped(&state, &ConfigKey::of_app(&app)));
            if let Some(old) = &replaced {
                let name = OwnName::join(&old.key.app, old.own.attached.get(&app.app));
                notes.push(format!("it replaces database {name}, which is detached"));
            }
            Ok(v1::AttachDatabaseReply { changed: reply != Reply::Unchanged, variable, apps, notes })
        })
    }
}

/// Refuses to return to a release that would write to a detached database, or has a password that was replaced.
/// A rollback has corrected both. Returns a warning for each attached database whose URL
/// the release does not get.
pub(crate) fn check_rollback(
    state: &ClusterState,
    app: &App,
    release: &Release,
) -> Result<Vec<String>, Fault> {
    let (key, number, had) = (&app.key, release.number, &release.spec.network.attached);
    let remedy = format!("`nodectl deploy --image {} --name {key}` runs its image", release.image_name);
    let wanted = state
        .resolve_databases(key, &release.spec)
        .map_err(|problem| Fault::Conflict(format!("v{number} cannot run again, because {problem}")))?;

    let is_detached = |name: &&AppName| wanted.values().all(|database| database.server.key.app != **name);
    if let Some(name) = had.values().find(is_detached).filter(|_| app.serving != Some(number)) {
        return Err(Fault::Conflict(format!(
            "v{number} uses database {name}, which was detached since: attach it again, or keep the present \
             databases; {remedy} with them"
        )));
    }

    for pinned in release.spec.all_secrets().into_iter().filter(|_| app.serving != Some(number)) {
        let id = SecretId { tenant: key.tenant.clone(), name: pinned.name.clone() };
        let is_replaced = state.secret(&id).is_some_and(|secret| secret.newest() != pinned.version);
        if let Some(database) = state.database_with_secret(&id).filter(|it| is_replaced && it.key != *key) {
            return Err(Fault::Conflict(format!(
                "v{number} has an earlier password of database {}: {remedy} with the present one",
                database.key
            )));
        }
    }

    let lacking = wanted.iter().filter(|(variable, _)| {
        !had.contains_key(*variable) || !matches!(release.spec.origin(variable), Origin::Dependency(_))
    });
    let warning = |(variable, database): (&String, &ResolvedDatabase<'_>)| {
        format!("warning: v{number} does not get {variable} from database {database}; {remedy} with it")
    };
    Ok(lacking.map(warning).collect())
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
