//! Changes a database's members, size or image.

use super::{find, release};
use crate::public::registry::PullPolicy;
use crate::public::workloads::rollout::deploy::content_hash;
use crate::public::workloads::rollout::refusals::capacity;
use crate::{Api, Fault, Progress, tenant};
use futures_util::future::BoxFuture;
use nodectl_model::ClusterState;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, Reply};
use nodectl_model::database::manifest::{SETTINGS_VARIABLE, Size};
use nodectl_model::database::members::REGROWTH_PREFIX;
use nodectl_model::database::{Change, Database, Engine};
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use std::time::Duration;

/// A change that has passed its checks.
pub(crate) struct Update {
    pub key: AppKey,
    /// `None` if the request has no effect.
    pub action: Option<Action>,
    notes: Vec<String>,
}

impl Api {
    pub(super) fn update_database(
        &self,
        request: v1::UpdateDatabaseRequest,
    ) -> BoxFuture<'_, Result<v1::DatabaseChangeReply, Fault>> {
        Box::pin(async move {
            let _naming = self.naming.read().await;
            let state = self.view(false).await?.state;
            let Update { key, action, notes } = self.plan_update(&state, request).await?;
            let reply = match action {
                Some(action) => self.store.propose(&self.by(), action).await?,
                None => Reply::Unchanged,
            };
            self.database_change_reply(&key, &reply, notes).await
        })
    }

    pub(crate) fn plan_update<'a>(
        &'a self,
        state: &'a ClusterState,
        request: v1::UpdateDatabaseRequest,
    ) -> BoxFuture<'a, Result<Update, Fault>> {
        Box::pin(async move {
            let tenant = tenant(&request.tenant)?;
            let database = find(state, &tenant, &request.name)?.clone();
            let key = &database.key;

            let app = state.app(key).filter(|app| !app.removing);
            let app = app.ok_or_else(|| Fault::Conflict(format!("database {key} is being removed")))?;
            if app.stopped {
                return Err(Fault::Conflict(format!(
                    "database {key} is stopped: run `nodectl app start {key}` first"
                )));
            }
            if let Some(status) = database.copy_status() {
                return Err(Fault::Conflict(format!("database {key} cannot be changed yet: {status}")));
            }
            let base =
                state.base_release(app).ok_or_else(|| Fault::Internal(format!("{key} has no release")))?;

            if database.is_moving() {
                return Err(Fault::Conflict(format!(
                    "database {key} is moving off a draining node: wait until `nodectl db show {key}` says ready"
                )));
            }

            let members = request.members.unwrap_or(database.members);
            database.engine.check_members(members)?;
            if members > database.members {
                release::check_nodes(state, members)?;
            }

            let current = Size::of(&base.spec).unwrap_or_else(|| Size::default_of(database.engine));
            let size = Size {
                memory_bytes: request.memory_bytes.unwrap_or(current.memory_bytes),
                cpu_milli: request.cpu_milli.unwrap_or(current.cpu_milli),
            };
            let image = self.next_database_image(&database, base, request.image.as_deref()).await?;
            let resized = database.resized_to(members);
            let spec = image.spec(state, &resized, size, Some(&*base.spec))?;
            let has_supervisor = base.spec.processes.values().any(|process| process.has_supervisor());
            let changes_supervision = has_supervisor != resized.has_roles();

            // Adding members to Postgres restarts none, even if this version would build another spec.
            let is_new = content_hash(&image.record.digest, &spec) != base.hash
                && (size != current || request.image.is_some() || changes_supervision);
            let (mut steps, mut notes) = (Vec::new(), Vec::new());
            if is_new || app.target.is_none() {
                notes = self.prefetch_for_rollout(state, key, &image.record.digest, &spec).await?;
                notes.extend(
                    (members == 1 || changes_supervision)
                        .then(|| format!("{key} is unavailable while its member restarts")),
                );
                notes.extend(lowered_connection_limit(&base.spec, &spec));
                steps.push(image.deploy(state, &database, spec));
            }
            if members != database.members {
                steps.push(release::scale(&database, members));
            }
            if steps.is_empty() {
                return Ok(Update { key: key.clone(), action: None, notes });
            }

            let change = if members < database.members {
                notes.push(self.check_shrink(state, &database).await?);
                let regrowth = SettingChange::remove(format!("{REGROWTH_PREFIX}{}", database.id));
                steps.push(Action::ChangeSettings(vec![regrowth]));
                Change::KeepPrimary { modified: database.modified }
            } else {
                Change::Update { members, major: image.version.major }
            };

            let action = change.of(key, steps);
            capacity::check_capacity(state, key, &action, "`nodectl node ls` shows the free capacity")
                .await?;
            Ok(Update { key: key.clone(), action: Some(action), notes })
        })
    }

    /// Refuses to remove the standbys of a primary that may be lost. Returns a note on the result.
    async fn check_shrink(&self, state: &ClusterState, database: &Database) -> Result<String, Fault> {
        let key = &database.key;
        let reports = self.member_reports(state, database).await;
        let inputs = nodectl_controller::databases::inputs(state, database, reports, Duration::ZERO);

        match inputs.running_primary().and_then(|primary| state.member_node(database, primary.member.slot)) {
            Some(node) => Ok(format!("{key} keeps its primary on {}, and no longer fails over", node.name)),
            None => Err(Fault::Conflict(format!(
                "database {key} cannot shrink while it has no running primary: see `nodectl db show {key}`"
            ))),
        }
    }

    /// The image after an update. An empty `reference` pulls the current one's tag again.
    async fn next_database_image(
        &self,
        database: &Database,
        base: &Release,
        reference: Option<&str>,
    ) -> Result<release::EngineImage, Fault> {
        let (tenant, engine) = (&database.key.tenant, database.engine);
        let current = self.engine_image(engine, self.image_of_release(base).await?).await?;
        let found = match reference {
            None => return Ok(current),
            Some("") => {
                let progress = Progress::new().0;
                Box::pin(self.ensure_image(tenant, &base.image_name, PullPolicy::Always, &progress)).await?
            }
            Some(reference) => Box::pin(self.image_to_deploy(tenant, reference)).await?,
        };

        let next = self.engine_image(engine, found).await?;
        // The members refuse data of another base system, and the image that they refused says nothing about it.
        let is_unopened = engine == Engine::Postgres
            && database.roles.system_id.is_none()
            && self.store.view().state.app(&database.key).is_some_and(|app| app.serving.is_none());
        if !is_unopened || next.version.major != current.version.major {
            current.version.check_upgrade(database, &next.version, &next.name)?;
        }
        Ok(next)
    }
}

/// A warning if the default of `max_connections` falls with the memory.
fn lowered_connection_limit(old: &AppSpec, new: &AppSpec) -> Option<String> {
    let limit = |spec: &AppSpec| {
        let settings = spec.processes.values().next()?.env.get(SETTINGS_VARIABLE)?;
        settings.lines().find_map(|line| line.strip_prefix("max_connections = ")?.parse::<u32>().ok())
    };
    let (old, new) = limit(old).zip(limit(new))?;
    (new < old).then(|| {
        format!("warning: with less memory, the default of max_connections falls from {old} to {new}")
    })
}
