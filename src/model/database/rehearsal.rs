//! `[deploy] rehearse = true`: a deployment's release command first runs as a task, against forks of the app's
//! Postgres databases and empty Valkey ones. The scheduler places the real command only once that has succeeded.

use super::origin::Purpose;
use super::{Credential, Database};
use crate::app::secret::{SecretId, SecretRef};
use crate::app::{App, AppSpec, Deployment, DeploymentStatus, Release, Stage};
use crate::cluster::features::LEVEL_9;
use crate::cluster::records::DATABASE_REHEARSAL;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, AppName};
use crate::routes::policy::{BlockedCall, Refusal};
use crate::state::ClusterState;
use crate::tenant::network::{Denial, relative_name};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// Followed by a deployment's id.
pub const PREFIX: &str = "rehearsal/";
/// A drill removes its copy itself, unless its server crashes.
pub const DRILL_TIME_MAX: Duration = Duration::from_secs(12 * 3600);

/// It exists from the start of the task until the deployment has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rehearsal {
    /// The id of the task that runs the command.
    pub task: Option<String>,
    /// A failure is the reason with which the deployment ends.
    pub outcome: Option<Result<(), String>>,
}

impl Rehearsal {
    pub fn write(&self, deployment: &Deployment) -> SettingChange {
        DATABASE_REHEARSAL.set(format!("{PREFIX}{}", deployment.id.0), self)
    }
}

/// The name of the fork of the `number`th database of a rehearsal.
pub fn fork_name(deployment: &Deployment, number: usize) -> AppName {
    AppName::new(&format!("rehearsal-{}-{}", deployment.id.0, number + 1)).expect("a short DNS label")
}

impl ClusterState {
    pub fn rehearsal(&self, deployment: &Deployment) -> Option<Rehearsal> {
        self.readable(&DATABASE_REHEARSAL, &format!("{PREFIX}{}", deployment.id.0))
    }

    /// `None` while the deployment waits for its rehearsal. One that needs none has passed: a rollback to a
    /// release that has served must not wait for a fork.
    pub fn rehearsal_outcome(&self, deployment: &Deployment) -> Option<Result<(), String>> {
        let release = self.release(&deployment.app, deployment.release);
        let is_needed = release
            .is_some_and(|it| it.spec.deploy.rehearse && it.spec.release_command().is_some())
            && deployment.status == DeploymentStatus::Running
            && deployment.stage == Stage::Preparing
            && deployment.command.is_none()
            && !deployment.promoted;
        if is_needed { self.rehearsal(deployment)?.outcome } else { Some(Ok(())) }
    }

    /// The deployments that wait for their rehearsal.
    pub fn rehearsing(&self) -> impl Iterator<Item = &Deployment> {
        let running =
            self.apps.values().filter_map(|app| self.deployments.get(&(app.key.clone(), app.deployment?)));
        running
            .map(|deployment| &**deployment)
            .filter(|deployment| self.rehearsal_outcome(deployment).is_none())
    }

    /// The databases whose addresses a release has, by name.
    pub fn rehearsed_databases(&self, app: &AppKey, spec: &AppSpec) -> Vec<&Database> {
        let attached = spec.network.attached.values();
        let attached = attached.map(|name| AppKey { tenant: app.tenant.clone(), app: name.clone() });
        let dependencies = spec.network.depends_on.iter().map(|dependency| dependency.key(&app.tenant));

        let keys: BTreeSet<AppKey> =
            attached.chain(dependencies).filter(|key| key.tenant == app.tenant).collect();
        keys.iter().filter_map(|key| self.database(key)).map(|database| &**database).collect()
    }

    /// The copies of rehearsals, drills and masks that are over.
    pub fn spent_forks(&self) -> Vec<&Database> {
        let is_spent = |database: &&Database| match database.source().map(|source| source.purpose) {
            Some(Purpose::Rehearsal(id)) => self.rehearsing().all(|deployment| deployment.id.0 != id),
            Some(Purpose::Drill) => self.now.since(database.created_at) > DRILL_TIME_MAX,
            Some(Purpose::Masking) => !self.is_masking_copy_awaited(database),
            _ => false,
        };
        self.databases.values().map(|database| &**database).filter(is_spent).collect()
    }

    /// The warning for a release whose rehearsals still reach the apps that it depends on.
    pub fn rehearsal_warning(&self, app: &App) -> Option<String> {
        let spec = &self.active_release(app)?.spec;
        (spec.deploy.rehearse && !spec.metadata.isolates_rehearsal && self.feature_level >= LEVEL_9).then(|| {
            "its rehearsals can reach the app itself, its dependencies and public routes; its next deploy ends that"
                .to_owned()
        })
    }

