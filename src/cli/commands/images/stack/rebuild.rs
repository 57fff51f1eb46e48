//! `nodectl image stack rebuild`: builds each outdated app, and then follows the rollouts.
//!
//! A rollout starts as soon as its build ends, so one that waits for a promotion holds up no other app.

use super::connect;
use super::list::{Selection, note_other_tenants, note_unbuilt_changes};
use crate::client::Client;
use crate::commands::deployments::deploy_watch::{self, Ending, Rollout};
use crate::failure::{self, Failure, from_status};
use crate::output::{Out, OutputArguments, Tone, plain, say};
use clap::Args;
use nodectl_proto::v1::{self, rebuild_event::Event, rolled_app::What};
use serde_json::{Value, json};
use std::io::Write;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct RebuildArguments {
    #[command(flatten)]
    selection: Selection,
    /// List the apps that would be rebuilt
    #[arg(long)]
    dry_run: bool,
    /// Return once the rollouts have started
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    output: OutputArguments,
}

/// The state of one app's rebuild.
enum Outcome {
    Planned,
    Current,
    Deploying(Rollout),
    Rebuilt(u64),
    /// It runs this release when it is started.
    Stopped(u64),
    /// A sentence without its subject, such as `was not rebuilt: …`.
    Failed(String),
}

pub(super) async fn run(args: RebuildArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let mut reply = args.selection.fetch(client).await?;
    reply.apps.retain(|app| app.is_outdated || app.latest_version == 0);
    reply.apps.dedup_by(|one, other| one.tenant == other.tenant && one.app == other.app);

    // An app whose stack was removed is not outdated, and fails only a command that names it.
    if args.selection.app.is_empty() {
        for app in reply.apps.iter().filter(|app| !app.is_outdated) {
            out.note(format!(
                "warning: {} is left out, because {}",
                args.selection.name_of(app),
                app.obstacle
            ));
        }
        reply.apps.retain(|app| app.is_outdated);
    }

    let mut outcomes = Vec::new();
    for app in &reply.apps {
        let name = args.selection.name_of(app);
        outcomes.push(match (args.dry_run, app.obstacle.is_empty()) {
            (true, true) => Outcome::Planned,
            (true, false) => Outcome::Failed(format!("cannot be rebuilt: {}", app.obstacle)),
            (false, _) => rebuild(&client.with_tenant(app.tenant.clone()), app, &name)
                .await
                .unwrap_or_else(|error| Outcome::Failed(format!("may not have been rebuilt: {error}"))),
        });
    }

    for (app, outcome) in reply.apps.iter().zip(&mut outcomes).filter(|_| !args.detach) {
        if let Outcome::Deploying(rollout) = &*outcome {
            let owner = client.with_tenant(app.tenant.clone());
            let ended = crate::advice::with_client(&owner, follow(&out, &owner, rollout)).await;
            *outcome = ended;
        }
    }

    report(&out, &args.selection, &reply.apps, &outcomes)?;
    note_unbuilt_changes(&out, &reply, &args.selection);
    note_other_tenants(&out, &reply);
    match outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Failed(_))).count() {
        0 => Ok(ExitCode::SUCCESS),
        _ if out.is_json() => Ok(ExitCode::FAILURE),
        failed => {
            Err(Failure::new(format!("{failed} of {} apps stay on their old stack", outcomes.len())).into())
        }
    }
}

/// Prints the build's output to standard error. Ending this process cancels the build.
async fn rebuild(client: &Client, app: &v1::StackApp, name: &str) -> anyhow::Result<Outcome> {
    let message = v1::RebuildRequest { tenant: String::new(), apps: vec![app.app.clone()], detach: false };
    let mut events = match connect(client).await?.rebuild(message).await {
        Ok(response) => response.into_inner(),
        Err(status) => return Ok(Outcome::Failed(format!("was not rebuilt: {}", from_status(status)))),
    };

    while let Some(message) = events.message().await.map_err(from_status)? {
        let what = match message.event {
            Some(Event::Started(task)) => {
                let stack = format!("{} v{}", app.stack, app.latest_version);
                say(Tone::Bold, &format!("rebuilding {name} on {stack}: build {} on {}", task.id, task.node));
                continue;
            }
            Some(Event::Output(data)) => {
                let _ = std::io::stderr().write_all(&data);
                continue;
            }
            Some(Event::Result(result)) => result.what,
            None => continue,
        };

        return Ok(match what {
            Some(What::Started(started)) if message.is_stopped => Outcome::Stopped(started.release),
            Some(What::Started(v1::RollStarted { release, deployment, urls, inside, warnings, .. })) => {
                crate::confirm::warn(&warnings);
                Outcome::Deploying(Rollout { app: app.app.clone(), release, deployment, urls, inside })
            }
            Some(What::Refused(reason)) => Outcome::Failed(reason),
            Some(What::Skipped(_) | What::Pending(_)) | None => Outcome::Current,
        });
    }

    Err(Failure::new("the connection ended before the rebuild did").into())
}

async fn follow(out: &Out, client: &Client, rollout: &Rollout) -> Outcome {
    match deploy_watch::follow_among_others(out, client, rollout).await {
        Ok(Ending::Done | Ending::Completed) => return Outcome::Rebuilt(rollout.release),
        Ok(Ending::Failed) => {}
        Err(error) => _ = failure::report(&error),
    }
    Outcome::Failed(format!("was built, but the rollout of v{} did not succeed", rollout.release))
}

/// In JSON, this line follows those of the rollouts.
fn report(
    out: &Out,
    selection: &Selection,
    apps: &[v1::StackApp],
    outcomes: &[Outcome],
) -> anyhow::Result<()> {
    let mut views: Vec<Value> = Vec::new();
    for (app, outcome) in apps.iter().zip(outcomes) {
        let stack = format!("{} v{}", app.stack, app.latest_version);
        let (state, release, text) = match outcome {
            Outcome::Planned => ("pending", None, format!("would be rebuilt on {stack}")),
            Outcome::Current => ("current", None, "is up to date".to_owned()),
            Outcome::Deploying(Rollout { release, .. }) => {
                ("deploying", Some(*release), format!("is deploying v{release} on {stack}"))
            }
            Outcome::Rebuilt(release) => ("rebuilt", Some(*release), format!("runs v{release} on {stack}")),
            Outcome::Stopped(release) => (
                "stopped",
                Some(*release),
                format!("stays stopped, and will start with v{release} on {stack}"),
            ),
            Outcome::Failed(reason) => ("failed", None, plain(reason)),
        };

        if !out.is_json() {
            let tone = if state == "failed" { Tone::Bad } else { Tone::Bold };
            out.line(format!("{} {text}", out.paint.paint(tone, &selection.name_of(app))))?;
        }
        views.push(json!({ "tenant": app.tenant, "app": app.app, "state": state, "release": release, "message": text }));
    }

    match (out.is_json(), apps.is_empty()) {
        (true, _) => out.json_line(&json!({ "type": "summary", "apps": views })),
        (false, true) => out.line("no app runs on an outdated stack"),
        (false, false) => Ok(()),
    }
}
