//! Keeps the supervisor's session, and samples Postgres beside the supervisor's loop.
//!
//! A report cannot wait long for a sample, but an overloaded Postgres must not look dead. A late sample is
//! therefore taken by a later call, unless it has been discarded meanwhile.

use crate::Error;
use crate::layout::Layout;
use crate::server;
use crate::session::Session;
use crate::status::Sample;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Well below the time after which the leader takes a member for silent.
const WAIT_MAX: Duration = Duration::from_millis(400);

#[derive(Default)]
pub(crate) struct Sampler {
    session: Option<Arc<Session>>,
    connecting: Option<JoinHandle<Result<Session, Error>>>,
    sampling: Option<JoinHandle<Result<Sample, Error>>>,
}

impl Sampler {
    /// Returns `None` if Postgres has not answered yet.
    pub async fn sample(&mut self, layout: &Layout) -> Result<Option<Sample>, Error> {
        if self.session.as_ref().is_none_or(|session| session.is_closed()) {
            self.discard_sample();
            self.session = None;
            if self.connecting.is_none() && server::is_ready(layout) {
                self.connecting = Some(tokio::spawn(Session::connect()));
            }
            self.session = wait_for(&mut self.connecting).await?.map(Arc::new);
        }

        if let Some(session) = self.session.clone().filter(|_| self.sampling.is_none()) {
            let layout = layout.clone();
            self.sampling = Some(tokio::spawn(async move { session.sample(&layout).await }));
        }
        wait_for(&mut self.sampling).await
    }

    pub fn session(&self) -> Result<&Session, Error> {
        self.session.as_deref().ok_or(Error::Timeout("Postgres"))
    }

    /// The session for a task that runs beside the loop.
    pub fn shared_session(&self) -> Option<Arc<Session>> {
        self.session.clone()
    }

    /// Call after a change that the next sample must reflect.
    pub fn discard_sample(&mut self) {
        if let Some(task) = self.sampling.take() {
            task.abort();
        }
    }

    pub fn disconnect(&mut self) {
        self.discard_sample();
        if let Some(task) = self.connecting.take() {
            task.abort();
        }
        self.session = None;
    }
}

/// Takes the task's result if it comes soon, and leaves the task running otherwise.
async fn wait_for<T>(slot: &mut Option<JoinHandle<Result<T, Error>>>) -> Result<Option<T>, Error> {
    let Some(task) = slot.as_mut() else { return Ok(None) };
    let Ok(ended) = tokio::time::timeout(WAIT_MAX, task).await else { return Ok(None) };

    *slot = None;
    ended.unwrap_or_else(|panic| Err(Error::Other(panic.to_string()))).map(Some)
}
