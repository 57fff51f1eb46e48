//! Creates releases after a config or secret change, keeping the current manifest, image and
//! counts.

use super::deploy::MERGE_TRIES;
use super::identical::release_hash;
use super::refusals::capacity;
use crate::public::workloads::status::show;
use crate::public::workloads::target;
use crate::transaction::Transaction;
use crate::{Api, Fault, StoreError};
use nodectl_model::ClusterState;
use nodectl_model::app::{App, AppSpec, DeploymentStatus, Release};
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::ids::AppKey;
use nodectl_model::instance::Instance;
use nodectl_proto::v1;
use nodectl_proto::v1::rolled_app::What;
use std::sync::Arc;

/// Each attempt fails only because another change succeeded.
const ATTEMPTS_MAX: u32 = 50;

/// Adds the actions of a change to a transaction.
pub(crate) type AddChange<'a> = &'a (dyn Fn(&mut Transaction) -> Result<(), Fault> + Sync);

/// Selects which of the apps affected by a change get a new release.
pub(crate) struct Roll {
    deploy: bool,
    only: Vec<String>,
    pub dry_run: bool,
    force: bool,
    is_awaited: bool,
}

impl Roll {
    /// `touched` lists the apps that the change affects.
    pub fn new(
        request: Option<v1::RollRequest>,
        description: &str,
        touched: &[AppKey],
    ) -> Result<Self, Fault> {
        let v1::RollRequest { deploy, only, dry_run, force, is_awaited } = request.unwrap_or_default();
        for name in &only {
            if !touched.iter().any(|key| key.app.as_str() == name) {
                let names: Vec<&str> = touched.iter().map(|key| key.app.as_str()).collect();
                let hint = match names.is_empty() {
                    true => "no app does".to_owned(),
                    false => format!("it is used by {}", names.join(", ")),
                };
                return Err(Fault::Invalid(format!("app {name} does not use {description}: {hint}")));
            }
        }

        Ok(Self { deploy, only, dry_run, force, is_awaited })
    }

    /// Checks that the app's next release can be placed. Other obstacles to it are reported later.
    pub async fn check_capacity(&self, after: &ClusterState, key: &AppKey) -> Result<(), Fault> {
        let Ok(next) = next(after, key, self.force) else { return Ok(()) };
        let hint = "--no-deploy saves it for the next deploy";
        capacity::check_capacity(after, key, &next.action, hint).await
    }

    fn is_chosen(&self, key: &AppKey) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == key.app.as_str())
    }
}

/// An app's prospective next release.
struct Next {
    current: Arc<Release>,
    action: Action,
    hash: String,
}

/// A release that a transaction deploys.
struct Planned {
    hash: String,
    is_reused: bool,
}

/// A warning for an app that starts with a release from before a change of its config.
pub(in crate::public::workloads) fn pending_config_warning(
    state: &ClusterState,
    key: &AppKey,
) -> Option<String> {
    let Ok(Next { current, action: Action::Deploy { spec, .. }, .. }) = next(state, key, false) else {
        return None;
    };

    // A container gets its databases' present URLs without a deploy.
    let is_current =
        |started: Release| started.spec.env == spec.env && started.spec.all_secrets() == spec.all_secrets();
    if state.release_to_start(&current).is_some_and(is_current) {
        return None;
    }
    Some(format!(
        "warning: v{} starts with its old variables, because their changes wait for a deploy: see `nodectl config show -a {}`",
        current.number, key.app
    ))
}

/// A warning for an app whose secrets have changed since its release.
pub(in crate::public::workloads) fn outdated_secrets_warning(
    state: &ClusterState,
    key: &AppKey,
) -> Option<String> {
    let app =
        state.app(key).filter(|app| app.deployment.is_none() && app.target == app.serving && !app.stopped)?;
    let release = state.release(key, app.serving?).filter(|_| state.database(key).is_none())?;
    let now = state.configure(key, &release.spec).ok()?;
    (now.spec.all_secrets() != release.spec.all_secrets()).then(|| {
        format!(
            "the secrets of {key} have changed, but v{} keeps its own until the next deploy: see `nodectl secret ls`",
            release.number
        )
    })
}

/// Whether the app keeps a failed release, as `auto_revert = false` asks, whose variables have changed since.
fn holds_outdated_release(state: &ClusterState, app: &App) -> bool {
    let held = app.target.filter(|_| app.deployment.is_none() && app.target != app.serving);
    let Some(held) = held.and_then(|number| state.release(&app.key, number)) else { return false };
    state
        .configure(&app.key, &held.spec)
        .is_ok_and(|now| now.spec.env != held.spec.env || now.spec.all_secrets() != held.spec.all_secrets())
}

