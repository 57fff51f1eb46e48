//! The subcommands of `nodectl app`; `app ls` and `app rm` run here.

use crate::client::follow::{self, Backoff};
use crate::client::{Client, request};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::confirm::{self, Consent};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, ReadArguments, Tone, say, shows_progress};
use crate::target::{TargetOnly, parse_app};
use crate::views;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use nodectl_proto::rpc;
use nodectl_proto::v1::{AppRequest, ListAppsRequest, StatusRequest};
use std::process::ExitCode;
use std::time::Duration;
use tonic::{Code, Status};

#[derive(Subcommand, Debug)]
pub enum AppVerb {
    /// List apps
    #[command(after_help = "Example:\n  nodectl app ls -o json")]
    Ls(ReadArguments),
    /// Change keys of an app's manifest, and roll out the change
    #[command(
        long_about = "Change keys of an app's manifest without having the manifest, and roll out the change. A \
         key is written with dots, and may start with the name of a process or job. A value is TOML, or \
         text without quotes.\n\nThe change outlasts deploys and rollbacks, until the manifest changes that \
         key or one of them has --discard-edits. `nodectl status` lists the edits.",
        after_help = "Examples:\n  nodectl app set web.memory=512MB -a shop\n  \
        nodectl app set web.health=/up deploy.strategy=recreate\n  \
        nodectl app set route.shop.example.com.compress=true\n  nodectl app set 'depends_on=[\"db\"]'"
    )]
    Set(super::edit::SetArguments),
    /// Remove keys from an app's manifest, so that they have their defaults
    #[command(
        after_help = "Examples:\n  nodectl app unset web.cpu_max -a shop\n  nodectl app unset process.worker"
    )]
    Unset(super::edit::UnsetArguments),
    /// Print a manifest of the app as it runs now
    #[command(
        long_about = "Print a manifest whose deploy changes nothing. It has the values of [env], but not those \
         of `config set` and of secrets, which stay in the cluster.",
        after_help = "Example:\n  nodectl app export shop > nodectl.toml"
    )]
    Export(super::edit::ExportArguments),
    /// Give an app another name, and restart its instances
    #[command(
        long_about = "Give an app another name, and restart its instances. It keeps its domains, volumes, backups, \
         databases, variables, secrets, edits, scale, repository and releases.\n\nThe hosts that are made from its \
         name change, and its earlier logs stay under the old name.",
        after_help = "Example:\n  nodectl app rename shop store"
    )]
    Rename(super::rename::RenameArguments),
    /// Remove an app and its releases, and wait until it is gone
    #[command(after_help = "Example:\n  nodectl app rm shop")]
    Rm(AppRmArguments),
    /// Stop all instances of an app without removing it
    #[command(after_help = "Example:\n  nodectl app stop shop")]
    Stop(TargetOnly),
    /// Start a stopped app
    #[command(after_help = "Example:\n  nodectl app start shop")]
    Start(TargetOnly),
    /// Turn an app's maintenance page on or off, without a deploy
    #[command(subcommand)]
    Maintenance(super::maintenance::MaintenanceVerb),
    /// Show live CPU, memory and request rates by app and node
    #[command(after_help = "Example:\n  nodectl app top")]
    Top(crate::commands::monitoring::top::TopArguments),
    /// Copy files to or from an instance
    #[command(
        long_about = "Copy a file or directory to or from a running instance; its image needs no tar and no \
         shell. An existing directory receives the source; any other destination is its new name. \
         DIR/. copies only the contents, and - is a tar archive on standard input or output.\n\nFiles \
         outside a volume are lost when the instance restarts.",
        after_help = "Examples:\n  nodectl app cp db:/data/dump.sql .\n  nodectl app cp ./uploads shop/web.1:/data\n  \
        nodectl app cp shop:/data/. - | gzip > data.tar.gz"
    )]
    Cp(super::copy::CopyArguments),
    /// Forward a local port to an instance
    #[command(
        long_about = "Forward local TCP ports to an instance, until Ctrl-C. The connections go through the API, \
         so the app needs no route, and may listen on localhost only. Each connection goes to an instance \
         that is running at that time.",
        after_help = "Examples:\n  nodectl app port-forward db 5432\n  nodectl app port-forward shop/web.2 9000:8080\n  \
        nodectl app port-forward db :5432     choose a free local port"
    )]
    PortForward(super::port_forward::PortForwardArguments),
    /// Run an app's uptests against its instances now
    #[command(after_help = "Example:\n  nodectl app uptest shop")]
    Uptest(super::uptest::UptestArguments),
    /// Check manifests without a cluster
    Validate(crate::commands::deployments::validate::ValidateArguments),
}

