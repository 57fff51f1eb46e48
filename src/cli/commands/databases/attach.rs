//! `db attach` and `db detach`.

use super::{parse_full_name, service};
use crate::client::{Client, request};
use crate::commands::deployments::redeploy::{self, RollArguments, RolledView};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, plain};
use crate::target::{choose_app, parse_app};
use clap::Args;
use nodectl_proto::v1::AttachDatabaseRequest;
use serde::Serialize;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct AttachArguments {
    #[command(flatten)]
    common: DetachArguments,
    /// The variable's name [default: DATABASE_URL or REDIS_URL]
    #[arg(long = "as", value_name = "VARIABLE")]
    variable: Option<String>,
    /// Detach the database that has this variable now, in the same rollout
    #[arg(long)]
    replace: bool,
}

#[derive(Args, Debug)]
pub struct DetachArguments {
    /// The database, or SERVER/NAME for an app's own database
    #[arg(value_parser = parse_full_name)]
    name: String,
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// Save the change for the app's next deploy
    #[arg(long)]
    no_deploy: bool,
    /// Supersede a rollout in progress
    #[arg(long, conflicts_with = "no_deploy")]
    force: bool,
    /// Return once the rollout has started
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct AttachmentView<'a> {
    database: &'a str,
    app: &'a str,
    variable: &'a str,
    changed: bool,
    notes: &'a [String],
    apps: Vec<RolledView>,
}

pub async fn attach(args: AttachArguments, client: &Client) -> anyhow::Result<ExitCode> {
    change(args.common, Some(args.variable.unwrap_or_default()), args.replace, client).await
}

pub async fn detach(args: DetachArguments, client: &Client) -> anyhow::Result<ExitCode> {
    change(args, None, false, client).await
}

/// Detaches if `variable` is `None`.
async fn change(
    args: DetachArguments,
    variable: Option<String>,
    replace: bool,
    client: &Client,
) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let chosen = choose_app(args.app.as_ref())?;
    chosen.note.iter().for_each(|note| out.note(note));
    let (name, app, attaches) = (&args.name, &chosen.target.app, variable.is_some());

    let roll = RollArguments {
        deploy: !args.no_deploy,
        force: args.force,
        detach: args.detach,
        ..Default::default()
    };
    let message = request(AttachDatabaseRequest {
        tenant: String::new(),
        name: name.clone(),
        app: app.clone(),
        variable: variable.unwrap_or_default(),
        roll: Some(roll.request()),
        replace,
    });
    let mut databases = service(client).await?;
    let reply = if attaches { databases.attach(message).await } else { databases.detach(message).await };
    let reply = reply.map_err(from_status)?.into_inner();

    if out.is_json() {
        out.json_line(&AttachmentView {
            database: name,
            app,
            variable: &reply.variable,
            changed: reply.changed,
            notes: &reply.notes,
            apps: reply.apps.iter().map(RolledView::new).collect(),
        })?;
        return redeploy::follow(&out, client, &reply.apps, &roll).await;
    }

    let variable = plain(&reply.variable);
    out.line(match (attaches, reply.changed) {
        (true, true) => format!("attached {name} to {app} as {variable}"),
        (true, false) => format!("{name} is attached to {app} as {variable} already"),
        (false, true) => format!("detached {name} from {app}"),
        (false, false) => format!("{name} is not attached to {app}"),
    })?;
    reply.notes.iter().for_each(|note| out.note(plain(note)));
    if attaches && reply.apps.is_empty() {
        out.note(format!("{app} is not deployed yet, and gets {variable} with its first deploy"));
    }
    redeploy::show(&out, client, &reply.apps, &roll, "nodectl deploy").await
}
