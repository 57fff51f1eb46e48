//! Deploys the services of a project. Each starts when those that it waits for are ready or have
//! completed, so independent ones roll out together, as under Compose.

use super::step::{State, Step};
use super::{data, manage};
use crate::client::Client;
use crate::commands::deployments::apply::step::Action;
use crate::commands::deployments::deploy_watch::{Ending, INTERRUPTED, follow_among_others};
use crate::failure;
use crate::output::{Out, Tone, plain, say};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

/// A plain `depends_on` waits for the start, and then at most this long for readiness. Many services crash if
/// their dependency is not there yet, but a dependency's check may also need its dependent.
const HEAD_START: Duration = Duration::from_secs(5);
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
    let (mut running, mut filled) = (FuturesUnordered::new(), BTreeSet::new());
    let mut starting = FuturesUnordered::new();
    loop {
        while let Some(index) = next_to_start(steps) {
            let (step, may_retry) = (&steps[index], may_need_others(steps, index));
            let is_awaited = steps.iter().any(|other| other.app.waits_for_start.contains(&step.app.service));
            let is_awaited = is_awaited && !step.app.is_one_shot;
            let started = async {
                data::fill(step, &mut filled, client, out).await?;
                step.start(client, out).await
            };

            match started.await {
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

/// Whether this is the first attempt at a service that is down, and one that does not wait for it is not up yet.
/// Compose restarts a service until its peers are there, so many files leave out `depends_on`. One that is not
/// restarted may be a task that must not run twice, so only the peers that it names count for it.
fn may_need_others(steps: &[Step], index: usize) -> bool {
    let step = &steps[index];
    let mut blocked = BTreeSet::from([&step.app.service]);
    let mut has_peer = false;
    for other in steps {
        if other.app.waits_for.iter().any(|service| blocked.contains(service)) {
            blocked.insert(&other.app.service);
        }
        let is_peer = !step.app.has_one_attempt || step.app.peers.contains(&other.app.service);
        has_peer |= is_peer && !blocked.contains(&other.app.service) && other.state.is_unfinished();
    }

    has_peer && step.state == State::Pending && !step.was_up && !step.app.is_one_shot
}

fn next_to_start(steps: &[Step]) -> Option<usize> {
    if steps.iter().any(|step| step.state == State::Failed) {
        return None;
    }

    // A service that is up loses nothing by waiting, and its old instance answers the other's check.
    let holds_up = |other: &Step, step: &Step| {
        let has_started = other.is_running && step.app.waits_for_start.contains(&other.app.service);
        other.state.is_unfinished()
            && step.app.waits_for.contains(&other.app.service)
            && (step.was_up || !has_started)
    };
    let can_start = |step: &Step| !steps.iter().any(|other| holds_up(other, step));
    let is_idle = steps.iter().all(|step| step.state != State::Started);
    let first = steps.iter().position(|step| step.state == State::Pending && can_start(step));
    first.or_else(|| steps.iter().position(|step| is_idle && step.state == State::Postponed))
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
