//! Asks the forge for the head of the branch, its checks and the open pull requests: at start, after a webhook, and on
//! a timer.

use super::ci::Tracker;
use super::client::{self, PullRequest};
use super::leader::Follower;
use super::plan::{Observation, needs_checks};
use super::records::{self, DELIVERY, Preview, REFRESH, progress_key};
use crate::Fault;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::backoff::Backoff;
use nodectl_model::cluster::services::Service;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const RETRY: Backoff = Backoff::from_secs(2, 120);
/// A forge's API can lag behind its webhook.
const SECOND_LOOK: Duration = Duration::from_secs(5);
/// Limits the requests that a flood of deliveries causes.
const PAUSE: Duration = Duration::from_millis(250);

impl Follower {
    /// `changes` announces each change of the settings.
    pub(crate) async fn observe(
        &self,
        observation: &watch::Sender<Observation>,
        mut changes: watch::Receiver<()>,
    ) {
        let (mut failures, mut follows_mark) = (0, false);
        let mut ci = Tracker::default();
        loop {
            let state = self.state();
            let marks = self.marks(&state);
            let result = self.look(&state, observation, &mut ci).await;
            self.follow_rename(&state).await;

            let mut delay = self.access.connection.poll_interval(&state, &self.access.app);
            // No webhook announces the end of a check.
            delay = delay.min(ci.poll_interval(Instant::now()).unwrap_or(delay));
            if result.is_err() {
                delay = delay.min(RETRY.delay(failures));
            } else if follows_mark {
                delay = delay.min(SECOND_LOOK);
            }
            failures = if result.is_err() { failures.saturating_add(1) } else { 0 };
            let error = result.err().map(|error| error.to_string());
            self.forge.report_service(&state, Service::Repository(self.access.app.clone()), error).await;

            // The jitter spreads the polls of the connections, which all start with a new leader.
            let jitter = delay / 1000 * (clock::random_u64() % 100) as u32;
            let marked = async {
                tokio::time::sleep(PAUSE).await;
                while self.marks(&self.state()) == marks && changes.changed().await.is_ok() {}
            };
            follows_mark = tokio::time::timeout(delay - jitter, marked).await.is_ok();
        }
    }

    fn marks(&self, state: &ClusterState) -> [u64; 2] {
        [DELIVERY, REFRESH].map(|name| state.setting_version(&progress_key(&self.access.app, name)))
    }

    /// Each half is published alone, so that a slow or failing API does not delay a deploy of the branch.
    async fn look(
        &self,
        state: &ClusterState,
        observation: &watch::Sender<Observation>,
        ci: &mut Tracker,
    ) -> Result<(), Fault> {
        let (app, connection) = (&self.access.app, &self.access.connection);
        if !connection.is_active(state, app, self.forge.store.now()) {
            return Err(Fault::Denied(
                "the member who connected it may no longer deploy: run `nodectl git repo add` again".into(),
            ));
        }

        let branch = async {
            let head = self.access.source(state, "")?.head_of(&connection.branch).await;
            // Not every git server redirects an old name.
            let head = head.inspect_err(|_| self.cache.may_have_moved.store(true, Ordering::Relaxed))?;
            observation.send_modify(|observed| observed.head.clone_from(&head));
            let Some(head) = head else {
                return Err(Fault::NotFound(format!("the repository has no branch {}", connection.branch)));
            };
            self.read_checks(state, head, observation, ci).await
        };
        let pull_requests = async {
            let open = self.open_pull_requests(state).await;
            let open =
                open.map_err(|error| Fault::Unavailable(format!("could not list pull requests: {error}")))?;
            observation.send_modify(|observed| observed.pull_requests = Some(open));
            Ok::<_, Fault>(())
        };

        let (branch, pull_requests) = tokio::join!(branch, pull_requests);
        branch.and(pull_requests)
    }

    /// Publishes the verdict on `head`, if a deploy waits for one.
    async fn read_checks(
        &self,
        state: &ClusterState,
        head: String,
        observation: &watch::Sender<Observation>,
        ci: &mut Tracker,
    ) -> Result<(), Fault> {
        let connection = &self.access.connection;
        if !connection.waits_for_ci || !needs_checks(&head, &self.recorded()) {
            *ci = Tracker::default();
            return Ok(());
        }

        let unreadable = |error: client::Error| {
            Fault::Unavailable(format!("could not read the checks of commit {head:.12}: {error}"))
        };
        let client = self.client(state).await.map_err(unreadable)?;
        let client = client.ok_or_else(|| Fault::Conflict("waiting for CI needs the forge's API".into()))?;
        let checks = Box::pin(client.checks(&head, &connection.branch)).await.map_err(unreadable)?;

        let verdict = ci.update(&head, checks.all, &connection.required_checks, Instant::now());
        observation.send_modify(|observed| observed.ci = verdict.map(|verdict| (head, verdict)));
        Ok(())
    }

    async fn open_pull_requests(&self, state: &ClusterState) -> Result<Vec<PullRequest>, client::Error> {
        let (app, connection) = (&self.access.app, &self.access.connection);
        if connection.previews.is_none() {
            return Ok(Vec::new());
        }
        let Some(client) = self.client(state).await? else { return Ok(Vec::new()) };
        let mut open = client.pull_requests(&connection.branch).await?;

        // The list is limited and its pages can shift, so absence from it does not prove a close.
        let mut known: Vec<u64> = Preview::of_pull_requests(state, app).into_keys().collect();
        known.extend(records::approvals(state, app).into_keys());
        for number in known {
            if open.iter().all(|request| request.number != number) {
                let found = client.pull_request(number).await?;
                open.extend(found.filter(|request| request.base_branch == connection.branch));
            }
        }
        Ok(open)
    }
}
