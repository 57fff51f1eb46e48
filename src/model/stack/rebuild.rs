//! Decides which apps run on an outdated stack, and whether they can be rebuilt.

use super::{Stack, StackId, StackUse};
use crate::ClusterState;
use crate::app::{App, Release};
use crate::cluster::records::Unreadable;
use crate::ids::{AppKey, Digest, ReleaseNumber, TenantName};
use std::sync::Arc;

/// A release's use of a stack, compared with the stack as it is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    pub release: ReleaseNumber,
    pub used: StackUse,
    /// `None` if it was removed, or is unreadable.
    pub stack: Option<Stack>,
}

/// The reason that an app cannot be rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("it has no release that was built on a stack")]
    NoStack,
    #[error("its stack {0} was removed, or has no version")]
    StackRemoved(String),
    #[error(transparent)]
    StackUnreadable(#[from] Unreadable),
    #[error("{0}")]
    NoSource(String),
    #[error("it gets stack {stack} through the image {image}: build that image again first")]
    OutdatedImage { stack: String, image: String },
    #[error("it is being deployed: wait for that rollout, or abort it")]
    Deploying,
    #[error("its traffic is split between releases: choose one with `nodectl rollout traffic`")]
    SplitTraffic,
}

impl Standing {
    /// The stack's current version, if it has one.
    pub fn latest(&self) -> Option<u64> {
        Some(self.stack.as_ref()?.current.as_ref()?.number)
    }

    pub fn is_outdated(&self) -> bool {
        let current = self.stack.as_ref().and_then(|stack| stack.current.as_ref());
        current.is_some_and(|current| current.image != self.used.image)
    }
}

impl ClusterState {
    /// The stacks of the release that the app runs, or would run if it were started.
    pub fn stack_standings(&self, app: &App) -> Vec<Standing> {
        let Some(release) = self.settled_release(app) else { return Vec::new() };
        let uses = release.spec.provenance.iter().flat_map(|provenance| &provenance.stacks);
        uses.map(|used| Standing {
            release: release.number,
            used: used.clone(),
            stack: self.find_stack(&app.key.tenant, &used.name),
        })
        .collect()
    }

    /// The release that a rebuild of the app starts from, and the source to build.
    pub fn plan_rebuild(&self, app: &App) -> Result<(Arc<Release>, Digest), Obstacle> {
        let release = self.settled_release(app).ok_or(Obstacle::NoStack)?;
        let provenance = release.spec.provenance.as_ref().ok_or(Obstacle::NoStack)?;
        for standing in self.stack_standings(app) {
            let StackUse { name, via, .. } = standing.used.clone();
            if via.is_empty() && standing.latest().is_none() {
                self.read_named_stack(&app.key.tenant, &name)?;
                return Err(Obstacle::StackRemoved(name));
            }
            if standing.is_outdated() && self.is_image_outdated(&app.key.tenant, &via) {
                return Err(Obstacle::OutdatedImage { stack: name, image: via });
            }
        }

        let source = provenance.source.clone();
        let source = source.ok_or_else(|| Obstacle::NoSource(provenance.source_problem.clone()))?;
        if app.deployment.is_some() {
            return Err(Obstacle::Deploying);
        }
        if app.split.as_ref().is_some_and(|split| split.wanted.values().filter(|it| **it > 0).count() > 1) {
            return Err(Obstacle::SplitTraffic);
        }

        Ok((release.clone(), source))
    }

    /// The lines of `why` for an app whose stack is outdated or gone.
    pub fn explain_stacks(&self, app: &App) -> Vec<String> {
        let explain = |standing: Standing| {
            let (release, name, version) = (standing.release, &standing.used.name, standing.used.version);
            let built = format!("v{release} was built on stack {name} v{version}");
            let Some(latest) = standing.latest() else {
                return Some(match self.read_named_stack(&app.key.tenant, name) {
                    Ok(_) => format!("{built}, which was removed and gets no updates"),
                    Err(unreadable) => format!("{built}, but {unreadable}"),
                });
            };

            let advice = match self.plan_rebuild(app) {
                Ok(_) => format!("run `nodectl image stack rebuild -a {}`", app.key),
                Err(obstacle) => format!("it cannot be rebuilt, because {obstacle}"),
            };
            standing.is_outdated().then(|| format!("{built}, which v{latest} replaces: {advice}"))
        };
        self.stack_standings(app).into_iter().filter_map(explain).collect()
    }

    /// The apps whose current releases were built on a stack.
    pub(super) fn apps_on_stack(&self, id: &StackId) -> Vec<(AppKey, StackUse)> {
        let apps = self.apps.values().filter(|app| id.tenant.as_ref().is_none_or(|it| *it == app.key.tenant));
        let mut found = Vec::new();
        for app in apps {
            let standings = self.stack_standings(app).into_iter();
            let on_stack = standings
                .filter(|it| self.resolve_stack(&app.key.tenant, &it.used.name).as_ref() == Some(id));
            found.extend(on_stack.map(|standing| (app.key.clone(), standing.used)));
        }
        found
    }

    /// The serving release, or during a first deploy the one that is rolled out.
    fn settled_release(&self, app: &App) -> Option<&Arc<Release>> {
        let number = app.serving.or(app.target).filter(|_| !app.removing)?;
        self.release(&app.key, number)
    }

    /// Whether a named image was built on an older version of a stack.
    fn is_image_outdated(&self, tenant: &TenantName, name: &str) -> bool {
        let record = self.images.get(&(tenant.clone(), name.to_owned()));
        let mut uses = record.into_iter().flat_map(|record| &record.provenance).flat_map(|it| &it.stacks);
        uses.any(|used| {
            let current = self.find_stack(tenant, &used.name).and_then(|stack| stack.current);
            current.is_some_and(|current| current.image != used.image)
        })
    }
}
