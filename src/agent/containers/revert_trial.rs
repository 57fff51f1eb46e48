//! Runs one instance of a previous release before a revert, to learn whether the revert would help.
//!
//! The container reaches what its app reaches, but is in no routing table. It holds a lease, so its shim kills it if
//! this process dies.

use super::scratch::hold_lease;
use super::tasks::TASK_BIT;
use super::{Group, Host, exit_of, remove, start_failure};
use crate::front_page::request;
use nodectl_base::{background, clock};
use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::Exit;
use nodectl_model::project::Assignment;
use nodectl_runtime::{BootTime, Container, Launch};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

/// The times that each page must be served in a row. A service that fails now and then could pass once by luck.
const ROUNDS: usize = 5;
const INTERVAL: Duration = Duration::from_millis(250);
/// The watch would not outlast a longer start.
const START_TIME_MAX: Duration = Duration::from_secs(120);

/// The reason that a release has not passed its trial. It completes the sentence "the release …".
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrialError {
    #[error("could not be tried: its node is stopping")]
    NodeStopping,
    #[error("could not be tried: it has no address")]
    NoAddress,
    #[error("could not be started: {0}")]
    NotStarted(String),
    #[error("now fails too ({0})")]
    Exited(Exit),
    #[error("now fails too (GET {path} {outcome})")]
    PageFails { path: String, outcome: PageOutcome },
}

type Verdict = Result<(), TrialError>;

impl Host {
    /// Returns as soon as the verdict is known; the instance then stops in the background. So it does if the future
    /// is dropped.
    pub(crate) async fn try_release(self, assignment: Assignment, pages: Vec<FrontPage>) -> Verdict {
        let (mut reply, verdict) = oneshot::channel();
        background::spawn(async move {
            let is_closed = self.is_closed.read().await;
            let started = match *is_closed {
                true => Err(TrialError::NodeStopping),
                false => self.start_trial(&assignment).await,
            };
            let (container, group) = match started {
                Ok(started) => started,
                Err(error) => return drop(reply.send(Err(error))),
            };

            let run = async {
                let verdict = tokio::select! {
                    verdict = request_pages(&container, &assignment, &pages) => Some(verdict),
                    exit = container.wait() => Some(Err(TrialError::Exited(exit_of(exit)))),
                    () = reply.closed() => None,
                };
                let _ = verdict.map(|verdict| reply.send(verdict));
                // The process may have taken a background job.
                container.stop(None, None).await;
            };
            let lease = async {
                hold_lease(&container).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = run => {}
                () = lease => {}
                () = self.closing.cancelled() => {}
            }

            remove(&container).await;
            if let Some(group) = group {
                self.stop_group(&group).await;
            }
            if let Some(log_dir) = self.runtime.log_dir(container.name()) {
                let _ = tokio::fs::remove_dir_all(log_dir).await;
            }
        });
        verdict.await.unwrap_or(Err(TrialError::NodeStopping))
    }

    async fn start_trial(
        &self,
        assignment: &Assignment,
    ) -> Result<(Container, Option<Arc<Group>>), TrialError> {
        let launch = self.prepare_task(assignment).await.map_err(TrialError::NotStarted)?;
        let id = clock::random_u64() | TASK_BIT;
        // No app can have this name, so `nodectl logs` never lists the container.
        let name = format!("_tasks/trial.{}", id as u32);
        let launch = Launch { instance: InstanceId(id), name, ..launch };
        let group = self.open_group(assignment, &launch).await.map_err(TrialError::NotStarted)?;

        let started = self.start_leased(group.as_ref(), launch).await;
        if started.is_err()
            && let Some(group) = &group
        {
            self.stop_group(group).await;
        }
        Ok((started.map_err(TrialError::NotStarted)?, group))
    }

    async fn start_leased(&self, group: Option<&Arc<Group>>, launch: Launch) -> Result<Container, String> {
        if let Some(group) = group {
            self.start_sidecars(group).await?;
        }
        let launch = Launch { lease: Some(BootTime::now()), ..launch };
        self.start_in(group.map(|group| &**group), launch).await.map_err(start_failure)
    }
}

async fn request_pages(container: &Container, assignment: &Assignment, pages: &[FrontPage]) -> Verdict {
    let process = assignment.process();
    let address = process.and_then(|process| container.socket_address(process.port?));
    let (process, address) = process.zip(address).ok_or(TrialError::NoAddress)?;
    let deadline = Instant::now() + process.health.start_time_limit().min(START_TIME_MAX);

    for round in 0..ROUNDS {
        for page in pages {
            let outcome = request_page(address, page, round == 0, deadline).await;
            if !outcome.serves() {
                return Err(TrialError::PageFails { path: page.path.clone(), outcome });
            }
        }
        sleep(INTERVAL).await;
    }
    Ok(())
}

/// Repeats the request while the instance `may_be_starting` and looks like it.
async fn request_page(
    address: SocketAddr,
    page: &FrontPage,
    may_be_starting: bool,
    deadline: Instant,
) -> PageOutcome {
    loop {
        let outcome = timeout_at(deadline, request::send(address, page)).await.unwrap_or(PageOutcome::Silent);
        if !may_be_starting || !outcome.is_starting() || Instant::now() + INTERVAL >= deadline {
            return outcome;
        }
        sleep(INTERVAL).await;
    }
}
