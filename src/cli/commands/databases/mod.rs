//! `nodectl db`: managed Postgres and Valkey databases.

mod activity;
mod archive;
mod attach;
pub(crate) mod change;
mod dump_all;
mod import;
mod import_swap;
mod import_undo;
mod mask;
mod operation;
mod password;
mod prerequisites;
mod primary;
mod session;
pub(crate) mod settings;
mod sql_filter;
mod status;
mod upgrade;
mod users;
pub(crate) mod wait;

use crate::client::{Channel, Client, request};
use crate::failure::{Failure, from_status};
use crate::output::ReadArguments;
use crate::target::parse_app;
use clap::Subcommand;
use nodectl_model::database::own::OwnName;
use nodectl_proto::v1::databases_client::DatabasesClient;
use nodectl_proto::v1::{DatabaseStatus, ListDatabasesRequest};
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Create a database, and wait until it is ready
    #[command(after_help = "Examples:\n  nodectl db add postgres main\n  \
        nodectl db add postgres main --members 3 --memory 2GB --image postgres:17\n  \
        nodectl db add valkey cache")]
    Add(change::CreateArguments),
    /// List databases
    #[command(after_help = "Example:\n  nodectl db ls -o json")]
    Ls(ReadArguments),
    /// Show a database's connections, locks, slow statements, size, members and backups
    #[command(after_help = "Example:\n  nodectl db show main")]
    Show(status::StatusArguments),
    /// Give an app the database's URL, and roll the app out
    #[command(
        long_about = "Give an app the database's URL, as DATABASE_URL or REDIS_URL, and roll the app out. Its \
         release command, jobs and `nodectl run` get it too. The app need not be deployed yet. With SERVER/NAME, \
         the app gets a database and a user of its own on that Postgres server.",
        after_help = "Examples:\n  nodectl db attach main -a shop\n  nodectl db attach main/blog -a blog\n  nodectl db attach stats -a shop --as STATS_URL"
    )]
    Attach(attach::AttachArguments),
    /// Take the database's URL from an app, and roll the app out
    #[command(after_help = "Example:\n  nodectl db detach main -a shop")]
    Detach(attach::DetachArguments),
    /// Open psql or valkey-cli on the primary
    #[command(
        after_help = "Examples:\n  nodectl db connect main\n  nodectl db connect main -c 'SELECT now()'\n  \
        nodectl db connect main --superuser -c 'CREATE EXTENSION vector'\n  nodectl db connect cache GET visits"
    )]
    Connect(session::ConnectArguments),
    /// End a Postgres session, such as one that holds a lock; its transaction is rolled back
    #[command(after_help = "Example:\n  nodectl db kill main 4711")]
    Kill(activity::KillArguments),
    /// Print the URL that apps connect with, including the password
    #[command(
        after_help = "Example:\n  nodectl db url main --host 127.0.0.1     for `nodectl app port-forward`"
    )]
    Url(session::UrlArguments),
    /// Replace the password that apps use, and roll them out without downtime
    #[command(
        after_help = "Examples:\n  nodectl db password main\n  nodectl db password main --now     after a leak"
    )]
    Password(password::PasswordArguments),
    /// Manage further logins of a Postgres database, such as read-only ones
    #[command(subcommand, after_help = "Example:\n  nodectl db user add main reports --read-only")]
    User(users::Verb),
    /// Write a dump of a database to a file or to standard output
    #[command(
        after_help = "Examples:\n  nodectl db dump main > main.sql\n  nodectl db dump main main.dump\n  \
        nodectl db dump main -- --schema-only"
    )]
    Dump(session::DumpArguments),
    /// Load a pg_dump file into a Postgres database, completely or not at all
    #[command(
        long_about = "Load a dump in the plain, custom or tar format, gzipped or not, in one transaction. The \
         app's role becomes the owner of everything; the dump's owners and grants are left out. With \
         `-- --clean`, the dump replaces the database, whose previous data stays as a second one.",
        after_help = "Examples:\n  nodectl db import main latest.dump\n  pg_dump \"$OLD_URL\" | nodectl db import main\n  \
        nodectl db import main latest.dump -- --clean"
    )]
    Import(import::ImportArguments),
    /// Show the times that a Postgres database can be restored to
    #[command(after_help = "Examples:\n  nodectl db backups main\n  nodectl db backups old --delete")]
    Backups(archive::BackupsArguments),
    /// Create a database with the data that another had at some time
    #[command(
        long_about = "Create a Postgres database from the backups of another, which stays as it is. The other \
         may have been removed. The new database has its own URL and backups. With --keep-name, \
         the database itself gets the restored data, and its apps need no change.",
        after_help = "Examples:\n  nodectl db restore main --at '10m ago' --keep-name\n  \
        nodectl db restore main --at '2026-03-01 14:30:05' --name rescue\n  nodectl db restore main"
    )]
    Restore(archive::RestoreArguments),
    /// Make a writable copy of a running Postgres database
    #[command(
        after_help = "Examples:\n  nodectl db fork main copy\n  nodectl db fork main staging --mask mask.sql"
    )]
    Fork(archive::ForkArguments),
    /// Replace or remove the SQL that masks a database's refreshes, or its previews' copies
    #[command(after_help = "Examples:\n  nodectl db mask main mask.sql --for previews\n  \
        nodectl db mask staging mask.sql --for refreshes\n  nodectl db mask main --for previews --rm")]
    Mask(mask::MaskArguments),
    /// Change a database's memory, CPU or members
    #[command(
        after_help = "Examples:\n  nodectl db resize main --memory 4GB\n  nodectl db resize main --members 3"
    )]
    Resize(change::ResizeArguments),
    /// List or change the settings of Postgres, and restart its members if they need it
    #[command(after_help = "Examples:\n  nodectl db set main max_connections=300 work_mem=16MB\n  \
        nodectl db set main --unset work_mem\n  nodectl db set main")]
    Set(settings::SetArguments),
    /// Roll out another minor version, or copy the data into a new database for a major one
    #[command(after_help = "Examples:\n  nodectl db upgrade main                  pull its tag again\n  \
        nodectl db upgrade main --image postgres:18.2\n  nodectl db upgrade main --image postgres:19 --keep-name")]
    Upgrade(change::UpgradeArguments),
    /// Make a standby the primary, without losing a commit
    #[command(
        after_help = "Examples:\n  nodectl db switchover main\n  nodectl db switchover main --to node-2"
    )]
    Switchover(primary::SwitchoverArguments),
    /// Promote a member of a database that stays down because promotion is unsafe
    #[command(
        long_about = "A database fails over by itself whenever no acknowledged commit can be lost. Otherwise it \
         stays down until its missing members return. If they never will, this promotes the most advanced member \
         that answers. Make sure first that the missing members are off.",
        after_help = "Example:\n  nodectl db failover main --accept-data-loss"
    )]
    Failover(primary::FailoverArguments),
    /// Remove a database; its backups stay
    #[command(after_help = "Example:\n  nodectl db rm main")]
    Rm(change::RemoveArguments),
}

