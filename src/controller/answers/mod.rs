//! The leader's loop that judges a release without a health check by its responses.
//!
//! `rollout.rs` decides about new instances that do not serve their front page, and `watch.rs` about a release whose
//! requests fail afterwards. Both are pure; this file makes their requests.

mod rollout;
#[cfg(test)]
mod tests;
mod watch;

use crate::EffectError;
use crate::history::reliance::named_apps;
use crate::store::Store;
use crate::usage::{History, INTERVAL, RequestTotals};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::app::front_page::{FrontPage, PageReply, REQUEST_TIMEOUT};
use nodectl_model::command::{Action, Change, ChangeKind, Expect};
use nodectl_model::ids::{AppKey, InstanceId, ProcessName, ReleaseNumber};
use nodectl_model::instance::Desired;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// The pause before an app is examined again.
const PAUSE: Duration = Duration::from_secs(3);
/// The time for the call to the instance's node, beyond that of the request.
const CALL_MARGIN: Duration = Duration::from_secs(1);

/// Requests a page on the instance's node.
#[tonic::async_trait]
pub trait Pages: Send + Sync + 'static {
    async fn request(&self, instance: InstanceId, page: &FrontPage) -> Result<PageReply, EffectError>;
}

/// One process of a release.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    pub state: &'a ClusterState,
    pub app: &'a AppKey,
    pub release: ReleaseNumber,
    pub process: &'a ProcessName,
}

impl Target<'_> {
    /// Requests the front page from the ready instance that `turn` selects. `None` if none could be asked.
    pub async fn request(self, pages: &dyn Pages, turn: usize) -> Option<PageReply> {
        let Target { state, app, release, process } = self;
        let page = state.front_page(app, &state.release(app, release)?.spec, process)?;
        let ready: Vec<InstanceId> = state
            .instances_of(app)
            .filter(|it| it.release == release && it.process == *process && state.serves(it))
            .map(|it| it.id)
            .collect();
        let instance = ready[turn.checked_rem(ready.len())?];

        let reply = tokio::time::timeout(REQUEST_TIMEOUT + CALL_MARGIN, pages.request(instance, &page)).await;
        reply
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .inspect_err(|error| tracing::info!(%error, %app, %instance, "could not request a front page"))
            .ok()
    }

    /// As [`Self::request`], but an error counts only if a second request fails too.
    async fn request_twice(self, pages: &dyn Pages) -> Option<PageReply> {
        match self.request(pages, 0).await {
            Some(reply) if reply.outcome.serves() => Some(reply),
            _ => self.request(pages, 1).await,
        }
    }
}

/// A reason to examine a deployment.
enum Suspicion {
    Stalled(rollout::Stalled),
    Regressed(RequestTotals),
}

/// Never returns.
pub(crate) async fn run(store: Arc<dyn Store>, pages: Arc<dyn Pages>, usage: History, term: u64) {
    let mut poll = tokio::time::interval(INTERVAL);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut waits = rollout::Waits::default();
    let mut sightings = crate::ports::Sightings::default();
    let mut examined = BTreeSet::<AppKey>::new();
    let mut examinations = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = poll.tick() => {}
            Some(app) = examinations.next() => {
                examined.remove::<AppKey>(&app);
                continue;
            }
        }

        let state = store.view().state;
        let changes = sightings.plan(&state, store.now());
        if !changes.is_empty()
            && let Err(error) = store.propose("controller", Action::Apply { term, changes }).await
        {
            tracing::warn!(%error, "could not record the port of a new app");
        }

        let mut suspects = Vec::new();
        for (deployment, stalled) in waits.find_stalled(&state, store.now()) {
            suspects.push((deployment, Suspicion::Stalled(stalled)));
        }
        for (app, totals) in usage.regressions(&state) {
            suspects
                .extend(state.watched_deployment(&app).map(|it| (it.clone(), Suspicion::Regressed(totals))));
        }

        for (deployment, suspicion) in suspects {
            if examined.insert(deployment.app.clone()) {
                examinations.push(handle_suspicion(&*store, &*pages, term, deployment, suspicion));
            }
        }
    }
}

/// Returns the app once it may be examined again.
async fn handle_suspicion(
    store: &dyn Store,
    pages: &dyn Pages,
    term: u64,
    deployment: Arc<Deployment>,
    suspicion: Suspicion,
) -> AppKey {
    let app = deployment.app.clone();
    if let Some(kind) = examine(store, pages, &deployment, suspicion).await {
        let expects = vec![Expect::Deployment(app.clone(), deployment.id, deployment.modified)];
        let action = Action::Apply { term, changes: vec![Change { expects, kind }] };
        if let Err(error) = store.propose("controller", action).await {
            tracing::warn!(%error, %app, "could not record the verdict on a release");
        }
    }
    tokio::time::sleep(PAUSE).await;
    app
}

/// The requests take time, so each decision reads the state again.
async fn examine(
    store: &dyn Store,
    pages: &dyn Pages,
    deployment: &Deployment,
    suspicion: Suspicion,
) -> Option<ChangeKind> {
    let state = &store.view().state;
    let app = &deployment.app;
    match suspicion {
        Suspicion::Stalled(stalled) => {
            let process = &state.instance(stalled.instance)?.process;
            let old =
                Target { state, app, release: deployment.previous?, process }.request_twice(pages).await;
            rollout::decide(&store.view().state, deployment, stalled, old.map(|reply| reply.outcome))
        }
        Suspicion::Regressed(totals) => {
            let mut failure = None;
            for process in deployment.baselines.keys() {
                let reply =
                    Target { state, app, release: deployment.release, process }.request_twice(pages).await;
                failure =
                    failure.or(reply.filter(|reply| reply.outcome.is_error()).map(|reply| (process, reply)));
            }
            let is_watched = deployment.is_watched(store.now());
            watch::decide(&store.view().state, deployment, totals, failure).filter(|_| is_watched)
        }
    }
}

/// An app, database or outside service that is down, and that both releases use.
fn failed_dependency(state: &ClusterState, deployment: &Deployment) -> Option<AppKey> {
    let app = state.app(&deployment.app)?;
    let used_by = |release| Some(named_apps(state, app, &state.release(&app.key, release)?.spec));
    let earlier = used_by(deployment.previous?)?;
    used_by(deployment.release)?
        .into_iter()
        .find(|key| *key != app.key && earlier.contains(key) && is_down(state, key))
}

fn is_down(state: &ClusterState, key: &AppKey) -> bool {
    let Some(app) = state.app(key) else {
        return state.is_declared_service(key)
            && state.outside_status(key).servers.iter().all(|server| server.error.is_some());
    };
    let wanted =
        || state.instances_of(key).filter(|it| it.desired == Desired::Run && !it.observed.has_completed());
    let serving: BTreeSet<_> = wanted().filter(|it| state.serves(it)).map(|it| &it.process).collect();
    app.stopped || wanted().any(|it| Some(it.release) == app.serving && !serving.contains(&it.process))
}
