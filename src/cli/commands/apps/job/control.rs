//! `nodectl job pause`, `resume`, `retry` and `skip`.

use super::{JobArguments, Target, show};
use crate::client::{Channel, request};
use crate::failure::from_status;
use nodectl_proto::v1::{self, job_control_client::JobControlClient};
use serde_json::json;

#[derive(clap::Args, Debug)]
pub struct ActionArguments {
    #[command(flatten)]
    job: JobArguments,
    /// A number from `history`
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    run: u64,
    /// An action's name, or `cleanup`
    action: Option<String>,
}

pub(super) async fn pause(target: Target, reason: Option<String>) -> anyhow::Result<()> {
    let message = v1::PauseJobRequest {
        tenant: String::new(),
        app: target.app.clone(),
        job: target.job.clone(),
        reason: reason.unwrap_or_default(),
    };
    let reply =
        JobControlClient::new(target.channel.clone()).pause(request(message)).await.map_err(from_status)?;

    report(&target, &reply.into_inner(), true)
}

pub(super) async fn resume(target: Target, catch_up: Option<String>) -> anyhow::Result<()> {
    let message = v1::ResumeJobRequest {
        tenant: String::new(),
        app: target.app.clone(),
        job: target.job.clone(),
        catch_up: catch_up.unwrap_or_default(),
    };
    let reply =
        JobControlClient::new(target.channel.clone()).resume(request(message)).await.map_err(from_status)?;

    report(&target, &reply.into_inner(), false)
}

/// Retries the action, or skips it.
pub(super) async fn change_action(
    channel: Channel,
    args: ActionArguments,
    is_retry: bool,
) -> anyhow::Result<()> {
    let Target { channel, app, job, out } = Target::find(channel, args.job).await?;
    let (name, number) = (format!("{app}/{job}"), args.run);
    let subject = args.action.as_ref().map(|action| format!("{action} of ")).unwrap_or_default();

    let action = args.action.unwrap_or_default();
    let message = request(v1::JobActionRequest { tenant: String::new(), app, job, run: number, action });
    let mut client = JobControlClient::new(channel);
    let reply = if is_retry { client.retry(message).await } else { client.skip(message).await };
    let runs = reply.map_err(from_status)?.into_inner().runs;
    if out.is_json() {
        return show::runs(&out, &runs);
    }

    let verb = if is_retry { "retrying" } else { "skipping" };
    out.line(format!("{verb} {subject}run {number}; follow it with `nodectl job logs -f {name} {number}`"))
}

fn report(target: &Target, reply: &v1::JobPauseReply, is_paused: bool) -> anyhow::Result<()> {
    let Target { app, job, out, .. } = target;
    if out.is_json() {
        let runs: Vec<_> = reply.runs.iter().map(show::run_json).collect();
        return out.json(
            &json!({ "app": app, "job": job, "paused": is_paused, "changed": reply.changed, "runs": runs }),
        );
    }

    out.line(match (is_paused, reply.changed) {
        (true, true) => format!("paused {app}/{job}; runs that have started continue"),
        (true, false) => format!("{app}/{job} is already paused"),
        (false, true) => format!("resumed {app}/{job}"),
        (false, false) => format!("{app}/{job} is not paused"),
    })?;

    for run in &reply.runs {
        let due = show::time(run.due_at_ms);
        out.line(match run.state.as_str() {
            "skipped" => format!("run {}, for {due}, is skipped: {}", run.number, run.message),
            _ => format!("queued run {} for {due}", run.number),
        })?;
    }

    Ok(())
}
