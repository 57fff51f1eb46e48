//! The leader's loop that judges a new release by its responses. It reverts only on evidence that a revert will help,
//! and otherwise keeps the release and warns.
//!
//! `rollout.rs` decides about new instances that do not serve their page, `own_check.rs` about those that fail
//! their own check, `watch.rs` about a release that fails afterwards, and
//! `volumes.rs` names the volumes that a release may have migrated. They are pure: `evidence.rs`
//! makes their requests.

mod evidence;
mod own_check;
mod rollout;
#[cfg(test)]
mod tests;
mod volumes;
mod watch;

pub use evidence::{Inspector, Target};

use crate::store::Store;
use crate::usage::{History, INTERVAL, RequestTotals};
use evidence::Trial;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::FrontPage;
use nodectl_model::app::{Deployment, Release};
use nodectl_model::command::{Action, Change, ChangeKind, Expect};
use nodectl_model::ids::{AppKey, InstanceId, ProcessName};
use nodectl_model::reason::{Message, Reason};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::{crash_loop_revert, needs_evidence};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The pause before an app is examined again, and the time that a new release gets to notice the end of an outage.
const PAUSE: Duration = Duration::from_secs(3);
/// The pause after a trial that the previous release failed. Each trial runs the app's start-up code.
const TRIAL_PAUSE: Duration = Duration::from_secs(15);

/// A reason to examine a deployment.
enum Suspicion {
    Stalled(rollout::Stalled),
    FailsOwnCheck(InstanceId),
    Regressed(RequestTotals),
    /// A crash loop that the scheduler leaves to this loop.
    Crashing,
}

/// Never returns.
pub(crate) async fn run(store: Arc<dyn Store>, inspector: Arc<dyn Inspector>, usage: History, term: u64) {
    let examiner = Examiner { store: &*store, inspector: &*inspector, term };
    let mut waits = rollout::Waits::default();
    let mut sightings = crate::ports::Sightings::default();
    let mut examined = BTreeSet::<AppKey>::new();
    let mut examinations = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = clock::tick(INTERVAL) => {}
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
        for (deployment, instance) in own_check::find_failing(&state, store.now()) {
            suspects.push((deployment, Suspicion::FailsOwnCheck(instance)));
        }
        for deployment in find_crashing(&state, store.now()) {
            suspects.push((deployment, Suspicion::Crashing));
        }
        for (app, totals) in usage.regressions(&state) {
            suspects
                .extend(state.watched_deployment(&app).map(|it| (it.clone(), Suspicion::Regressed(totals))));
        }

        for (deployment, suspicion) in suspects {
            if examined.insert(deployment.app.clone()) {
                examinations.push(examiner.handle_suspicion(deployment, suspicion));
            }
        }
    }
}

fn find_crashing(state: &ClusterState, now: Timestamp) -> Vec<Arc<Deployment>> {
    let crashing = state.apps.values().filter(|app| crash_loop_revert(state, app, now).is_some());
    let watched = crashing.filter_map(|app| state.watched_deployment(&app.key));
    watched.filter(|deployment| needs_evidence(state, deployment)).cloned().collect()
}

/// Gathering evidence takes time, so each decision reads the state again.
struct Examiner<'a> {
    store: &'a dyn Store,
    inspector: &'a dyn Inspector,
    term: u64,
}

