//! Applies traffic splits (`traffic v12=90 v13=10`), including during a canary. The split type and
//! its instance counts are in `model/app/canary.rs`.

use super::Effects;
use crate::app::canary::{Split, Weights};
use crate::app::{App, Deployment, Release, Stage, Strategy};
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, ReleaseNumber};
use crate::state::ClusterState;
use std::cmp::Reverse;
use std::sync::Arc;

/// `v12=90 v13=10`.
pub fn spelled(weights: &Weights) -> String {
    let each: Vec<String> = weights.iter().map(|(release, weight)| format!("v{release}={weight}")).collect();
    each.join(" ")
}

impl ClusterState {
    pub(crate) fn set_traffic(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        weights: &Weights,
    ) -> Result<Reply, Rejection> {
        let mut app = self.living_app(key)?;
        let wanted: Weights =
            weights.iter().filter(|(_, weight)| **weight > 0).map(|(r, w)| (*r, *w)).collect();
        if wanted.is_empty() {
            return Err(Rejection::Invalid(
                "the weights sum to 0: give at least one release a positive weight, as in v12=90 v13=10"
                    .into(),
            ));
        }
        let Some(serving) = app.serving else {
            return Err(Rejection::Conflict(format!(
                "app {key} has no serving release, so its traffic cannot be split: deploy it first"
            )));
        };
        if app.stopped {
            return Err(Rejection::Conflict(format!(
                "app {key} is stopped: `nodectl app start {key}` first"
            )));
        }

        let now = match app.deployment.and_then(|id| self.deployments.get(&(key.clone(), id))) {
            Some(deployment) => {
                self.check_canary_weights(&app, deployment, &wanted)?;
                app.split.clone().unwrap_or_default()
            }
            None => app.split.clone().unwrap_or_else(|| {
                let all = Weights::from([(serving, 1)]);
                Split { wanted: all.clone(), live: all, since: None }
            }),
        };

        let is_same =
            |other: &Weights| *other == wanted || other.len() == 1 && other.keys().eq(wanted.keys());

        // A failed release that is held still runs alongside the serving one.
        let is_held = app.deployment.is_none() && app.target != app.serving;
        if is_same(&now.wanted) && !is_held {
            return Ok(Reply::Unchanged);
        }

        let ports = self.check_side_by_side(&app, &wanted)?;
        app.tcp_ports = ports;
        if app.deployment.is_none() {
            app.target = app.serving;
        }

        let text = format!("traffic split {} requested by {}", spelled(&wanted), fx.command.by);
        fx.event(EventKind::TrafficChanged, Some(key), key.to_string(), text);
        app.split = Some(Split { wanted, ..now });
        self.put_app(fx, app);

        Ok(Reply::Done)
    }

    /// During a deployment, only the weights of a running canary trial may be changed.
    fn check_canary_weights(
        &self,
        app: &App,
        deployment: &Deployment,
        wanted: &Weights,
    ) -> Result<(), Rejection> {
        let (key, release) = (&app.key, deployment.release);
        let strategy = self.release(key, release).map(|release| release.spec.deploy.strategy);
        let (Stage::Trial, Some(Strategy::Canary), Some(previous)) =
            (deployment.stage, strategy, deployment.previous)
        else {
            return Err(Rejection::Conflict(format!(
                "app {key} is being deployed (v{release}): wait for it (`nodectl status {key} --watch`), or end it \
                 with `nodectl rollout abort {key}`"
            )));
        };
        if wanted.len() != 2 || !wanted.contains_key(&previous) || !wanted.contains_key(&release) {
            return Err(Rejection::Invalid(format!(
                "v{release} is being tested beside v{previous}: give both a weight, as in v{previous}=80 v{release}=20, or finish with `nodectl rollout promote {key}` or `nodectl rollout abort {key}`"
            )));
        }

        Ok(())
    }

