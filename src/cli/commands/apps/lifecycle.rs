//! `restart`, `app stop`, `app start` and the commands of `rollout`, which send one request each.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::Out;
use crate::target::{self, Target, TargetOnly};
use crate::views;
use clap::Subcommand;
use nodectl_proto::v1::{AppRequest, ChangeReply, RestartRequest};

#[derive(Subcommand, Debug)]
pub enum RolloutVerb {
    /// Promote a canary or blue-green release to receive all traffic
    #[command(
        long_about = "Promote a canary or blue-green release to receive all traffic as soon as its \
         instances are ready, skipping the rest of the canary analysis.",
        after_help = "Example:\n  nodectl rollout promote shop"
    )]
    Promote(TargetOnly),
    /// Pause a rollout and its deadline
    #[command(after_help = "Example:\n  nodectl rollout pause shop")]
    Pause(TargetOnly),
    /// Resume a paused rollout
    #[command(after_help = "Example:\n  nodectl rollout resume shop")]
    Resume(TargetOnly),
    /// Cancel a rollout and return to the previous release
    #[command(after_help = "Example:\n  nodectl rollout abort shop")]
    Abort(TargetOnly),
    /// Show or set the traffic split between releases
    #[command(
        long_about = "Split an app's traffic between its releases by weight. A release's share \
         increases once it has enough ready instances. The split lasts until the next deploy or \
         rollback, or until one release has all traffic. During a canary deployment, this sets the \
         canary's weight.",
        after_help = "Examples:\n  nodectl rollout traffic                    show the current split\n  \
         nodectl rollout traffic v12=90 v13=10\n  nodectl rollout traffic v13=100 -a shop"
    )]
    Traffic(crate::commands::deployments::traffic::TrafficArguments),
}

pub async fn restart(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let (out, target) = begin(&args)?;
    let message = RestartRequest { tenant: String::new(), target: target.to_string() };
    let reply = client.apps().await?.restart(request(message)).await.map_err(from_status)?.into_inner();
    reply.notes.iter().for_each(|note| out.note(note));
    end(&out, &target, &reply, "restarting", "has nothing to restart")
}

pub async fn stop(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let (out, target) = begin(&args)?;
    let message = whole_app(&target, "app stop", "`nodectl scale PROCESS=0` stops one process")?;
    let reply = client.apps().await?.stop(request(message)).await.map_err(from_status)?.into_inner();
    reply.notes.iter().for_each(|note| out.note(note));
    end(&out, &target, &reply, "stopping", "is already stopped")
}

pub async fn start(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let (out, target) = begin(&args)?;
    let message = whole_app(&target, "app start", "`nodectl scale PROCESS=N` starts one process")?;
    let reply = client.apps().await?.start(request(message)).await.map_err(from_status)?.into_inner();
    reply.notes.iter().for_each(|note| out.note(note));
    end(&out, &target, &reply, "starting", "was not stopped")
}

pub async fn abort(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let (out, target) = begin(&args)?;
    let message = whole_app(&target, "rollout abort", "a rollout applies to the whole app")?;
    let reply =
        client.apps().await?.cancel_deployment(request(message)).await.map_err(from_status)?.into_inner();
    end(&out, &target, &reply, "cancelling the rollout of", "has no running rollout")
}

pub async fn promote(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let (out, target) = begin(&args)?;
    let message = whole_app(&target, "rollout promote", "a rollout applies to the whole app")?;
    let reply = client.apps().await?.promote(request(message)).await.map_err(from_status)?.into_inner();
    end(&out, &target, &reply, "promoting the new release of", "is already promoted")
}

pub async fn pause(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let (out, target) = begin(&args)?;
    let message = whole_app(&target, "rollout pause", "a rollout applies to the whole app")?;
    let reply = client.apps().await?.pause(request(message)).await.map_err(from_status)?.into_inner();
    if reply.changed && !out.is_json() {
        out.line(format!("paused the rollout of {target}"))?;
        out.next(format!("nodectl rollout resume {0}, or nodectl rollout abort {0}", target.app));
        return Ok(());
    }
    end(&out, &target, &reply, "pausing the rollout of", "is already paused")
}

pub async fn resume(args: TargetOnly, client: Client) -> anyhow::Result<()> {
    let (out, target) = begin(&args)?;
    let message = whole_app(&target, "rollout resume", "a rollout applies to the whole app")?;
    let reply = client.apps().await?.resume(request(message)).await.map_err(from_status)?.into_inner();
    end(&out, &target, &reply, "resuming the rollout of", "was not paused")
}

fn begin(args: &TargetOnly) -> anyhow::Result<(Out, Target)> {
    let out = Out::new(args.output);
    let chosen = target::choose(&args.target)?;
    if let Some(note) = &chosen.note {
        out.note(note);
    }
    Ok((out, chosen.target))
}

fn whole_app(target: &Target, command: &str, instead: &str) -> Result<AppRequest, Failure> {
    if target.process.is_some() {
        return Err(Failure::usage(format!("{command} applies to a whole app, not to {target}"))
            .hint(format!("nodectl {command} {}; {instead}", target.app)));
    }
    Ok(AppRequest { app: target.app.clone(), ..Default::default() })
}

fn end(
    out: &Out,
    target: &Target,
    reply: &ChangeReply,
    operation: &str,
    already: &str,
) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&views::Change {
            target: target.to_string(),
            changed: reply.changed,
            index: reply.index,
        });
    }
    if !reply.changed {
        return out.line(format!("{target} {already}"));
    }

    out.line(format!("{operation} {target}"))?;
    out.next(format!("nodectl status {} --watch", target.app));
    Ok(())
}