pub async fn run(verb: Verb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        Verb::Add(args) => change::create(args, &client).await,
        Verb::Ls(args) => status::list(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Show(args) => status::show(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Attach(args) => attach::attach(args, &client).await,
        Verb::Detach(args) => attach::detach(args, &client).await,
        Verb::Connect(args) => session::connect(args, client).await,
        Verb::Kill(args) => activity::kill(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Url(args) => session::url(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Password(args) => password::run(args, &client).await,
        Verb::User(verb) => users::run(verb, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Dump(args) => session::dump(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Import(args) => import::run(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Backups(args) => archive::backups(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Restore(args) => archive::restore(args, &client).await,
        Verb::Fork(args) => archive::fork(args, &client).await,
        Verb::Mask(args) => mask::run(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Resize(args) => change::resize(args, &client).await,
        Verb::Set(args) => settings::run(args, &client).await,
        Verb::Upgrade(args) => change::upgrade(args, &client).await,
        Verb::Switchover(args) => primary::switchover(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Failover(args) => primary::failover(args, &client).await.map(|()| ExitCode::SUCCESS),
        Verb::Rm(args) => change::remove(args, &client).await,
    }
}

/// Reads a database's name.
pub(crate) fn parse_name(text: &str) -> Result<String, String> {
    if let Some((server, _)) = text.split_once('/') {
        return Err(format!("this command is for a whole server and all its databases: name only {server}"));
    }
    parse_app(text).map_err(|problem| problem.replacen("the app name", "the database name", 1))
}

/// Reads a database's name, or that of an app's own database on it, such as `main/blog`.
fn parse_full_name(text: &str) -> Result<String, String> {
    let (server, own) = OwnName::split(text)?;
    let server = parse_name(server)?;
    Ok(own.map(|own| format!("{server}/{own}")).unwrap_or(server))
}

/// The `main` of `main/blog`.
fn server_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(server, _)| server)
}

async fn service(client: &Client) -> anyhow::Result<DatabasesClient<Channel>> {
    Ok(DatabasesClient::new(client.channel().await?))
}

/// All databases if `name` is empty.
async fn fetch(client: &Client, name: &str, stale: bool) -> anyhow::Result<Vec<DatabaseStatus>> {
    let message = ListDatabasesRequest { tenant: String::new(), name: name.to_owned(), stale };
    Ok(service(client).await?.list(request(message)).await.map_err(from_status)?.into_inner().databases)
}

async fn fetch_one(client: &Client, name: &str, stale: bool) -> anyhow::Result<DatabaseStatus> {
    let found = fetch(client, name, stale).await?.pop();
    found.ok_or_else(|| Failure::new(format!("the node returned no status for database {name}")).into())
}
