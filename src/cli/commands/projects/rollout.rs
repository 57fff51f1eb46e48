//! Deploys the services of a project from this process, when the project is too large for an operation.
//! `operation.rs` is the usual path.

use super::manage;
use super::step::{State, Step};
use crate::client::Client;
use crate::commands::deployments::apply::step::Action;
use crate::commands::deployments::deploy_watch::{Ending, INTERRUPTED, follow_among_others};
use crate::failure;
use crate::output::{Out, Tone, plain, say};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_model::operation::project_rollout::{HEAD_START, Service, may_need_others, next_to_start};
use std::process::ExitCode;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
    let mut running = FuturesUnordered::new();
    let mut starting = FuturesUnordered::new();
    loop {
        while let Some(index) = next_to_start(&services(steps)) {
            let (step, may_retry) = (&steps[index], may_need_others(&services(steps), index));
            let is_awaited = steps.iter().any(|other| other.app.waits_for_start.contains(&step.app.service));
            let is_awaited = is_awaited && !step.app.is_one_shot;

            match step.start(client, out).await {
                Ok(rollout) => {
                    steps[index].state = State::Started;
                    if is_awaited {
                        starting.push(until_running(index, rollout.app.clone(), rollout.release, client));
                    }
                    running.push(async move {
                        (index, may_retry, follow_among_others(out, client, &rollout).await)
                    });
                }
                Err(error) => finish(&mut steps[index], Err(error)),
            }
        }

        if detaches && steps.iter().all(|step| !matches!(step.state, State::Pending | State::Postponed)) {
            return;
        }
        let ended = tokio::select! {
            ended = running.next() => ended,
            Some(index) = starting.next() => {
                steps[index].is_running = true;
                continue;
            }
        };
        let Some((index, may_retry, result)) = ended else { return };
        let step = &mut steps[index];
        if may_retry && !matches!(result, Ok(Ending::Done | Ending::Completed)) {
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

/// Returns `index` when an instance of the release has had its [`HEAD_START`]. The rollout's own watch reports errors.
async fn until_running(index: usize, app: String, release: u64, client: &Client) -> usize {
    loop {
        let apps = manage::list_apps(client).await.map(|reply| reply.apps).unwrap_or_default();
        let instances =
            apps.iter().filter(|status| manage::app_of(status) == app).flat_map(|it| &it.instances);
        let mut seen = instances.filter(|it| it.release == release).filter_map(|it| it.observed.as_ref());
        if seen.any(|seen| seen.started_at_ms.is_some()) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    tokio::time::sleep(HEAD_START).await;
    index
}

fn services(steps: &[Step]) -> Vec<Service> {
    steps.iter().map(Step::to_service).collect()
}

fn finish(step: &mut Step, result: anyhow::Result<Ending>) {
    step.state = match result {
        Ok(Ending::Done) if step.app.is_one_shot => State::Completed,
        Ok(Ending::Done) => State::Deployed,
        Ok(Ending::Completed) => State::Completed,
        Ok(Ending::Failed) => State::Failed,
        Err(error) => {
            failure::report(&error.context(step.app.name.clone()));
            State::Failed
        }
    };
}