#[derive(Args, Debug)]
pub struct AppRmArguments {
    /// App name (never read from ./nodectl.toml)
    #[arg(value_parser = parse_app, required_unless_present = "app_flag")]
    pub app: Option<String>,
    /// The app, as a flag
    #[arg(short = 'a', long = "app", value_name = "APP", value_parser = parse_app, conflicts_with = "app")]
    pub app_flag: Option<String>,
    /// Also delete its volumes; otherwise a new app with the same name reuses them
    #[arg(long)]
    pub volumes: bool,
    /// Delete the volumes and the app's secrets at once, instead of keeping them for a week
    #[arg(long, requires = "volumes")]
    pub purge: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Return once the removal has started
    #[arg(long)]
    pub detach: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn list(args: ReadArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    out.note_age(args.stale);
    let message = ListAppsRequest { stale: args.stale, ..ListAppsRequest::default() };
    let reply = client.apps().await?.list(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let nodes = views::node_names(&reply.nodes);
        let apps = reply.apps.iter().map(|app| views::App::new(app, &nodes)).collect();
        return out.json(&views::AppList { apps });
    }

    super::status::show_all(&out, &reply.apps, false)
}

/// Removes an app. Without `--detach`, waits until it is gone, so that the next command can reuse its name.
pub async fn remove(args: AppRmArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let app = args.app.as_ref().or(args.app_flag.as_ref()).expect("clap requires one of them");
    let message = AppRequest { app: app.clone(), volumes: args.volumes, ..Default::default() };
    let mut consent = Consent::default();
    if !args.yes && confirm::is_interactive(&out) {
        let method = if args.purge { rpc::volume_lifecycle::PURGE_APP } else { rpc::apps::REMOVE };
        consent =
            confirm::plan(&client, method, &message, &format!("remove app {app}?"), |it| it.notes).await?;
    }

    let message = consent.attach(request(message));
    let reply = match args.purge {
        true => client.volume_lifecycle().await?.purge_app(message).await,
        false => client.apps().await?.remove(message).await,
    };
    let reply = reply.map_err(from_status)?.into_inner();
    consent.warn_of_others(&reply.notes);
    // Otherwise the kept volumes are named at the end.
    if !args.volumes && (args.detach || out.is_json()) {
        let kept = super::volume::names_of(app, &client).await;
        confirm::warn(&kept.iter().map(|name| format!("volume {name} is kept, unused")).collect::<Vec<_>>());
    }

    let change = views::Change { target: app.clone(), changed: reply.changed, index: reply.index };
    if args.detach {
        if out.is_json() {
            out.json(&change)?;
        } else if reply.changed {
            out.line(format!("removing {app} once its instances have stopped"))?;
            out.next(format!("nodectl status {app} --watch"));
        } else {
            out.line(format!("{app} is already being removed"))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let bar = progress(&out);
    let gone = tokio::select! {
        gone = until_gone(app, &client, &bar) => Some(gone),
        _ = tokio::signal::ctrl_c() => None,
    };
    bar.finish_and_clear();
    let Some(gone) = gone else {
        say(Tone::Warn, &format!("\nremoval of {app} continues in the background"));
        return Ok(ExitCode::from(INTERRUPTED));
    };
    gone?;
    if out.is_json() {
        out.json(&change)?;
    } else {
        out.line(format!("removed {app}"))?;
        let kept = super::volume::names_of(app, &client).await;
        match kept.as_slice() {
            [] => out.next("nodectl image gc"),
            names => {
                out.note(format!("volumes kept (reused if {app} is deployed again): {}", names.join(", ")));
                out.next(format!("nodectl volume ls {app}, or nodectl image gc"));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn progress(out: &Out) -> ProgressBar {
    if !shows_progress(out) {
        return ProgressBar::hidden();
    }

    let bar = ProgressBar::new_spinner();
    bar.set_style(
        ProgressStyle::with_template("{spinner} {wide_msg} {elapsed}")
            .expect("the template is constant and good"),
    );
    bar.enable_steady_tick(Duration::from_millis(100));

    bar
}

/// Waits until the app is gone, or a new app has taken its name.
pub(crate) async fn until_gone(app: &str, client: &Client, bar: &ProgressBar) -> anyhow::Result<()> {
    // The removal request succeeded, so reconnect if the connection is lost from now on.
    let mut backoff = if bar.is_hidden() { Backoff::default() } else { Backoff::quiet() };
    backoff.succeeded();

    let is_denial = |status: &tonic::Status| status.code() == tonic::Code::PermissionDenied;
    loop {
        let lost = match watch_once(app, client, bar, &mut backoff).await {
            Ok(()) => return Ok(()),
            Err(error) if is_not_found(&error) => return Ok(()),
            // A grant for an app covers its database only until that is removed.
            Err(error) if error.downcast_ref().is_some_and(is_denial) => return Ok(()),
            Err(error) => error,
        };
        bar.set_message(follow::LOST);
        backoff.wait(lost).await?;
    }
}

async fn watch_once(
    app: &str,
    client: &Client,
    bar: &ProgressBar,
    backoff: &mut Backoff,
) -> anyhow::Result<()> {
    let message = StatusRequest { target: app.to_owned(), follow: true, ..StatusRequest::default() };
    let mut stream = client.apps().await?.status(message).await?.into_inner();

    // The last reported obstacles to the removal, such as a node that stays down.
    let mut lines = Vec::new();
    while let Some(reply) = stream.message().await? {
        backoff.succeeded();
        let Some(status) = reply.apps.first() else { return Ok(()) };
        if !status.app.as_ref().is_some_and(|app| app.removing) {
            return Ok(());
        }
        if lines != status.problems {
            lines.clone_from(&status.problems);
            lines.iter().for_each(|problem| bar.suspend(|| say(Tone::Warn, &format!("waiting: {problem}"))));
        }

        bar.set_message(match status.instances.len() {
            0 => format!("removing {app}"),
            1 => format!("removing {app}: stopping 1 instance"),
            count => format!("removing {app}: stopping {count} instances"),
        });
    }

    Err(Status::unavailable("the watch ended early").into())
}

fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::NotFound)
}
