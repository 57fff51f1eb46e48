//! `nodectl preview`: temporary copies of an app, from a pull request or a directory.

use super::choice::Chosen;
use super::deploy::{self, DeployArguments, SourceArguments};
use super::deploy_source::{default_dir, infer_kind};
use super::repo::{
    FORGE_WITHIN, ListArguments, PreviewArguments, optional, short_commit, show_message, status_cell,
};
use crate::client::{Client, request, request_within};
use crate::commands::projects::manage;
use crate::failure::{Failure, from_status};
use crate::input::read_manifest;
use crate::output::{Cell, Out, OutputArguments, Table, plain, units};
use crate::target::{MANIFEST, choose_app, label_from, parse_app};
use clap::{Args, Subcommand, ValueHint};
use nodectl_model::manifest::environments;
use nodectl_proto::v1::{self, previews_client::PreviewsClient};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

const ENVIRONMENT: &str = "preview";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than an instance usually takes to stop.
const REMOVED_WITHIN: Duration = Duration::from_secs(120);

#[derive(Subcommand, Debug)]
pub enum PreviewVerb {
    /// Deploy a directory, an image or a pull request as a preview, or update one
    #[command(
        after_help = "Examples:\n  nodectl preview add new-checkout              this directory, as APP-new-checkout\n  \
        nodectl preview add demo --image shop:1.5 -a shop --preview-ttl 2h\n  nodectl preview add --pr 12 -a shop"
    )]
    Add(Box<CreateArguments>),
    /// Allow the preview of one commit of a pull request from a fork
    #[command(after_help = "Example:\n  nodectl preview approve 12 --commit 6dcb09b -a shop")]
    Approve {
        /// The number of the pull request
        #[arg(value_parser = parse_number)]
        number: u64,
        /// The commit that you reviewed; a newer one is refused [default: the newest]
        #[arg(long, value_name = "ID")]
        commit: Option<String>,
        /// App name [default: the app in ./nodectl.toml]
        #[arg(short, long, value_parser = parse_app)]
        app: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// List previews, and the pull requests that wait for approval
    #[command(after_help = "Example:\n  nodectl preview ls -a shop")]
    Ls(ListArguments),
    /// Remove a preview, with its volumes and its fork of a database
    #[command(
        after_help = "Examples:\n  nodectl preview rm shop-new-checkout\n  nodectl preview rm 12 -a shop"
    )]
    Rm {
        /// The preview's name, or the number of its pull request
        name: String,
        /// The app that it is a preview of
        #[arg(short, long, value_parser = parse_app)]
        app: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
}

#[derive(Args, Debug)]
pub struct CreateArguments {
    /// A name such as that of a branch; the preview is the app APP-NAME
    #[arg(required_unless_present = "pr")]
    name: Option<String>,
    /// The directory to deploy, with its [environment.preview] [default: .]
    #[arg(value_hint = ValueHint::DirPath, conflicts_with = "image")]
    dir: Option<PathBuf>,
    /// The app to copy [default: the app in the directory's nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// Deploy this image with the app's processes and routes
    #[arg(long, value_name = "REF")]
    image: Option<String>,
    /// Set an environment variable (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Deploy this pull request of the app's repository, also if it is from a fork
    #[arg(long, value_name = "NUMBER", value_parser = parse_number, conflicts_with_all = ["name", "dir", "image", "env"])]
    pr: Option<u64>,
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    preview: PreviewArguments,
}

fn parse_number(text: &str) -> Result<u64, String> {
    let number = text.trim_start_matches(['#', '!']).trim_start_matches("pr-").parse::<u64>();
    number.map_err(|_| "expected the number of a pull request, such as 12".to_owned())
}

