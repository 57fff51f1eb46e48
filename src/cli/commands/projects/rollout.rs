//! Deploys the services of a project. Each starts when those that it waits for are ready or have
//! completed, so independent ones roll out together, as under Compose.

use super::data;
use super::step::{State, Step};
use crate::client::Client;
use crate::commands::deployments::apply::step::Action;
use crate::commands::deployments::deploy_watch::{Ending, INTERRUPTED, follow_among_others};
use crate::failure;
use crate::output::{Out, Tone, plain, say};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::process::ExitCode;

/// After a failure, the rollouts that have started finish and no other starts. With `detaches`, the last ones
/// are not waited for.
pub async fn run(steps: &mut [Step], detaches: bool, client: &Client, out: &Out) -> ExitCode {
    let is_interrupted = tokio::select! {
        () = Box::pin(run_all(steps, detaches, client, out)) => false,
        _ = tokio::signal::ctrl_c() => true,
    };
    for step in steps.iter_mut().filter(|step| step.state == State::Pending) {
        step.state = State::Skipped;
    }

    if is_interrupted {
        say(Tone::Warn, "\nthe rollouts that have started continue in the background");
        return ExitCode::from(INTERRUPTED);
    }
    if steps.iter().any(|step| step.state == State::Failed) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// An unchanged one-shot service runs again if a service on either side of it changes: a migration for a
/// new database, or for the new code that waits for it.
pub fn repeat_one_shots(steps: &mut [Step]) {
    for index in 0..steps.len() {
        let app = &steps[index].app;
        let is_related = |other: &Step| {
            app.waits_for.contains(&other.app.service) || other.app.waits_for.contains(&app.service)
        };
        let is_due = steps.iter().any(|other| other.action == Action::Deploy && is_related(other));
        if app.is_one_shot && is_due && steps[index].action == Action::Keep {
            steps[index].expect_change("a related service changes");
        }
    }
}

async fn run_all(steps: &mut [Step], detaches: bool, client: &Client, out: &Out) {
    let (mut running, mut filled) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        while let Some(index) = next_to_start(steps) {
            let (step, may_retry) = (&steps[index], may_need_others(steps, index));
            let may_exit = step.app.as_one_shot().is_some();
            let started = async {
                data::fill(step, &mut filled, client, out).await?;
                step.start(client, out).await
            };

            match started.await {
                Ok(rollout) => {
                    steps[index].state = State::Started;
                    running.push(async move {
                        (index, may_retry, follow_among_others(out, client, &rollout, may_exit).await)
                    });
                }
                Err(error) => finish(&mut steps[index], Err(error)),
            }
        }

        if detaches && steps.iter().all(|step| !matches!(step.state, State::Pending | State::Postponed)) {
            return;
        }
        let Some((index, may_retry, result)) = running.next().await else { return };
        let step = &mut steps[index];
        if let Some(app) = step.app.as_one_shot().filter(|_| matches!(result, Ok(Ending::Exited))) {
            out.note(format!("{} exits with status 0, so it is run as a one-shot from now on", app.name));
            (step.app, step.state, step.action) = (app, State::Pending, Action::Deploy);
        } else if may_retry && !matches!(result, Ok(Ending::Done)) {
            let reason =
                result.err().map(|error| format!(" ({})", plain(&error.to_string()))).unwrap_or_default();
            out.note(format!(
                "{} did not start{reason}; it is tried again after the other services",
                step.app.name
            ));
            (step.state, step.action) = (State::Postponed, Action::Deploy);
        } else {
            finish(step, result);
        }
    }
}

/// Whether this is the first attempt at a service that is down, and one that does not wait for it is not up yet.
/// Compose restarts a service until its peers are there, so many files leave out `depends_on`.
fn may_need_others(steps: &[Step], index: usize) -> bool {
    let step = &steps[index];
    let mut blocked = BTreeSet::from([&step.app.service]);
    let mut has_peer = false;
    for other in steps {
        if other.app.waits_for.iter().any(|service| blocked.contains(service)) {
            blocked.insert(&other.app.service);
        }
        has_peer |= !blocked.contains(&other.app.service) && other.state.is_unfinished();
    }

    has_peer && step.state == State::Pending && !step.was_up && !step.app.is_one_shot
}

fn next_to_start(steps: &[Step]) -> Option<usize> {
    if steps.iter().any(|step| step.state == State::Failed) {
        return None;
    }

    let is_busy = |step: &&Step| step.state.is_unfinished();
    let busy: Vec<&String> = steps.iter().filter(is_busy).map(|step| &step.app.service).collect();
    let can_start = |step: &Step| step.app.waits_for.iter().all(|other| !busy.contains(&other));
    let is_idle = steps.iter().all(|step| step.state != State::Started);
    let first = steps.iter().position(|step| step.state == State::Pending && can_start(step));
    first.or_else(|| steps.iter().position(|step| is_idle && step.state == State::Postponed))
}

fn finish(step: &mut Step, result: anyhow::Result<Ending>) {
    step.state = match result {
        Ok(Ending::Done) if step.app.is_one_shot => State::Completed,
        Ok(Ending::Done) => State::Deployed,
        Ok(Ending::Exited | Ending::Failed) => State::Failed,
        Err(error) => {
            failure::report(&error.context(step.app.name.clone()));
            State::Failed
        }
    };
}
