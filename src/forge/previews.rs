//! The life of a preview: its name, its reservation, and its removal.

use super::records::{self, PREVIEW, Preview, PreviewOptions, Status, Target};
use crate::{Fault, Forge};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::forge::{CONNECTIONS, ENDED_PREVIEWS, PREVIEWS, PROGRESS, setting_key};
use nodectl_model::ids::{AppKey, AppName};
use nodectl_model::task::{Kind, State, Task};
use std::time::Duration;
use tokio::sync::watch;

const PREVIEWS_PER_APP_MAX: usize = 20;
const NAME_BYTES_MAX: usize = 40;
pub(crate) const AUTHOR: &str = "previews";
/// The time between the steps of a removal.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(500);
/// Cluster time may be stepped, so a long timer could miss an expiry.
const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The app `PARENT-NAME`. If that is too long, a hash replaces its middle.
pub fn preview_key(parent: &AppKey, name: &str) -> Result<AppKey, Fault> {
    AppName::new(name)
        .map_err(|error| Fault::Invalid(format!("the preview name {name:?} {}", error.problem)))?;

    let mut full = format!("{parent}-{name}");
    if full.len() > NAME_BYTES_MAX {
        let hash = blake3::hash(full.as_bytes()).to_hex();
        let (start, end) = (&full[..20], &full[full.len() - 12..]);
        full = format!("{}-{}-{}", start.trim_end_matches('-'), &hash[..6], end.trim_start_matches('-'));
    }
    let app = AppName::new(&full).map_err(|error| Fault::Invalid(error.to_string()))?;
    Ok(AppKey { tenant: parent.tenant.clone(), app })
}

impl Forge {
    /// Marks `app` as a preview of `parent` and prepares its database. For an existing one, it restarts its life.
    pub async fn reserve_preview(
        &self,
        parent: &AppKey,
        app: &AppKey,
        pull_request: Option<u64>,
        options: PreviewOptions,
        own_grants: Option<PreviewOptions>,
        by: &str,
    ) -> Result<(), Fault> {
        let state = self.store.read().await?.state;
        let expires_at_ms = self.store.now().unix_ms.saturating_add(options.ttl_ms);
        let parent = parent.app.clone();
        let mut preview =
            Preview { parent, pull_request, expires_at_ms, options, own_grants, is_suspended: false };
        check_name_is_free(&state, app, &preview)?;
        if state.read(&PREVIEW, &setting_key(PREVIEWS, app))?.is_none() {
            self.detach_databases(&state, app, by).await?;
        }

        // A preview keeps its database for life.
        let known = Preview::of(&state, app).and_then(|known| known.options.database);
        preview.options.database = known.or(preview.options.database);

        let key = setting_key(PREVIEWS, app);
        let changes = vec![
            PREVIEW.set(key.clone(), &preview).if_version(state.setting_version(&key)),
            SettingChange::remove(setting_key(ENDED_PREVIEWS, app)).if_version(0),
        ];
        let proposed = self.store.propose(by, Action::ChangeSettings(changes)).await;
        proposed.map_err(|error| Fault::Unavailable(error.to_string()))?;
        Box::pin(self.prepare_preview_database(app, &preview, by)).await
    }

    /// Removes previews that have ended or expired, and the records of former connections.
    pub(crate) async fn sweep_previews(&self, mut changes: watch::Receiver<()>) {
        loop {
            let delay = Box::pin(self.sweep_previews_once()).await;
            let _ = tokio::time::timeout(delay, changes.changed()).await;
        }
    }

    /// Returns the time until the next sweep is due.
    async fn sweep_previews_once(&self) -> Duration {
        let (state, now_ms) = (self.store.view().state, self.store.now().unix_ms);
        let (previews, mut delay) = (Preview::all(&state).collect::<Vec<_>>(), SWEEP_INTERVAL_MAX);
        let mut changes = abandoned_records(&state);

        for (app, preview) in previews {
            let is_orphan = preview.pull_request.is_some()
                && state.setting(&setting_key(CONNECTIONS, &preview.parent_key(&app))).is_none();
            let left_ms = preview.expiry_ms(&state, &app).saturating_sub(now_ms);
            if Preview::has_ended(&state, &app) {
                match self.dismantle_preview(&state, &app, &preview).await {
                    Ok(()) => delay = delay.min(REMOVAL_INTERVAL),
                    Err(error) => {
                        tracing::warn!(app = app.qualified(), %error, "could not remove a preview; retrying");
                        delay = delay.min(REMOVAL_INTERVAL * 20);
                    }
                }
            } else if is_orphan || left_ms == 0 && !is_being_deployed(&state, &app, &preview) {
                // The version check protects a preview whose life has just been extended.
                let key = setting_key(PREVIEWS, &app);
                changes.push(PREVIEW.set(key.clone(), &preview).if_version(state.setting_version(&key)));
                changes.push(SettingChange::set(setting_key(ENDED_PREVIEWS, &app), ""));
            } else {
                delay = delay.min(Duration::from_millis(left_ms).max(REMOVAL_INTERVAL));
                match Box::pin(self.withdraw_grants(&state, &app, &preview)).await {
                    Ok(true) => {}
                    Ok(false) => delay = delay.min(REMOVAL_INTERVAL),
                    Err(error) => {
                        tracing::warn!(app = app.qualified(), %error, "could not withdraw a grant; retrying");
                        delay = delay.min(REMOVAL_INTERVAL * 20);
                    }
                }
            }
        }

        if !changes.is_empty() && self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await.is_err() {
            delay = delay.min(REMOVAL_INTERVAL);
        }
        delay
    }