/// Returns the app's next release, or the reason for not creating one.
fn next(state: &ClusterState, key: &AppKey, force: bool) -> Result<Next, What> {
    let skipped = |reason: &str| What::Skipped(reason.to_owned());
    let app = state
        .app(key)
        .filter(|app| !app.removing)
        .ok_or_else(|| skipped("was removed or is being removed"))?;

    // The change may be the variable that a failed first deploy lacked.
    let has_failed = state.deployments_of(key).last().is_some_and(|it| it.status == DeploymentStatus::Failed);
    let current = if has_failed { state.base_release(app) } else { target::base_of(state, app) }.cloned();
    let current = current.ok_or_else(|| skipped("has no release: the change applies to its next deploy"))?;
    state
        .check_dependencies(key, &current.spec)
        .map_err(|refusal| What::Refused(format!("was refused: {refusal}")))?;

    let configured = state
        .configure(key, &current.spec)
        .map_err(|missing| What::Refused(format!("uses the {missing}, which does not exist")))?;

    let hash = release_hash(state, key, &current.image, &configured.spec);
    if hash == current.hash && !holds_outdated_release(state, app) {
        return Err(What::Skipped(format!("is unchanged: v{} is not affected", current.number)));
    }
    if app.stopped {
        return Err(skipped("is stopped: the change applies to its next deploy"));
    }
    if app.deployment.is_some() && !force {
        let reason =
            "is being deployed: deploy it afterwards, or supersede the rollout with --deploy --force";
        return Err(What::Refused(reason.into()));
    }

    let action = Action::Deploy {
        app: key.clone(),
        image: current.image.clone(),
        image_name: current.image_name.clone(),
        spec: Arc::new(AppSpec {
            basis: Some(state.basis_of(&current)),
            metadata: current.spec.metadata.inherited(),
            ..configured.spec
        }),
        hash: hash.clone(),
        force,
        reset_scale: false,
        reads: configured.reads,
    };

    Ok(Next { current, action, hash })
}

impl Api {
    /// Restarts an app by rolling out its release with the present values of its secrets. Returns a note, or `None`
    /// if an ordinary restart must do, which nothing here may block.
    pub(in crate::public::workloads) async fn restart_with_present_secrets(
        &self,
        key: &AppKey,
    ) -> Option<String> {
        let state = self.store.view().state;
        outdated_secrets_warning(&state, key)?;
        let Next { current, mut action, .. } = self.checked_next(&state, key, false).ok()?;
        let Action::Deploy { spec, .. } = &mut action else { return None };

        // Other changes wait for their deploy, and values that a revert or a rollback has left behind stay there.
        let has_other_changes =
            spec.env != current.spec.env || !spec.secrets.keys().eq(current.spec.secrets.keys());
        let were_tried =
            state.releases_of(key).any(|release| release.spec.all_secrets() == spec.all_secrets());
        // A trial would leave the present instances running until it is promoted.
        if has_other_changes || were_tried || spec.deploy.strategy.tries_first() {
            return None;
        }
        Arc::make_mut(spec).basis.as_mut()?.skips_command = true;

        capacity::check_capacity(&state, key, &action, "").await.ok()?;
        match self.propose_with_baselines(action).await {
            Ok(Reply::Deployed { release, .. }) => Some(format!(
                "the secrets of {key} have changed, so it restarts as v{release}, with their present values"
            )),
            Ok(_) => None,
            Err(error) => {
                tracing::warn!(%error, app = key.qualified(), "could not restart an app with its present secrets");
                None
            }
        }
    }

    /// Commits a change and the releases that it causes as one command, and returns the outcome for each app.
    /// `change` is already in `transaction`. After a conflict, it is applied again to the newest state.
    pub(crate) async fn commit_and_roll(
        &self,
        transaction: Transaction,
        change: AddChange<'_>,
        roll: &Roll,
        touched: &[AppKey],
    ) -> Result<Vec<v1::RolledApp>, Fault> {
        // First, because an instance with a volume stops as soon as the change is committed.
        let state = self.store.view().state;
        let is_replaced = |instance: &Instance| roll.deploy && !roll.dry_run && roll.is_chosen(&instance.app);
        let scans: Vec<_> =
            touched.iter().map(|key| self.replacement_notes(&state, key, &is_replaced)).collect();
        let warnings = futures_util::future::join_all(scans).await;

        let mut rolled = Box::pin(self.commit_with_releases(transaction, change, roll, touched)).await?;
        for ((app, warnings), key) in rolled.iter_mut().zip(warnings).zip(touched) {
            if let Some(What::Started(rollout)) = &mut app.what {
                rollout.warnings = warnings;
                rollout
                    .warnings
                    .extend(super::rules::notices::reverted::find(&state, key).map(|it| it.to_note()));
            }
        }
        Ok(rolled)
    }

    async fn commit_with_releases(
        &self,
        mut transaction: Transaction,
        change: AddChange<'_>,
        roll: &Roll,
        touched: &[AppKey],
    ) -> Result<Vec<v1::RolledApp>, Fault> {
        if roll.dry_run {
            return self.roll(roll, transaction.state(), touched).await;
        }

        let mut includes_releases = roll.deploy;
        for _ in 0..ATTEMPTS_MAX {
            let planned = includes_releases.then(|| self.add_releases(&mut transaction, roll, touched));
            match (self.commit(transaction).await, planned) {
                (Ok(()), Some(planned)) => return Ok(self.committed_rollouts(touched, planned)),
                (Ok(()), None) => return self.roll(roll, &self.store.view().state, touched).await,
                // The releases of very many apps exceed one log entry, so they follow the change.
                (Err(StoreError::TooLarge(_)), Some(_)) => includes_releases = false,
                (Err(StoreError::Rejected(Rejection::Conflict(_))), _) => {}
                (Err(error), _) => return Err(error.into()),
            }

            transaction = self.transaction(&self.view(false).await?.state);
            change(&mut transaction)?;
        }
        Err(Fault::Conflict("the config keeps being changed, so nothing was changed: try again".into()))
    }