    /// Gives a spec the address and the passwords of `fork` wherever it has those of `original`, and takes away
    /// its access to `original` and to the apps that it does not declare.
    pub fn redirect_to_fork(&self, spec: &mut AppSpec, original: &Database, fork: &Database) {
        let replace_secret = |secret: &mut SecretRef| {
            let mut credentials = original.engine.credentials().iter();
            let name = match credentials.find(|it| original.secret(**it) == secret.name) {
                Some(Credential::ReplicaUrl) => fork.secret(Credential::Url),
                Some(credential) => fork.secret(*credential),
                None => match original.own_database_with_secret(&secret.name) {
                    Some(own) => fork.url_secret(Some(own)),
                    None => return,
                },
            };

            let stored = self.secret(&SecretId { tenant: fork.key.tenant.clone(), name: name.clone() });
            *secret = SecretRef { name, version: stored.map_or(0, |stored| stored.newest()) };
        };
        let replace_host = |value: &mut String| *value = with_host(value, &original.host(), &fork.host());

        spec.secrets.values_mut().for_each(replace_secret);
        spec.env.values_mut().for_each(replace_host);
        for process in spec.processes.values_mut() {
            process.secrets.values_mut().for_each(replace_secret);
            process.secret_files.iter_mut().map(|file| &mut file.secret).for_each(replace_secret);
            process.env.values_mut().for_each(replace_host);
        }

        let network = &mut spec.network;
        network.is_isolated = true;
        network.depends_on.retain(|dependency| dependency.key(&original.key.tenant) != original.key);
        network.attached.retain(|_, name| *name != original.key.app);
        network.attached.insert(fork.key.app.to_string(), fork.key.app.clone());
    }
}

/// Limits a rehearsal to the apps that its manifest grants. Call it before [`ClusterState::redirect_to_fork`], so that
/// no grant opens an original database.
pub fn isolate(spec: &mut AppSpec) {
    if spec.metadata.isolates_rehearsal {
        spec.network.is_rehearsal = true;
        spec.network.depends_on.clone_from(&spec.deploy.rehearsal_depends_on);
    }
}

/// The reason with which a deployment ends after its rehearsal has failed for `cause`. It claims only what the
/// network policy has enforced.
pub fn describe_failure(
    state: &ClusterState,
    release: &Release,
    blocked: &[BlockedCall],
    cause: &str,
) -> String {
    let Release { app, spec, .. } = release;
    let mut text = "the rehearsal failed, so the real release command did not run".to_owned();
    if !spec.metadata.isolates_rehearsal {
        return format!("{text}: {cause}");
    }

    let forked = state.rehearsed_databases(app, spec);
    let is_forked = |key: &AppKey| forked.iter().any(|database| database.key == *key);
    let grants = spec.deploy.rehearsal_depends_on.iter().filter(|grant| !is_forked(&grant.key(&app.tenant)));
    let reached: Vec<String> =
        ["its forks".to_owned()].into_iter().chain(grants.map(ToString::to_string)).collect();
    text += &format!(". It could reach only {} and the internet", reached.join(", "));

    for call in blocked {
        let Some(callee) = &call.callee else {
            text += ". Its call to a public port of the cluster was blocked";
            continue;
        };
        let advice = if is_forked(callee) {
            "use the variable of that database, which leads to its fork".to_owned()
        } else {
            Denial { caller: app.clone(), callee: callee.clone(), refusal: Refusal::Rehearsal }.to_string()
        };
        text += &format!(". Its call to {} was blocked: {advice}", relative_name(callee, &app.tenant));
    }
    format!("{text}. The cause: {cause}")
}

/// Replaces the host `old`, also at the end of a longer name such as `standby.main.internal`.
fn with_host(text: &str, old: &str, new: &str) -> String {
    let mut parts = text.split(old);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        let is_other_host = text.ends_with(|c: char| c.is_ascii_alphanumeric() || c == '-');
        format!("{text}{}{part}", if is_other_host { old } else { new })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::network::Dependency;
    use crate::database::{Engine, Origin};
    use crate::ids::TenantName;

    fn database(name: &str) -> Database {
        let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new(name).unwrap() };
        Database::new(key, name.into(), Engine::Postgres, 18, 1, Origin::Empty)
    }

    #[test]
    fn rehearsal_keeps_only_its_grants_and_never_an_original() {
        let (main, fork) = (database("main"), database("rehearsal-7-1"));
        let text = "app = 'shop'\ndepends_on = ['pool', 'search']\n\
            [deploy]\nrelease_command = 'true'\nrehearse = true\nrehearsal_depends_on = ['main', 'search']";
        let mut spec = crate::manifest::parse("nodectl.toml", text).unwrap().spec;
        std::sync::Arc::make_mut(&mut spec.metadata).isolates_rehearsal = true;

        isolate(&mut spec);
        ClusterState::default().redirect_to_fork(&mut spec, &main, &fork);

        assert_eq!(spec.network.depends_on, [Dependency::local(AppName::new("search").unwrap())]);
        assert!(spec.network.is_rehearsal);
    }

    #[test]
    fn rehearsal_keeps_no_way_to_the_original() {
        let (main, fork) = (database("main"), database("rehearsal-7-1"));
        let mut spec = AppSpec::default();
        spec.secrets.insert("DATABASE_URL".into(), SecretRef::newest(main.secret(Credential::Url)));
        spec.secrets.insert("READ_URL".into(), SecretRef::newest(main.secret(Credential::ReplicaUrl)));
        spec.env.insert("HOSTS".into(), "main.internal:5432,domain.internal".into());
        spec.network.attached.insert("DATABASE_URL".into(), main.key.app.clone());
        spec.network.depends_on.push(Dependency::local(main.key.app.clone()));

        ClusterState::default().redirect_to_fork(&mut spec, &main, &fork);
        assert!(spec.secrets.values().all(|secret| secret.name == fork.secret(Credential::Url)));
        assert_eq!(spec.env["HOSTS"], "rehearsal-7-1.internal:5432,domain.internal");
        assert!(spec.network.is_isolated && spec.network.depends_on.is_empty());
        assert_eq!(spec.network.attached.values().collect::<Vec<_>>(), [&fork.key.app]);
    }
}
