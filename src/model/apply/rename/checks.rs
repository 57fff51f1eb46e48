//! Refuses a rename that would break something, or mix the app with the remains of another.

use crate::app::config::ConfigKey;
use crate::app::{AppSpec, ProcessSpec};
use crate::cluster::node::NodeStatus;
use crate::command::Rejection;
use crate::forge::{CONNECTIONS, PREVIEWS, setting_key};
use crate::ids::AppKey;
use crate::state::ClusterState;
use crate::task::State;
use crate::task::job::ACTIVE_PREFIX;

/// A volume's record lists them all.
const RENAMES_MAX: usize = 100;

impl ClusterState {
    /// Names every obstacle at once.
    pub(super) fn check_rename(&self, old: &AppKey, new: &AppKey) -> Result<(), Rejection> {
        self.living_app(old)?;
        let obstacles = if old == new {
            vec!["that is its name already".to_owned()]
        } else if self.app(new).is_some() {
            vec![format!("app {new} exists")]
        } else if self.database(old).is_some() || self.setting(&setting_key(PREVIEWS, old)).is_some() {
            vec!["a managed database or a preview keeps its name".to_owned()]
        } else {
            [self.remains_under(new, old), self.references_to(old), self.work_on(old)].concat()
        };

        if obstacles.is_empty() {
            return Ok(());
        }
        Err(Rejection::Conflict(format!("cannot rename app {old} to {new}: {}", obstacles.join("; "))))
    }

    /// Whether the app has volumes, deleted ones or backups.
    pub(super) fn has_stored_data(&self, app: &AppKey) -> bool {
        self.volumes_of(app).next().is_some()
            || self.trash_of(app).next().is_some()
            || !self.repositories_of(app).is_empty()
    }

    /// The things that a removed or future app has under the new name.
    fn remains_under(&self, new: &AppKey, old: &AppKey) -> Vec<String> {
        let mut found: Vec<String> = (self.volumes_of(new))
            .map(|it| format!("a removed app has left the volume {0} (`nodectl volume rm {0}`)", it.key))
            .collect();

        // They would be lost from view when the name gets another directory of the store.
        let backed_up =
            self.repositories_of(new).into_iter().filter(|it| it.count > 0 && self.has_stored_data(old));
        found.extend(backed_up.map(|it| {
            format!("a removed app has left backups of {0} (`nodectl backups rm {0} --all`)", it.subject)
        }));
        if self
            .config(&ConfigKey::of_app(new))
            .is_some_and(|it| !it.values.is_empty() || !it.secrets.is_empty())
        {
            found.push(format!("variables are set for {new} already (`nodectl config show -a {new}`)"));
        }
        if self.setting(&setting_key(CONNECTIONS, new)).is_some() {
            found.push(format!("{new} is connected to a repository (`nodectl git repo rm {new}`)"));
        }
        let attached = self.databases_of(&new.tenant).filter(|it| it.attachments.contains_key(&new.app));
        found.extend(attached.map(|it| {
            format!("database {0} is attached to {new} (`nodectl db detach {0} -a {new}`)", it.key)
        }));
        found
    }

    /// The uses of the old name that only their owners can change.
    fn references_to(&self, old: &AppKey) -> Vec<String> {
        let mut found = Vec::new();
        for app in self.apps.values().filter(|app| !app.removing) {
            let key = self.current_releases(app).find_map(|release| key_naming(&app.key, &release.spec, old));
            // The caller may not know the apps of other tenants.
            let user = if app.key.tenant == old.tenant {
                format!("app {}", app.key)
            } else {
                "another tenant".into()
            };
            found.extend(key.map(|key| format!("{user} names it in {key}")));
        }

        let parent = format!("\"parent\":\"{}\"", old.app);
        let previews = self.settings_under(&format!("{PREVIEWS}{}/", old.tenant));
        let previews = previews.filter(|(_, record)| record.value.contains(&parent));
        found.extend(
            previews.map(|(name, _)| format!("it has the preview {name} (`nodectl preview rm {name}`)")),
        );

        let mut received = self.requests_to_tenant(&old.tenant).into_iter();
        if !self.requests_by_app(old).is_empty() || received.any(|(key, _)| key.provider == *old) {
            found.push(
                "it has dependency requests with other tenants (`nodectl network dependency ls`)".to_owned(),
            );
        }
        let as_caller = format!("/{}/{}", old.tenant, old.app);
        for (key, _) in self.settings_under("network/") {
            let callee = key.strip_suffix(&as_caller).and_then(|key| key.split_once("/allow/"));
            found.extend(
                callee.map(|(tenant, app)| format!("app {tenant}/{app} allows its connections by name")),
            );
        }
        found
    }

    /// The work that is under way in the old name, or that a volume's node could not follow.
    fn work_on(&self, old: &AppKey) -> Vec<String> {
        let mut found = Vec::new();
        if self.app(old).is_some_and(|app| app.deployment.is_some()) {
            found.push(format!("it is being deployed (`nodectl status {old} --watch`)"));
        }
        let tasks = self.task_records_of(&old.tenant).into_iter().map(|(_, task)| task);
        let running =
            tasks.filter(|it| it.owner == old.app.as_str() && it.observed_state(self) == State::Running);
        found.extend(running.map(|task| format!("its task {} is running (`nodectl job task ls`)", task.id)));
        if self.settings_under(&format!("{ACTIVE_PREFIX}{}/{}/", old.tenant, old.app)).next().is_some() {
            found.push(format!("a job is running (`nodectl job ls -a {old}`)"));
        }
        let busy = self.repositories_of(old).into_iter().filter(|it| it.is_running);
        found.extend(busy.map(|it| format!("the backups of {} are in use", it.subject)));

        for record in self.volumes_of(old) {
            if self.nodes.get(&record.node).is_some_and(|node| node.status != NodeStatus::Up) {
                found.push(format!("the node of volume {} is down", record.key));
            }
            if record.former_apps.len() >= RENAMES_MAX {
                found.push(format!("volume {} has been renamed {RENAMES_MAX} times", record.key));
            }
        }
        found
    }
}

/// The manifest key with which a release of `user` names `app`.
fn key_naming(user: &AppKey, spec: &AppSpec, app: &AppKey) -> Option<&'static str> {
    if spec.network.depends_on.iter().any(|dependency| dependency.key(&user.tenant) == *app) {
        return Some("depends_on");
    }
    if user.tenant != app.tenant {
        return None;
    }

    let is_placed_by = |it: &ProcessSpec| it.placement.affinities.iter().any(|rule| rule.app == app.app);
    let mut upstreams = spec.jobs.iter().flat_map(|job| &job.after);
    if user != app && spec.shared_volumes(user).iter().any(|volume| volume.app == *app) {
        Some("a shared volume")
    } else if spec.all_processes().any(is_placed_by) {
        Some("a placement rule")
    } else {
        upstreams.any(|upstream| upstream.app.as_ref() == Some(&app.app)).then_some("a job's `after`")
    }
}
