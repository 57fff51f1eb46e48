//! `db user`: further logins of a Postgres database, each with a URL of its own. `model::database::users` has the rules.

use super::operation::admin_service;
use super::parse_name;
use crate::client::{Client, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain, print_warnings};
use clap::{Args, Subcommand};
use nodectl_model::database::APP_USER;
use nodectl_model::database::users::{User, UserChange, parse_user};
use nodectl_proto::v1;
use tonic::{Code, Response, Status};

const DEFAULT_READER: &str = "readonly";

#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Create a user, and print its URL once
    #[command(
        after_help = "Examples:\n  nodectl db user add main reports --read-only\n  nodectl db user add main alice"
    )]
    Add(AddArguments),
    /// List a database's users
    #[command(after_help = "Example:\n  nodectl db user ls main")]
    Ls(ListArguments),
    /// Remove a user, and end its sessions
    #[command(after_help = "Example:\n  nodectl db user rm main reports")]
    Rm(RemoveArguments),
}

#[derive(Args, Debug)]
pub struct AddArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// The user's name [default with --read-only: readonly]
    #[arg(value_parser = parse_user, required_unless_present = "read_only")]
    user: Option<String>,
    /// Let it read all tables, also later ones, and change none; otherwise it acts as the app's role
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// The user
    #[arg(value_parser = parse_user)]
    user: String,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: Verb, client: &Client) -> anyhow::Result<()> {
    match verb {
        Verb::Add(AddArguments { name, user, read_only, output }) => {
            let user = user.as_deref().unwrap_or(DEFAULT_READER);
            change(&Out::new(output), client, &name, user, UserChange::Add { read_only }).await
        }
        Verb::Ls(args) => list(args, client).await,
        Verb::Rm(args) => {
            change(&Out::new(args.output), client, &args.name, &args.user, UserChange::Remove).await
        }
    }
}

/// Changes a user, and prints its new URL if it has one.
pub(super) async fn change(
    out: &Out,
    client: &Client,
    name: &str,
    user: &str,
    change: UserChange,
) -> anyhow::Result<()> {
    let read_only = change == UserChange::Add { read_only: true };
    let message = v1::DatabaseUserRequest {
        tenant: String::new(),
        name: name.to_owned(),
        user: user.to_owned(),
        read_only,
    };
    let message = request_within(message, DEPLOY_WITHIN);
    let mut service = admin_service(client).await?;
    let reply = match change {
        UserChange::Add { .. } => service.add_user(message).await,
        UserChange::ResetPassword => service.reset_user(message).await,
        UserChange::Remove => service.remove_user(message).await,
    };
    let v1::DatabaseUserReply { url, replica_url, warnings } = read_reply(reply)?;

    print_warnings(&warnings);
    match (change, out.is_json()) {
        (UserChange::Remove, true) => {
            out.json_line(&serde_json::json!({ "name": name, "user": user, "changed": true }))
        }
        (UserChange::Remove, false) => out.line(format!("removed user {user} from {name}")),
        (_, true) => out
            .json(&serde_json::json!({ "name": name, "user": user, "url": url, "replica_url": replica_url })),
        (_, false) => {
            out.line(plain(&url))?;
            out.note(format!(
                "the URL is not shown again; `nodectl db password {name} --user {user}` replaces it"
            ));
            Ok(())
        }
    }
}

async fn list(args: ListArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = v1::ListDatabaseUsersRequest { tenant: String::new(), name: args.name.clone() };
    let user =
        |it: v1::DatabaseUser| User { name: it.name, read_only: it.read_only, can_log_in: it.can_log_in };
    let reply = admin_service(client).await?.list_users(request_within(message, DEPLOY_WITHIN)).await;
    let users: Vec<User> = read_reply(reply)?.users.into_iter().map(user).collect();

    if out.is_json() {
        return out.json(&serde_json::json!({ "users": users }));
    }
    if users.is_empty() {
        out.line(format!("{} has no users besides {APP_USER}", args.name))?;
        out.next(format!("nodectl db user add {} NAME --read-only", args.name));
        return Ok(());
    }

    let mut table = Table::new(&["USER", "ACCESS", "LOGIN"]);
    for user in &users {
        let access = if user.read_only { "read-only" } else { "read-write" };
        let login = if user.can_log_in { "enabled".into() } else { Cell::toned("disabled", Tone::Warn) };
        table.row(vec![plain(&user.name).into(), access.into(), login]);
    }
    out.table(&table)?;
    if let Some(user) = users.iter().find(|user| !user.can_log_in) {
        out.next(format!("nodectl db password {} --user {}", args.name, plain(&user.name)));
    }
    Ok(())
}

/// A database without users is a usage error.
fn read_reply<T>(reply: Result<Response<T>, Status>) -> anyhow::Result<T> {
    match reply {
        Err(status) if status.code() == Code::InvalidArgument => Err(Failure::usage(status.message()).into()),
        reply => Ok(reply.map_err(from_status)?.into_inner()),
    }
}