pub async fn run(verb: PreviewVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        PreviewVerb::Add(args) => return Box::pin(create(*args, client)).await,
        PreviewVerb::Approve { number, commit, app, output } => {
            let out = Out::new(output);
            let preview = approve(&client, app, number, commit.unwrap_or_default()).await?;
            if out.is_json() {
                out.json(&to_json(&preview))?;
            } else {
                out.line(format!(
                    "commit {} of pull request {number} is approved",
                    short_commit(&preview.commit)
                ))?;
                out.next(format!("nodectl preview ls -a {}", preview.app));
            }
        }
        PreviewVerb::Ls(args) => {
            show_list(&Out::new(args.output), &list(&client, args.app.unwrap_or_default()).await?)?
        }
        PreviewVerb::Rm { name, app, output } => remove(&Out::new(output), &client, app, &name).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn create(args: CreateArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    if let Some(number) = args.pr {
        if args.preview != PreviewArguments::default() {
            return Err(Failure::usage(
                "a pull request takes its --preview-… options from `nodectl git repo add`",
            )
            .into());
        }
        let preview = approve(&client, args.app, number, String::new()).await?;
        return follow(&out, &client, preview).await;
    }

    let given = args.name.unwrap_or_default();
    let name = label_from(&given).ok_or_else(|| {
        Failure::usage(format!("invalid preview name {given:?}"))
            .hint("the name comes first: preview create NAME DIR")
    })?;
    let dir = &args.dir.clone().unwrap_or_else(default_dir);
    let mut manifest = String::new();
    if args.image.is_none() && dir.join(MANIFEST).exists() {
        manifest = read_manifest(&dir.join(MANIFEST))?;
    }
    let app = choose_app(args.app.or_else(|| app_of(&manifest)).as_ref())?.target.app;

    let apps = manage::list_apps(&client).await?.apps;
    let status = apps.into_iter().find(|status| manage::app_of(status) == app);
    let original = status.and_then(|status| status.source).map(|source| source.choice).unwrap_or_default();
    if args.image.is_none() && original.is_empty() {
        infer_kind(dir, "specify a directory or --image")?;
    }

    let message =
        v1::CreatePreviewRequest { tenant: String::new(), app, name, options: Some(args.preview.into()) };
    let mut previews = PreviewsClient::new(client.channel().await?);
    let reply = previews.create(request_within(message, deploy::DEPLOY_WITHIN)).await;
    let preview = reply.map_err(from_status)?.into_inner();
    out.note(format!("the preview {} expires in {}", preview.name, time_left(&preview)));

    let what = SourceArguments {
        dir: args.dir,
        image: args.image,
        env: args.env,
        name: Some(preview.name),
        way: Box::new(Chosen { original: Some(original), ..Chosen::default() }),
        environment: environments(&manifest).into_iter().find(|name| name == ENVIRONMENT),
        ..SourceArguments::default()
    };
    let arguments =
        DeployArguments { what, force: true, yes: true, output: args.output, ..DeployArguments::default() };
    deploy::run(arguments, client, true).await
}

fn app_of(manifest: &str) -> Option<String> {
    let table: toml::Table = toml::from_str(manifest).ok()?;
    Some(table.get("app")?.as_str()?.to_owned())
}

async fn approve(
    client: &Client,
    app: Option<String>,
    number: u64,
    commit: String,
) -> anyhow::Result<v1::PreviewView> {
    let app = choose_app(app.as_ref())?.target.app;
    let message = v1::ApprovePreviewRequest { tenant: String::new(), app, pull_request: number, commit };
    let reply =
        PreviewsClient::new(client.channel().await?).approve(request_within(message, FORGE_WITHIN)).await;
    Ok(reply.map_err(from_status)?.into_inner())
}

async fn list(client: &Client, app: String) -> anyhow::Result<Vec<v1::PreviewView>> {
    let message = v1::ListPreviewsRequest { tenant: String::new(), app };
    let reply = PreviewsClient::new(client.channel().await?).list(request(message)).await;
    Ok(reply.map_err(from_status)?.into_inner().previews)
}

/// The current state of `preview`, unless it is gone.
async fn poll(client: &Client, preview: &v1::PreviewView) -> anyhow::Result<Option<v1::PreviewView>> {
    tokio::time::sleep(POLL_INTERVAL).await;
    Ok(list(client, preview.app.clone()).await?.into_iter().find(|listed| listed.name == preview.name))
}

/// Waits for the leader to deploy a pull request.
async fn follow(out: &Out, client: &Client, mut preview: v1::PreviewView) -> anyhow::Result<ExitCode> {
    out.note(format!(
        "deploying commit {} as {}; Ctrl-C leaves it running",
        short_commit(&preview.commit),
        preview.name
    ));
    while matches!(preview.status.as_str(), "waiting" | "deploying" | "removing") {
        let current = poll(client, &preview).await?.ok_or_else(|| Failure::new("the preview was removed"))?;
        if current.status == "waiting" && !current.message.is_empty() && current.message != preview.message {
            out.note(format!("waiting: {}", plain(&current.message)));
        }
        preview = current;
    }

    if out.is_json() {
        out.json(&to_json(&preview))?;
    } else {
        out.line(format!("{} {} {}", preview.name, preview.status, preview.url).trim_end())?;
        show_message(out, &preview.name, &preview.message)?;
    }
    Ok(if matches!(preview.status.as_str(), "running" | "sleeping") {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn remove(out: &Out, client: &Client, app: Option<String>, name: &str) -> anyhow::Result<()> {
    let name = label_from(name).unwrap_or_default();
    let message = v1::RemovePreviewRequest { tenant: String::new(), app: app.unwrap_or_default(), name };
    let reply = PreviewsClient::new(client.channel().await?).remove(request(message)).await;
    let preview = reply.map_err(from_status)?.into_inner();

    let removed = async {
        while poll(client, &preview).await?.is_some_and(|listed| listed.status == "removing") {}
        anyhow::Ok(())
    };
    tokio::time::timeout(REMOVED_WITHIN, removed).await.map_err(|_| {
        Failure::new(format!("the preview {} is still being removed", preview.name))
            .hint(format!("see `nodectl why {}`", preview.name))
    })??;

    if out.is_json() {
        return out.json(&json!({ "name": preview.name, "app": preview.app, "status": "removed" }));
    }
    out.line(format!("preview {} removed", preview.name))
}

fn show_list(out: &Out, previews: &[v1::PreviewView]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({ "previews": previews.iter().map(to_json).collect::<Vec<_>>() }));
    }
    if previews.is_empty() {
        return out.line(
            "no previews: open a pull request in a connected repository, or run `nodectl preview add NAME`",
        );
    }

    let mut table = Table::new(&["NAME", "APP", "PR", "COMMIT", "STATUS", "EXPIRES", "URL"]);
    for it in previews {
        let number = if it.pull_request == 0 { String::new() } else { it.pull_request.to_string() };
        table.row(vec![
            Cell::from(&it.name),
            Cell::from(&it.app),
            Cell::from(number),
            Cell::from(short_commit(&it.commit)),
            status_cell(&it.status),
            Cell::from(if it.expires_at_ms == 0 { String::new() } else { format!("in {}", time_left(it)) }),
            Cell::from(&it.url),
        ]);
    }
    out.table(&table)?;

    previews.iter().try_for_each(|it| show_message(out, &it.name, &it.message))?;
    if let Some(it) = previews.iter().find(|it| it.status == "needs-approval") {
        let commit = short_commit(&it.commit);
        out.next(format!("nodectl preview approve {} --commit {commit} -a {}", it.pull_request, it.app));
    }
    Ok(())
}

/// Rounded up by a little, so that a new preview has its whole lifetime left.
fn time_left(preview: &v1::PreviewView) -> String {
    let left_ms = preview.expires_at_ms.saturating_sub(units::now_ms());
    units::short_duration(Duration::from_millis(left_ms + left_ms / 100))
}

fn to_json(it: &v1::PreviewView) -> Value {
    json!({
        "name": it.name,
        "app": it.app,
        "pull_request": (it.pull_request != 0).then_some(it.pull_request),
        "commit": optional(&it.commit),
        "status": it.status,
        "message": optional(&it.message),
        "url": optional(&it.url),
        "expires_at": (it.expires_at_ms != 0).then(|| units::rfc3339(it.expires_at_ms)),
        "database": optional(&it.database),
    })
}