    /// Checks that the releases can run side by side, and returns the app's resulting TCP ports.
    fn check_side_by_side(
        &self,
        app: &App,
        wanted: &Weights,
    ) -> Result<std::collections::BTreeMap<crate::ids::ProcessName, u16>, Rejection> {
        let mut ports = App::clone(app);
        for number in wanted.keys() {
            let release = self.check_release(app, *number)?;
            check_bears_second(&release)?;
            ports.tcp_ports = crate::internal::allot_ports(&ports, &release.spec)?;
        }

        // The serving release runs alongside them too.
        if let Some(serving) = app.serving.and_then(|number| self.release(&app.key, number)) {
            check_bears_second(serving)?;
        }

        Ok(ports.tcp_ports)
    }

    /// Makes the desired split live, once the instances that it needs are ready.
    pub(crate) fn share_requests(&mut self, fx: &mut Effects<'_>, key: &AppKey) {
        let app = self.living_app(key).ok();
        let Some((mut app, mut split)) = app.and_then(|app| app.split.clone().map(|split| (app, split)))
        else {
            fx.refused += 1;
            return;
        };

        split.live = split.wanted.clone();
        if split.live.len() > 1 {
            split.since = split.since.or(Some(fx.command.at));
        }

        let text = format!("traffic is split {}", spelled(&split.live));
        fx.event(EventKind::TrafficChanged, Some(key), key.to_string(), text);
        if app.deployment.is_none() {
            // Choose the serving release: it supplies the app's rules, and later deployments revert to it.
            let first = split.live.iter().max_by_key(|(release, weight)| (**weight, Reverse(**release)));
            let serving = app.serving.filter(|serving| split.live.contains_key(serving));
            app.serving = serving.or(first.map(|(release, _)| *release));
            app.target = app.serving;
        }

        let only = split.live.keys().next().copied().filter(|_| split.live.len() == 1);
        app.split = only.is_none().then_some(split);
        self.put_app(fx, app);
        if let Some(only) = only {
            self.leave_to(fx, key, only, &format!("v{only} has all requests"), |i| i.release != only);
        }
    }

    /// The release, if it exists and can run: its secrets still exist and its routes are free.
    pub(crate) fn check_release(&self, app: &App, number: ReleaseNumber) -> Result<Arc<Release>, Rejection> {
        let key = &app.key;
        let release = self.release(key, number).cloned().ok_or_else(|| {
            Rejection::NotFound(format!(
                "app {key} has no release v{number}: `nodectl releases {key}` lists those that are kept"
            ))
        })?;
        self.check_runnable(&release)?;
        Ok(release)
    }

    /// [`Self::check_release`] for a release that need not be stored.
    pub(super) fn check_runnable(&self, release: &Release) -> Result<(), Rejection> {
        let Release { app: key, number, .. } = release;
        if let Some(secret) = self.missing_secret(&key.tenant, &release.spec) {
            return Err(Rejection::Conflict(format!(
                "v{number} was made with the secret {} (version {}), which was removed: deploy its manifest again",
                secret.name, secret.version
            )));
        }
        self.check_routes(key, &release.spec)?;
        self.check_project(key, &release.spec)?;
        self.check_groups_exist(&key.tenant, &release.spec.network).map_err(Rejection::Conflict)
    }
}

/// Checks that each process can run alongside a copy from another release.
fn check_bears_second(release: &Release) -> Result<(), Rejection> {
    let number = release.number;
    for (name, process) in release.spec.processes.iter().filter(|(_, process)| !process.once) {
        let reason = if process.placement.exclusive {
            "is exclusive"
        } else if process.has_volumes() {
            "has a volume, which only one instance can use at a time"
        } else if process.placement.extent.follows_nodes() {
            "has its place on each node or in each zone"
        } else {
            continue;
        };

        return Err(Rejection::Invalid(format!(
            "process {name} of v{number} {reason}, so releases of this app can't run side by side: switch releases with \
             `nodectl rollback v{number}` or a deploy"
        )));
    }

    Ok(())
}
