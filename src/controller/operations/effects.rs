//! Runs a [`Driver`]: performs the effects on the store and the clock, and passes the others to the [`Performer`].

use super::{POLL_INTERVAL, Performer};
use crate::fault::Fault;
use crate::store::Store;
use nodectl_model::operation::Operation;
use nodectl_operations::effect::Level;
use nodectl_operations::start::CONTROLLER;
use nodectl_operations::{Driver, Effect, Error, Next, Outcome, Reply, Request};
use tokio::time::Instant;

pub(super) async fn run(
    store: &dyn Store,
    performer: &dyn Performer,
    mut driver: Driver,
    term: u64,
) -> Result<(), Fault> {
    let began = Instant::now();
    loop {
        let request = match driver.next_request() {
            Next::Perform(request) => request,
            Next::Stop(result) => return result.map_err(Fault::from),
        };

        let timeout = request.timeout;
        let cancellable = request.operation.as_ref().filter(|_| request.is_cancellable).cloned();
        let result = tokio::select! {
            biased;
            error = cancellation(store, cancellable) => Err(error),
            result = perform(store, performer, request, term) => result.map_err(Error::from),
            () = tokio::time::sleep(timeout) => Err(Error::TimedOut),
        };
        driver.handle(Outcome {
            result,
            state: store.view().state,
            now: store.now(),
            uptime: began.elapsed(),
        });
    }
}

async fn perform(
    store: &dyn Store,
    performer: &dyn Performer,
    request: Box<Request>,
    term: u64,
) -> Result<Reply, Fault> {
    let author = request.operation.as_ref().map_or(CONTROLLER, |it| it.author.name.as_str()).to_owned();
    match request.effect {
        Effect::Read => {
            store.read().await?;
            check_term(store, term)?;
        }
        Effect::Store(action) => {
            check_term(store, term)?;
            store.propose(&author, *action).await?;
        }
        Effect::Propose(action) => {
            store.propose(&author, *action).await?;
        }
        Effect::Sleep(duration) => tokio::time::sleep(duration).await,
        Effect::Log(Level::Info, text) => tracing::info!("{text}"),
        Effect::Log(Level::Warning, text) => tracing::warn!("{text}"),
        Effect::Failpoint(name) => failpoint(&name).await,
        _ => return performer.perform(request).await,
    }
    Ok(Reply::Done)
}

/// Waits for a request to cancel the operation; forever for `None`.
async fn cancellation(store: &dyn Store, operation: Option<Operation>) -> Error {
    let Some(operation) = operation else { return std::future::pending().await };
    loop {
        if let Some(request) = store.shared_view().state.cancellation_of(&operation) {
            return Error::Cancelled { by: request.by };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn check_term(store: &dyn Store, term: u64) -> Result<(), Fault> {
    let leader = store.leader();
    if leader.is_this && leader.term == term {
        return Ok(());
    }
    Err(Fault::Unavailable("the leader has changed".into()))
}

/// In a debug build, the first leader to get here creates a file in the directory `NODECTL_FAILPOINTS`, and goes no
/// further.
async fn failpoint(name: &str) {
    if !cfg!(debug_assertions) {
        return;
    }
    let Some(directory) = std::env::var_os("NODECTL_FAILPOINTS") else { return };
    if std::fs::File::create_new(std::path::Path::new(&directory).join(name)).is_ok() {
        std::future::pending::<()>().await;
    }
}