impl Examiner<'_> {
    /// Returns the app once it may be examined again.
    async fn handle_suspicion(&self, deployment: Arc<Deployment>, suspicion: Suspicion) -> AppKey {
        match suspicion {
            Suspicion::Stalled(stalled) => self.examine_stalled(&deployment, stalled).await,
            Suspicion::FailsOwnCheck(instance) => self.examine_own_check(&deployment, instance).await,
            Suspicion::Regressed(totals) => self.examine_errors(&deployment, totals).await,
            Suspicion::Crashing => self.examine_crashes(&deployment).await,
        };
        sleep(PAUSE).await;
        deployment.app.clone()
    }

    async fn examine_stalled(&self, deployment: &Deployment, stalled: rollout::Stalled) -> Option<()> {
        let state = &self.store.view().state;
        let process = &state.instance(stalled.instance)?.process;
        let target = Target { state, app: &deployment.app, release: deployment.previous?, process };
        let page = target.own_page(deployment.baselines.get(process)?);

        let old = target.request_twice(self.inspector, &page).await.map(|reply| reply.outcome);
        if old.is_some_and(|outcome| outcome.serves()) {
            sleep(PAUSE).await;
        }
        let written = evidence::find_written_volume(self.inspector, state, deployment).await;

        let verdict = rollout::decide(&self.store.view().state, deployment, stalled, old, written.as_ref())?;
        self.propose(deployment, verdict).await
    }

    async fn examine_own_check(&self, deployment: &Deployment, instance: InstanceId) -> Option<()> {
        let state = &self.store.view().state;
        let written = evidence::find_written_volume(self.inspector, state, deployment).await;
        let verdict = own_check::decide(&self.store.view().state, deployment, instance, written.as_ref())?;
        self.propose(deployment, verdict).await
    }

    async fn examine_errors(&self, deployment: &Deployment, totals: RequestTotals) -> Option<()> {
        let state = &self.store.view().state;
        let Some(failure) = evidence::find_failure(self.inspector, state, deployment).await else {
            return self.propose(deployment, watch::unconfirmed(deployment, totals)?).await;
        };
        let previous = match watch::release_to_try(state, deployment) {
            Ok(previous) => previous,
            Err(obstacle) => {
                return self
                    .propose(deployment, keep(deployment, &failure.describe(totals), &obstacle, None)?)
                    .await;
            }
        };

        if let Trial::Failed(cause) | Trial::Impossible(cause) =
            self.try_previous(deployment, &previous, &failure.process, &failure.pages).await
        {
            return self.keep_after_trial(deployment, &failure.describe(totals), &cause).await;
        }

        // An outage may have ended during the trial.
        sleep(PAUSE).await;
        let latest = evidence::find_failure(self.inspector, &self.store.view().state, deployment).await?;
        let deployment = self.still_serving(deployment)?;
        let verdict = watch::decide_after_trial(&deployment, totals, &failure, &latest, self.store.now())?;
        self.propose(&deployment, verdict).await
    }

    /// A crash loop serves nobody, so it is reverted unless there is evidence against that.
    async fn examine_crashes(&self, deployment: &Deployment) -> Option<()> {
        const FAULT: &str = "it keeps crashing";

        let state = &self.store.view().state;
        let revert = crash_loop_revert(state, state.app(&deployment.app)?, self.store.now())?;
        if let Some(volume) = evidence::find_written_volume(self.inspector, state, deployment).await {
            let deployment = self.still_serving(deployment)?;
            return self
                .propose(&deployment, keep(&deployment, FAULT, &volumes::describe(&volume), None)?)
                .await;
        }

        if let Ok(previous) = watch::release_to_try(state, deployment)
            && let Some((process, baseline)) = deployment.baselines.first_key_value()
        {
            match self.try_previous(deployment, &previous, process, &baseline.each_path()).await {
                Trial::Failed(cause) => return self.keep_after_trial(deployment, FAULT, &cause).await,
                Trial::Passed if watch::crashes_quickly(state, deployment) => {
                    self.await_crash(deployment).await?
                }
                Trial::Passed | Trial::Impossible(_) => {}
            }
        }
        let deployment = self.still_serving(deployment)?;
        self.propose(&deployment, revert).await
    }

    /// Waits for a crash of an attempt that has yet to start, since an outage may have ended during the trial. `None`
    /// if the watch ends first.
    async fn await_crash(&self, deployment: &Deployment) -> Option<()> {
        let before = self.store.view().state;
        while !watch::has_crashed_since(&before, &self.store.view().state, deployment) {
            sleep(INTERVAL / 4).await;
            self.still_serving(deployment).filter(|it| it.is_watched(self.store.now()))?;
        }
        Some(())
    }

    async fn try_previous(
        &self,
        deployment: &Deployment,
        previous: &Release,
        process: &ProcessName,
        pages: &[FrontPage],
    ) -> Trial {
        let state = &self.store.view().state;
        self.propose(deployment, ChangeKind::ExtendWatch { app: deployment.app.clone() }).await;
        evidence::try_previous(self.inspector, state, previous, process, pages).await
    }

    async fn keep_after_trial(&self, deployment: &Deployment, fault: &str, cause: &str) -> Option<()> {
        let deployment = self.still_serving(deployment)?;
        if let Some(warning) = keep(&deployment, fault, cause, None) {
            self.propose(&deployment, warning).await;
        }
        sleep(TRIAL_PAUSE).await;
        Some(())
    }

    /// The present record of a finished deployment, unless another has taken its place.
    fn still_serving(&self, deployment: &Deployment) -> Option<Arc<Deployment>> {
        self.store
            .view()
            .state
            .watched_deployment(&deployment.app)
            .filter(|it| it.id == deployment.id)
            .cloned()
    }

    async fn propose(&self, deployment: &Deployment, kind: ChangeKind) -> Option<()> {
        let app = &deployment.app;
        let expects = vec![Expect::Deployment(app.clone(), deployment.id, deployment.modified)];
        let action = Action::Apply { term: self.term, changes: vec![Change { expects, kind }] };
        if let Err(error) = self.store.propose("controller", action).await {
            tracing::warn!(%error, %app, "could not record the verdict on a release");
        }
        Some(())
    }
}

/// The warning for a release that stays despite its `fault`, which raises an alert. `None` if it has one already, and
/// no process is `waived` from its baseline.
fn keep(
    deployment: &Deployment,
    fault: &str,
    cause: &str,
    waived: Option<&ProcessName>,
) -> Option<ChangeKind> {
    let app = &deployment.app;
    let is_news = waived.is_some() || !deployment.warning.has(Reason::Kept);
    is_news.then(|| ChangeKind::Warn {
        app: app.clone(),
        deployment: deployment.id,
        warning: Message::new(
            Reason::Kept,
            format!("kept although {fault}, because {cause}; see `nodectl why {app}`"),
        ),
        waived: waived.cloned(),
    })
}
