//! `nodectl app rename`.

use crate::client::{Client, request, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::failure::from_status;
use crate::output::{Out, OutputArguments};
use crate::target::parse_app;
use crate::views;
use clap::Args;
use nodectl_proto::v1::{AppStatus, Desired, Phase, RenameAppRequest, StatusRequest};
use std::time::Duration;
use tokio::time::Instant;

/// The longest time in which no instance is replaced: the default deadline of a rollout.
const STALL_MAX: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub struct RenameArguments {
    /// The app's present name
    #[arg(value_parser = parse_app)]
    old: String,
    /// Its new name
    #[arg(value_parser = parse_app)]
    new: String,
    /// Return before the instances have restarted
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn rename(args: RenameArguments, client: Client) -> anyhow::Result<()> {
    let (out, old, new) = (Out::new(args.output), &args.old, &args.new);
    let message = RenameAppRequest { tenant: String::new(), app: old.clone(), name: new.clone() };
    // The rename explains a missing app better than this read does.
    let before = read_status(old, &client).await;
    let reply = client.edits().await?.rename(request_within(message, DEPLOY_WITHIN)).await;
    let reply = reply.map_err(from_status)?.into_inner();

    if !out.is_json() {
        out.line(format!("renamed {old} to {new}"))?;
    }
    out.note(format!("write app = \"{new}\" in its manifest: a deploy under the old name is refused"));
    let status = match args.detach {
        true => read_status(new, &client).await?,
        false => until_restarted(new, &before.unwrap_or_default(), &client).await?,
    };
    if !args.detach && status.processes.iter().any(|it| it.ready + it.completed < it.wanted) {
        out.note(format!("some instances of {new} still have no node: see `nodectl why {new}`"));
    }

    if out.is_json() {
        return out.json(&views::Change { target: new.clone(), changed: reply.changed, index: reply.index });
    }
    status.urls.iter().try_for_each(|url| out.line(url))
}

/// Does not wait for the instances that had no node `before` the rename.
async fn until_restarted(app: &str, before: &AppStatus, client: &Client) -> anyhow::Result<AppStatus> {
    let (mut fewest, mut since) = (usize::MAX, Instant::now());
    loop {
        let status = read_status(app, client).await?;
        let generation = status.app.as_ref().map_or(0, |app| app.generation);
        let is_wanted = |name: &str| status.processes.iter().any(|it| it.process == name && it.wanted > 0);
        let running =
            status.instances.iter().filter(|it| it.desired() == Desired::Run && is_wanted(&it.process));
        let (outdated, current): (Vec<_>, Vec<_>) = running.partition(|it| it.generation < generation);

        let is_ready =
            status.processes.iter().all(|it| it.ready + unplaced(before, &it.process) >= it.wanted);
        if outdated.is_empty() && is_ready {
            return Ok(status);
        }
        if outdated.len() < fewest {
            (fewest, since) = (outdated.len(), Instant::now());
        }

        let mut observed = current.iter().filter_map(|it| it.observed.as_ref());
        let is_failing = observed.any(|it| it.phase() == Phase::Backoff && it.attempt > 1);
        if is_failing || since.elapsed() > STALL_MAX {
            anyhow::bail!(
                "the app is now named {app}, but its instances are not ready: see `nodectl why {app}`"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn unplaced(status: &AppStatus, process: &str) -> u32 {
    let wanted = status.processes.iter().find(|it| it.process == process).map_or(0, |it| it.wanted);
    let placed = status.instances.iter().filter(|it| it.process == process && it.desired() == Desired::Run);
    wanted.saturating_sub(placed.count() as u32)
}

async fn read_status(app: &str, client: &Client) -> anyhow::Result<AppStatus> {
    let message = StatusRequest { target: app.to_owned(), ..StatusRequest::default() };
    let mut stream = client.apps().await?.status(request(message)).await.map_err(from_status)?.into_inner();
    let reply = stream.message().await.map_err(from_status)?;
    Ok(reply.and_then(|reply| reply.apps.into_iter().next()).unwrap_or_default())
}
