//! `nodectl app set`, `app unset` and `app export`, and the output that `domain` shares with them.

use crate::client::{Client, request, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::commands::deployments::deploy_plan::show_differences;
use crate::commands::deployments::redeploy::{self, RollArguments, RolledView};
use crate::commands::routing::domain::DomainView;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, plain};
use crate::target::{choose_app, parse_app};
use crate::{confirm, views};
use clap::Args;
use nodectl_model::finding::{self, Finding, Level};
use nodectl_proto::rpc;
use nodectl_proto::v1::{AppRequest, EditOptions, EditReply, EditRequest};
use serde::Serialize;
use std::process::ExitCode;
use std::time::Duration;
use tonic::{Response, Status};

/// For a running deployment: one stage with the default deadline, and its revert.
const WAIT_MS: u64 = 6 * 60 * 1000;
/// An edit that takes longer than this is waiting for something.
const SILENCE_MAX: Duration = Duration::from_secs(6);

/// The flags of every edit.
#[derive(Args, Debug)]
pub struct EditArguments {
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// Preview the change without applying it
    #[arg(long)]
    dry_run: bool,
    /// Supersede a rollout in progress instead of waiting for it
    #[arg(long)]
    force: bool,
    /// Return once the rollout has started
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// Such as web.memory=512MB
    #[arg(value_name = "KEY=VALUE", required = true)]
    pairs: Vec<String>,
    /// Change it even if that needs consent
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    edit: EditArguments,
}

#[derive(Args, Debug)]
pub struct UnsetArguments {
    /// Such as web.cpu_max
    #[arg(value_name = "KEY", required = true)]
    keys: Vec<String>,
    /// Change it even if that needs consent
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    edit: EditArguments,
}

#[derive(Args, Debug)]
pub struct ExportArguments {
    /// App name [default: the app in ./nodectl.toml]
    #[arg(value_name = "APP", value_parser = parse_app)]
    name: Option<String>,
    /// The app, as a flag
    #[arg(short, long, value_parser = parse_app, conflicts_with = "name")]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct EditView {
    changed: bool,
    dry_run: bool,
    differences: Vec<views::Difference>,
    notes: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    domains: Vec<DomainView>,
    apps: Vec<RolledView>,
}

#[derive(Serialize)]
struct ExportView {
    app: String,
    release: u64,
    manifest: String,
    notes: Vec<String>,
}

pub async fn set(mut args: SetArguments, client: Client) -> anyhow::Result<ExitCode> {
    // `app set shop web.memory=1GB`, in the order of `app rm shop`.
    if let [first, second, ..] = &args.pairs[..]
        && args.edit.app.is_none()
        && second.contains('=')
        && parse_app(first).is_ok()
    {
        args.edit.app = Some(args.pairs.remove(0));
    }
    change(&args.edit, args.pairs, Vec::new(), args.yes, &client).await
}

pub async fn unset(args: UnsetArguments, client: Client) -> anyhow::Result<ExitCode> {
    change(&args.edit, Vec::new(), args.keys, args.yes, &client).await
}

async fn change(
    args: &EditArguments,
    set: Vec<String>,
    unset: Vec<String>,
    is_confirmed: bool,
    client: &Client,
) -> anyhow::Result<ExitCode> {
    let (out, app) = args.begin()?;
    let mut message = EditRequest { app, set, unset, ..EditRequest::default() };
    let options = message.options.insert(args.options());
    if is_confirmed {
        options.accept_all();
    }
    let mut edits = client.edits().await?;

    let mut consent = confirm::Consent::default();
    if !is_confirmed && !args.dry_run && confirm::is_interactive(&out) {
        let options = Some(EditOptions { dry_run: true, ..args.options() });
        let preview =
            edits.set(request_within(EditRequest { options, ..message.clone() }, DEPLOY_WITHIN)).await;
        let warnings = notes_of(&preview.map_err(from_status)?.into_inner(), Level::NeedsConsent);
        if !warnings.is_empty() {
            confirm::warn(&warnings);
            message.options.get_or_insert_default().accept_all();
            consent = confirm::plan(client, rpc::edits::SET, &message, "change it anyway?", |it| {
                notes_of(&it, Level::Warning)
            })
            .await?;
        }
    }

    args.finish(&out, client, edits.set(consent.attach(request_within(message, DEPLOY_WITHIN)))).await
}

fn notes_of(reply: &EditReply, level: Level) -> Vec<String> {
    let findings: Vec<Finding> = reply.findings.iter().map(Finding::from).collect();
    finding::notes(findings.iter().filter(|finding| finding.level == level))
}

impl EditArguments {
    /// The output, and the app to change.
    pub fn begin(&self) -> anyhow::Result<(Out, String)> {
        let out = Out::new(self.output).surviving_reader();
        let chosen = choose_app(self.app.as_ref())?;
        chosen.note.iter().for_each(|note| out.note(note));
        Ok((out, chosen.target.app))
    }

    pub fn options(&self) -> EditOptions {
        EditOptions { dry_run: self.dry_run, force: self.force, wait_ms: WAIT_MS, ..EditOptions::default() }
    }

    /// Awaits the edit, shows it, and follows its rollout.
    pub async fn finish(
        &self,
        out: &Out,
        client: &Client,
        call: impl Future<Output = Result<Response<EditReply>, Status>>,
    ) -> anyhow::Result<ExitCode> {
        let mut call = std::pin::pin!(call);
        let reply = match tokio::time::timeout(SILENCE_MAX, &mut call).await {
            Ok(reply) => reply,
            Err(_) => {
                out.note("waiting for an earlier rollout or for the image");
                call.await
            }
        };
        let reply = reply.map_err(from_status)?.into_inner();

        let apps = Vec::from_iter(reply.rollout);
        let roll =
            RollArguments { deploy: true, dry_run: self.dry_run, detach: self.detach, ..Default::default() };
        if out.is_json() {
            out.json_line(&EditView {
                changed: reply.changed,
                dry_run: self.dry_run,
                differences: reply.differences.iter().map(views::Difference::new).collect(),
                notes: reply.notes,
                domains: reply.domains.into_iter().map(DomainView::from).collect(),
                apps: apps.iter().map(RolledView::new).collect(),
            })?;
            return redeploy::follow(out, client, &apps, &roll).await;
        }

        show_differences(out, &reply.differences)?;
        reply.notes.iter().for_each(|note| out.note(plain(note)));
        for domain in reply.domains.iter().filter(|domain| domain.dns == "ok") {
            out.note(format!("{} points to this cluster", domain.host));
        }
        redeploy::show(out, client, &apps, &roll, "").await
    }
}

pub async fn export(args: ExportArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    // In `nodectl app export > nodectl.toml`, the shell has emptied that file already.
    let chosen = choose_app(args.name.as_ref().or(args.app.as_ref())).map_err(|_| {
        Failure::usage("no app specified, and no nodectl.toml in this directory names one")
            .hint("nodectl app export APP; see `nodectl app ls`")
    })?;

    let app = chosen.target.app;
    let message = request(AppRequest { app: app.clone(), ..AppRequest::default() });
    let reply = client.edits().await?.export(message).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&ExportView {
            app,
            release: reply.release,
            manifest: reply.manifest,
            notes: reply.notes,
        });
    }

    confirm::warn(&reply.notes);
    out.write(reply.manifest.as_bytes())
}