    fn add_releases(
        &self,
        transaction: &mut Transaction,
        roll: &Roll,
        touched: &[AppKey],
    ) -> Vec<Result<Planned, What>> {
        let mut add = |key: &AppKey| -> Result<Planned, What> {
            if !roll.is_chosen(key) {
                return Err(What::Skipped("was not selected".into()));
            }
            let Next { mut action, hash, .. } = self.checked_next(transaction.state(), key, roll.force)?;
            if let Action::Deploy { spec, .. } = &mut action
                && let Some(basis) = &mut Arc::make_mut(spec).basis
            {
                basis.restores_secrets = roll.is_awaited;
            }
            let reply =
                transaction.add(action).map_err(|reason| What::Refused(format!("was refused: {reason}")))?;
            Ok(Planned { hash, is_reused: matches!(reply, Reply::Deployed { reused: true, .. }) })
        };
        touched.iter().map(&mut add).collect()
    }

    /// The ids of deployments are known only after the commit.
    fn committed_rollouts(
        &self,
        touched: &[AppKey],
        planned: Vec<Result<Planned, What>>,
    ) -> Vec<v1::RolledApp> {
        let state = self.store.view().state;
        let started = |key: &AppKey, planned: Planned| {
            let release = state.releases_of(key).find(|release| release.hash == planned.hash)?;
            let deployment =
                state.deployments_of(key).filter(|it| it.release == release.number).map(|it| it.id).max()?;
            Some(self.started(&state, release, deployment, planned.is_reused))
        };

        let outcomes = touched.iter().zip(planned).map(|(key, planned)| {
            let what = match planned {
                Ok(planned) => started(key, planned).unwrap_or_else(|| What::Skipped("was removed".into())),
                Err(what) => what,
            };
            v1::RolledApp { app: key.app.to_string(), what: Some(what) }
        });
        outcomes.collect()
    }

    fn checked_next(&self, state: &ClusterState, key: &AppKey, force: bool) -> Result<Next, What> {
        let next = next(state, key, force)?;
        state
            .check_records(&next.action)
            .map_err(|reason| What::Refused(format!("was refused: {}", Rejection::from(reason))))?;
        if let Action::Deploy { spec, .. } = &next.action
            && let Err(reason) = self.check_secret_variables(state, &key.tenant, spec)
        {
            return Err(What::Refused(format!("cannot use it: {reason}")));
        }
        Ok(next)
    }

    /// Rolls out the selected apps and returns the outcome for each. `after` is the state with the change
    /// applied, used to preview apps that are not deployed.
    pub(crate) async fn roll(
        &self,
        roll: &Roll,
        after: &ClusterState,
        touched: &[AppKey],
    ) -> Result<Vec<v1::RolledApp>, Fault> {
        let mut rolled = Vec::new();
        for key in touched {
            let what = match () {
                () if !roll.is_chosen(key) => What::Skipped("was not selected".into()),
                () if roll.dry_run || !roll.deploy => match next(after, key, roll.force) {
                    Ok(_) => What::Pending(true),
                    Err(what) => what,
                },
                // A failure affects only this app; the other outcomes are still reported.
                () => match self.roll_one(key, roll.force).await {
                    Ok(what) => what,
                    Err(fault) => What::Refused(format!("was not rolled out: {fault}")),
                },
            };
            rolled.push(v1::RolledApp { app: key.app.to_string(), what: Some(what) });
        }

        Ok(rolled)
    }

    async fn roll_one(&self, key: &AppKey, force: bool) -> Result<What, Fault> {
        let mut tries = 1;
        loop {
            let state = self.view(false).await?.state;
            let next = match self.checked_next(&state, key, force) {
                Ok(next) => next,
                Err(what) => return Ok(what),
            };

            match self.propose_with_baselines(next.action.clone()).await {
                Ok(Reply::Deployed { release, deployment, reused }) => {
                    let spec = &next.current.spec;
                    let inside = state.app(key).map(|app| show::tcp_names(app, spec)).unwrap_or_default();
                    return Ok(What::Started(v1::RollStarted {
                        release: release.0,
                        deployment: deployment.0,
                        urls: self.ingress_report(&state).urls(key, spec),
                        inside,
                        reused,
                        warnings: Vec::new(),
                    }));
                }
                Ok(_) => return Err(Fault::Internal("the store returned no release for the deploy".into())),
                Err(error) if tries < MERGE_TRIES && self.has_moved(&next.action, &error) => tries += 1,
                Err(crate::StoreError::Rejected(refused)) => {
                    return Ok(What::Refused(format!("was refused: {refused}")));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