    /// Takes the next step of a removal. The record goes last, so that a new leader continues.
    async fn dismantle_preview(
        &self,
        state: &ClusterState,
        app: &AppKey,
        preview: &Preview,
    ) -> Result<(), Fault> {
        if let Some(running) = state.app(app) {
            if !running.removing {
                tracing::info!(app = app.qualified(), "removing a preview");
                let purge = Maintenance::ChangeVolumes(VolumeChange::PurgeApp(app.clone()));
                self.store.propose(AUTHOR, Action::Maintain(purge)).await?;
            }
            return Ok(());
        }
        if !Box::pin(self.remove_preview_database(state, app, preview)).await? {
            return Ok(());
        }

        // `app rm` leaves the volumes of a preview behind.
        let volumes = state.volumes_of(app).map(|record| Action::RemoveVolume {
            app: app.clone(),
            name: record.key.name.clone(),
            slot: Some(record.key.slot),
        });
        let mut actions: Vec<Action> = volumes.collect();

        let generated = generated_images(&app.app);
        for (tenant, name) in state.images.keys() {
            if *tenant == app.tenant && generated.contains(name) {
                actions.push(Action::RemoveImage { tenant: tenant.clone(), name: name.clone() });
            }
        }
        let records = [PREVIEWS, ENDED_PREVIEWS].map(|area| SettingChange::remove(setting_key(area, app)));
        actions.push(Action::ChangeSettings(records.into()));

        for action in actions {
            self.store.propose(AUTHOR, action).await?;
        }
        Ok(())
    }
}

/// The images that a preview's deploys make: a build or a site, and files. Other tags are a user's.
pub fn generated_images(app: &AppName) -> [String; 2] {
    [format!("{app}:nodectl-build"), format!("nodectl-files/{app}:latest")]
}

/// A short lifetime must not end during the build.
fn is_being_deployed(state: &ClusterState, app: &AppKey, preview: &Preview) -> bool {
    let subject = preview.pull_request.map(Target::PullRequest);
    let attempt = subject.and_then(|it| records::attempts(state, &preview.parent_key(app)).remove(&it));
    let is_building = |task: &Task| {
        task.tenant == app.tenant.as_str()
            && task.owner == app.app.as_str()
            && task.kind == Kind::Build
            && task.observed_state(state) == State::Running
    };

    attempt.is_some_and(|attempt| matches!(attempt.status, Status::Waiting | Status::Deploying))
        || state.app(app).is_some_and(|app| app.deployment.is_some())
        || state.tasks().iter().any(is_building)
}

/// A preview is deleted with its data, so it must not take over anything that exists.
fn check_name_is_free(state: &ClusterState, app: &AppKey, preview: &Preview) -> Result<(), Fault> {
    let parent = preview.parent_key(app);
    let problem = match Preview::of(state, app) {
        Some(_) if Preview::has_ended(state, app) => {
            return Err(Fault::Unavailable(format!(
                "the preview {app} is being removed: try again in a moment"
            )));
        }
        Some(known) if (&known.parent, known.pull_request) == (&preview.parent, preview.pull_request) => {
            return Ok(());
        }
        Some(_) => format!("another preview is named {app}: remove it with `nodectl preview rm {app}`"),
        None if Preview::exists(state, &parent) || state.database(&parent).is_some() => {
            format!("{parent} is a preview or a database, so it cannot have previews")
        }
        None if state.app(app).is_some() || state.setting(&setting_key(CONNECTIONS, app)).is_some() => {
            format!("there is an app named {app} that is not a preview")
        }
        None if state.volumes_of(app).next().is_some() => {
            format!("a removed app named {app} has left volumes: see `nodectl volume ls`")
        }
        None if state.has_kept_secrets(app) => {
            format!("a removed app named {app} has left secrets: see `nodectl config show -a {app}`")
        }
        None => match lack_of_room(state, &parent, app) {
            Some(problem) => problem,
            None => return Ok(()),
        },
    };
    Err(Fault::Conflict(problem))
}

/// The reason that `parent` cannot have the preview `app` until another one is removed.
pub(crate) fn lack_of_room(state: &ClusterState, parent: &AppKey, app: &AppKey) -> Option<String> {
    let all = Preview::all_of(state, &app.tenant);
    let others = all.iter().filter(|(key, other)| key != app && other.parent == parent.app).count();
    (others >= PREVIEWS_PER_APP_MAX).then(|| {
        format!(
            "app {parent} has {PREVIEWS_PER_APP_MAX} previews already: remove one with `nodectl preview rm`"
        )
    })
}

/// The removals of the records whose connection or preview is gone.
fn abandoned_records(state: &ClusterState) -> Vec<SettingChange> {
    let mut removals = Vec::new();
    for (area, owners) in [(PROGRESS, CONNECTIONS), (ENDED_PREVIEWS, PREVIEWS)] {
        for (name, setting) in state.settings_under(area) {
            if records::app_of(name).is_none_or(|app| state.setting(&setting_key(owners, &app)).is_none()) {
                removals.push(SettingChange::remove(format!("{area}{name}")).if_version(setting.version));
            }
        }
    }
    removals
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::TenantName;

    #[test]
    fn long_names_are_shortened_and_stay_apart() {
        let name = |parent: &str, name: &str| {
            let parent = AppKey { tenant: TenantName::default_tenant(), app: AppName::new(parent).unwrap() };
            preview_key(&parent, name).map(|key| key.to_string())
        };
        assert_eq!(name("shop", "pr-12").unwrap(), "shop-pr-12");
        assert!(name("shop", "Fix/It").is_err());

        let [one, other] = ["b", "c"].map(|middle| {
            name(&format!("{}{middle}{}", "a".repeat(25), "a".repeat(14)), "pr-12345").unwrap()
        });
        assert!(one.ends_with("-pr-12345") && one.len() <= NAME_BYTES_MAX, "{one}");
        assert_ne!(one, other);
    }
}
