//! Follows the leader's rollout of a project, and shows the rollouts of its apps.

use super::check::Checked;
use super::step::{State, Step, rollout_of};
use super::{data, manage};
use crate::client::operation::{self, Follower};
use crate::client::{Client, request};
use crate::commands::deployments::deploy;
use crate::commands::deployments::deploy_watch::{INTERRUPTED, follow_among_others};
use crate::commands::deployments::frontend::Driver;
use crate::failure::{self, Failure};
use crate::output::{Out, Tone, plain, say};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_proto::v1::{self, Operation};
use std::process::ExitCode;

pub async fn latest(project: &str, client: &Client) -> anyhow::Result<Option<Operation>> {
    Ok(operation::of_kind(client, "project-rollout").await?.into_iter().find(|it| it.subject == project))
}

/// Waits for a rollout that an earlier deploy has started, since it changes the plan. `supersedes` cancels it.
pub async fn await_earlier(
    project: &str,
    supersedes: bool,
    client: &Client,
    out: &Out,
) -> anyhow::Result<()> {
    let Some(earlier) = latest(project, client).await?.filter(operation::is_advancing) else { return Ok(()) };
    let id = earlier.id.clone();
    if supersedes {
        let message = v1::CancelOperationRequest { id, ..Default::default() };
        match operation::service(client).await?.cancel(request(message)).await {
            // With that code, it has just ended.
            Err(status) if status.code() != tonic::Code::FailedPrecondition => {
                return Err(failure::from_status(status));
            }
            _ => {}
        }
    } else {
        out.note(format!(
            "waiting for operation {id}, an earlier deploy of {project}; --force supersedes it"
        ));
    }
    Follower::new(out, client, earlier).until_over().await
}

/// A one-shot service that the latest rollout did not reach is still due, although the service that made it due
/// now looks unchanged.
pub fn repeat_skipped(steps: &mut [Step], latest: &Operation, apps: &[v1::AppStatus]) {
    for step in steps.iter_mut().filter(|step| step.app.is_one_shot) {
        let name = step.app.name.as_str();
        let was_due = latest.targets.iter().any(|it| it.name == name && it.state != State::Unchanged.name());
        let deployment =
            apps.iter().find(|status| manage::app_of(status) == name).and_then(|it| it.deployment.as_ref());
        let has_run =
            deployment.is_some_and(|it| it.finished_at_ms.is_none_or(|at| at >= latest.started_at_ms));
        let was_skipped =
            latest.targets.iter().any(|it| it.name == name && it.state == State::Skipped.name());
        if (latest.state != "done" || was_skipped) && was_due && !has_run {
            step.expect_change("the last deploy ended before it ran");
        }
    }
}

/// Follows the operation, and gives each step its result.
pub async fn run(
    started: Operation,
    steps: &mut [Step],
    client: &Client,
    out: &Out,
) -> anyhow::Result<ExitCode> {
    let mut follower = Follower::new(out, client, started).announced();
    let followed = tokio::select! {
        result = Box::pin(follow(&mut follower, steps, client, out)) => Some(result),
        _ = tokio::signal::ctrl_c() => None,
    };
    let is_interrupted = followed.transpose()?.is_none();
    if is_interrupted && let Err(error) = follower.cancel(false).await {
        let _ = failure::report(&error);
    }

    for (step, target) in steps.iter_mut().zip(&follower.operation.targets) {
        step.state = State::from_name(&target.state).unwrap_or(State::Pending);
        if !target.error.is_empty() {
            let _ = failure::report(&Failure::new(format!("{}: {}", target.name, target.error)).into());
        }
    }
    if is_interrupted {
        say(Tone::Warn, "the rollouts that have started continue in the background");
        return Ok(ExitCode::from(INTERRUPTED));
    }
    if steps.iter().any(|step| step.state == State::Failed) {
        follower
            .operation
            .notes
            .iter()
            .filter(|note| note.starts_with("to undo"))
            .for_each(|note| out.note(plain(note)));
        return Ok(ExitCode::FAILURE);
    }
    Ok(follower.check_done().map_or_else(|error| failure::report(&error.into()), |()| ExitCode::SUCCESS))
}

/// After a failure or Ctrl-C, no service is deployed.
pub async fn copy_data(
    checked: &mut Checked,
    driver: &Driver,
    client: &Client,
    out: &Out,
) -> Result<(), ExitCode> {
    let Checked { steps, secrets, .. } = checked;
    if steps.iter().all(|step| step.app.data.is_empty()) {
        return Ok(());
    }

    let exit = tokio::select! {
        result = Box::pin(data::fill_all(steps, &secrets.new, driver, client, out)) => match result {
            Ok(()) => return Ok(()),
            Err(error) => failure::report(&error),
        },
        _ = tokio::signal::ctrl_c() => ExitCode::from(INTERRUPTED),
    };
    skip_pending(steps);
    Err(exit)
}

fn skip_pending(steps: &mut [Step]) {
    for step in steps.iter_mut().filter(|step| step.state == State::Pending) {
        step.state = State::Skipped;
    }
}

async fn follow(
    follower: &mut Follower<'_>,
    steps: &[Step],
    client: &Client,
    out: &Out,
) -> anyhow::Result<()> {
    let mut watches = FuturesUnordered::new();
    let mut watched: Vec<String> = Vec::new();
    loop {
        tokio::select! {
            Some(app) = watches.next() => watched.retain(|other| *other != app),
            has_update = follower.update() => if !has_update? { return Ok(()) },
        }

        // The end of a rollout is shown before the start of those that waited for it.
        let mut new_rollouts = follower.new_rollouts().into_iter();
        loop {
            let next = new_rollouts.next();
            let is_over = |app: &String| {
                let mut targets = follower.operation.targets.iter();
                next.as_ref().is_some_and(|it| it.app == *app)
                    || targets.any(|it| it.name == *app && it.state != State::Started.name())
            };
            while watched.iter().any(is_over)
                && let Some(app) = watches.next().await
            {
                watched.retain(|other| *other != app);
            }

            let Some(v1::OperationRollout { app, release, deployment, reused, urls, inside, may_retry }) =
                next
            else {
                break;
            };
            let is_one_shot = steps.iter().any(|step| step.app.name == app && step.app.is_one_shot);
            let started =
                v1::DeployReply { app, release, deployment, reused, urls, inside, ..Default::default() };
            deploy::show_started(out, &started, &[], if is_one_shot { "running" } else { "deploying" })?;
            watched.push(started.app.clone());
            watches.push(watch(started, may_retry, client, out));
        }
    }
}

/// Shows one rollout until it ends, and returns its app.
async fn watch(started: v1::DeployReply, may_retry: bool, client: &Client, out: &Out) -> String {
    let rollout = rollout_of(started);
    let app = &rollout.app;
    match follow_among_others(out, client, &rollout).await {
        Ok(_) => {}
        Err(error) if may_retry => {
            let reason = plain(&error.to_string());
            out.note(format!("{app} did not start ({reason}); it is tried again after the other services"));
        }
        Err(error) => _ = failure::report(&error.context(app.clone())),
    }
    rollout.app
}
