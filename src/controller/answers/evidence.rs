//! Asks the nodes for the facts on which a release is judged: responses, a trial of the previous release, and writes.

use super::volumes;
use super::watch::Failure;
use crate::EffectError;
use futures_util::future::join_all;
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::{FrontPage, PageReply, REQUEST_TIMEOUT};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::app::{Deployment, Release};
use nodectl_model::ids::{AppKey, InstanceId, ProcessName, ReleaseNumber};
use nodectl_model::time::Timestamp;
use std::time::Duration;

/// The time for the call to the instance's node, beyond that of the request.
const CALL_MARGIN: Duration = Duration::from_secs(1);
/// Half of the time that a rollout has left when it is examined for its deadline.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest default watch. The node ends a trial itself, so this only guards against a node that hangs.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(180);

/// The calls to the nodes. The caller sets each deadline.
#[tonic::async_trait]
pub trait Inspector: Send + Sync + 'static {
    async fn request(&self, instance: InstanceId, page: &FrontPage) -> Result<PageReply, EffectError>;

    /// Requests the pages from a new instance that gets no visitors. `None` if it serves them all; otherwise the rest
    /// of a sentence about the release.
    async fn try_release(
        &self,
        release: &Release,
        process: &ProcessName,
        pages: &[FrontPage],
    ) -> Result<Option<String>, EffectError>;

    async fn is_written(&self, volume: &VolumeRecord, since: Timestamp) -> Result<bool, EffectError>;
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
    pub fn front_page(self) -> Option<FrontPage> {
        self.state.front_page(self.app, &self.state.release(self.app, self.release)?.spec, self.process)
    }

    /// Another release's page, at a host that this release serves.
    pub(super) fn own_page(self, page: &FrontPage) -> FrontPage {
        let own = self.front_page().unwrap_or_else(|| page.clone());
        FrontPage { was_accepted: page.was_accepted, ..own.at(&page.path) }
    }

    /// Requests the page from the ready or busy instance that `turn` selects. `None` if none could be asked.
    pub async fn request(
        self,
        inspector: &dyn Inspector,
        page: &FrontPage,
        turn: usize,
    ) -> Option<PageReply> {
        let Target { state, app, release, process } = self;
        let instances: Vec<InstanceId> = state
            .instances_of(app)
            .filter(|it| it.release == release && it.process == *process)
            .filter(|it| state.serves(it) || it.observed.is_busy())
            .map(|it| it.id)
            .collect();
        let instance = instances[turn.checked_rem(instances.len())?];

        within(REQUEST_TIMEOUT + CALL_MARGIN, inspector.request(instance, page))
            .await
            .inspect_err(|error| tracing::info!(%error, %app, %instance, "could not request a page"))
            .ok()
    }

    /// As [`Self::request`], but an error counts only if a second request fails too.
    pub(super) async fn request_twice(
        self,
        inspector: &dyn Inspector,
        page: &FrontPage,
    ) -> Option<PageReply> {
        match self.request(inspector, page, 0).await {
            Some(reply) if reply.outcome.serves() => Some(reply),
            _ => self.request(inspector, page, 1).await,
        }
    }
}

/// The first process of the deployment that fails on a page of its baseline.
pub(super) async fn find_failure(
    inspector: &dyn Inspector,
    state: &ClusterState,
    deployment: &Deployment,
) -> Option<Failure> {
    let release = state.running_release(deployment);
    for (process, baseline) in &deployment.baselines {
        let target = Target { state, app: &deployment.app, release, process };
        let mut pages = Vec::new();
        let mut first_reply = None;
        for page in baseline.each_path() {
            if let Some(reply) =
                target.request_twice(inspector, &page).await.filter(|it| it.outcome.is_error())
            {
                pages.push(page);
                first_reply.get_or_insert(reply);
            }
        }
        if let Some(reply) = first_reply {
            return Some(Failure { process: process.clone(), pages, reply });
        }
    }
    None
}

/// The result of starting the previous release. Each text is a reason not to revert.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Trial {
    Passed,
    Failed(String),
    Impossible(String),
}

/// Requests the pages from a new instance of a process of `previous`.
pub(super) async fn try_previous(
    inspector: &dyn Inspector,
    state: &ClusterState,
    previous: &Release,
    process: &ProcessName,
    pages: &[FrontPage],
) -> Trial {
    let number = previous.number;
    let target = Target { state, app: &previous.app, release: number, process };
    let pages: Vec<_> = pages.iter().map(|page| target.own_page(page)).collect();

    tracing::info!(app = %previous.app, release = number.0, "trying the previous release before a revert");
    match within(TRIAL_TIMEOUT, inspector.try_release(previous, process, &pages)).await {
        Ok(None) => Trial::Passed,
        Ok(Some(failure)) => Trial::Failed(format!("v{number} {failure}")),
        Err(error) => Trial::Impossible(format!("v{number} could not be tried: {error}")),
    }
}

/// A volume that the deployment has written to. One that cannot be searched counts as written.
pub(super) async fn find_written_volume(
    inspector: &dyn Inspector,
    state: &ClusterState,
    deployment: &Deployment,
) -> Option<VolumeKey> {
    let mut searches = Vec::new();
    for (volume, since) in volumes::used_by(state, deployment) {
        searches.push(async move {
            let is_written = within(SEARCH_TIMEOUT, inspector.is_written(volume, since)).await;
            let is_written = is_written.unwrap_or_else(|error| {
                tracing::warn!(%error, volume = %volume.key, "could not search a volume for writes");
                true
            });
            is_written.then(|| volume.key.clone())
        });
    }
    join_all(searches).await.into_iter().flatten().next()
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, EffectError>>,
) -> Result<T, EffectError> {
    tokio::time::timeout(limit, call).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
}
