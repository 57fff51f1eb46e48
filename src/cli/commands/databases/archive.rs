//! `db backups`, `db restore` and `db fork`.

use super::status::DatabaseView;
use super::{fetch_one, mask, operation, parse_name, wait};
use crate::client::{Channel, Client, request_within};
use crate::commands::backups::store::SourceArguments;
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::confirm::{self, Consent};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, Table, plain, units};
use crate::time::{At, Purpose};
use clap::Args;
use nodectl_model::syntax::quantity::{parse_bytes, parse_cpu_milli};
use nodectl_proto::rpc;
use nodectl_proto::v1::database_archives_client::DatabaseArchivesClient;
use nodectl_proto::v1::{
    CopyDatabaseReply, CopyDatabaseRequest, DeleteDatabaseArchivesRequest, ListDatabaseArchivesReply,
    ListDatabaseArchivesRequest,
};
use serde::Serialize;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct BackupsArguments {
    /// The database, which may have been removed [default: list the databases that have backups]
    #[arg(value_parser = parse_name)]
    name: Option<String>,
    /// Delete all backups of a removed database (administrators only)
    #[arg(long, requires = "name", conflicts_with = "from")]
    delete: bool,
    #[command(flatten)]
    store: Box<SourceArguments>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RestoreArguments {
    /// The database whose backups to use, which may have been removed
    #[arg(value_parser = parse_name, value_name = "NAME")]
    original: String,
    /// Include the commits up to this time, such as "10m ago" or "2026-03-01 14:30:05" (local time) [default: all]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Purpose::Database.parse(text), allow_hyphen_values = true)]
    at: Option<At>,
    /// The new database, or with --keep-name the one whose data to replace [default: NAME]
    #[arg(long, value_name = "NEW", value_parser = parse_name)]
    name: Option<String>,
    /// Replace the data of NAME, whose URL stays the same; the previous data becomes a second database
    #[arg(long, conflicts_with = "detach")]
    keep_name: bool,
    /// The name for the previous data [default: NAME-old]
    #[arg(long, value_name = "OLD", value_parser = parse_name, requires = "keep_name", conflicts_with = "name")]
    previous: Option<String>,
    #[command(flatten)]
    store: Box<SourceArguments>,
    /// If the archive has a hole, restore the commits before it instead of failing
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    copy: CopyArguments,
}

#[derive(Args, Debug)]
pub struct ForkArguments {
    /// The database to copy
    #[arg(value_parser = parse_name)]
    name: String,
    /// The new database
    #[arg(value_parser = parse_name)]
    new: String,
    #[command(flatten)]
    copy: CopyArguments,
}

#[derive(Args, Debug)]
struct CopyArguments {
    /// 1, or 3 for failover [default: 1 for a copy beside a running original]
    #[arg(long, value_name = "N")]
    members: Option<u32>,
    /// An image of the same major version [default: the original's]
    #[arg(long, value_name = "REF")]
    image: Option<String>,
    /// Memory of each member [default: the original's]
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// CPU reserved for each member [default: the original's]
    #[arg(long, value_name = "CORES", value_parser = parse_cpu_milli)]
    cpu: Option<u64>,
    /// Run this SQL on the data before the copy gets it, and again at each refresh
    #[arg(long, value_name = "FILE")]
    mask: Option<PathBuf>,
    /// Return once the copy has started
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct CopyView {
    /// The time of a restore's data.
    as_of: Option<String>,
    notes: Vec<String>,
    #[serde(flatten)]
    database: DatabaseView,
}

pub async fn restore(args: RestoreArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let RestoreArguments { original, at, name, keep_name, previous, store, accept_data_loss, copy } = args;
    At::explain(at, "--at", &Out::new(copy.output));
    let new = name.unwrap_or_else(|| original.clone());
    let message = CopyDatabaseRequest {
        at_us: at.map(|at| at.us).filter(|at| *at != u64::MAX),
        accept_data_loss,
        source: store.open(client).await?,
        ..copy.request(client, &original, &new).await?
    };
    if keep_name {
        let message = match new == original {
            true => CopyDatabaseRequest { new_name: previous.unwrap_or_default(), ..message },
            false => CopyDatabaseRequest { replaces_new: true, ..message },
        };
        return Box::pin(replace_data(&Out::new(copy.output).surviving_reader(), client, message)).await;
    }

    let reply = service(client).await?.restore(request_within(message, DEPLOY_WITHIN)).await;
    let reply = reply.map_err(from_status)?.into_inner();

    let headline = format!("restoring {original} as of {} into {new}", units::rfc3339(reply.as_of_ms));
    follow(&copy, client, &new, &headline, reply).await
}

async fn replace_data(out: &Out, client: &Client, message: CopyDatabaseRequest) -> anyhow::Result<ExitCode> {
    let mut consent = Consent::default();
    if confirm::is_interactive(out) {
        let name = if message.replaces_new { &message.new_name } else { &message.name };
        let question = format!("replace the data of {name}?");
        consent =
            confirm::plan(client, rpc::database_admin::RESTORE, &message, &question, confirm::no_warnings)
                .await?;
    }
    let message = consent.attach(request_within(message, DEPLOY_WITHIN));
    let reply = operation::admin_service(client).await?.restore(message).await;
    operation::follow_swap(out, client, reply, "restored").await
}

pub async fn fork(args: ForkArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let ForkArguments { name, new, copy } = args;
    let message = copy.request(client, &name, &new).await?;
    let reply = service(client).await?.fork(request_within(message, DEPLOY_WITHIN)).await;
    let reply = reply.map_err(from_status)?.into_inner();

    follow(&copy, client, &new, &format!("forking {name} into {new}"), reply).await
}

impl CopyArguments {
    async fn request(
        &self,
        client: &Client,
        original: &str,
        new: &str,
    ) -> anyhow::Result<CopyDatabaseRequest> {
        let mask = mask::read_for_copy(client, original, self.mask.as_deref()).await?;
        Ok(CopyDatabaseRequest {
            mask,
            name: original.to_owned(),
            new_name: new.to_owned(),
            members: self.members,
            memory_bytes: self.memory,
            cpu_milli: self.cpu,
            image: self.image.clone().unwrap_or_default(),
            ..Default::default()
        })
    }
}

async fn follow(
    args: &CopyArguments,
    client: &Client,
    name: &str,
    headline: &str,
    reply: CopyDatabaseReply,
) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    if !out.is_json() {
        out.line(headline)?;
    }
    reply.notes.iter().for_each(|note| out.note(plain(note)));

    let status = match args.detach {
        true => Some(fetch_one(client, name, false).await?),
        false => wait::until_ready(&out, client, name).await?,
    };
    let Some(status) = status else { return Ok(INTERRUPTED.into()) };

    if out.is_json() {
        let as_of = (reply.as_of_ms > 0).then(|| units::rfc3339(reply.as_of_ms));
        out.json(&CopyView { as_of, notes: reply.notes, database: status.into() })?;
    } else if args.detach {
        out.next(format!("nodectl db show {name}"));
    } else {
        out.line(format!("{name} is ready at {}:{}", status.host, status.port))?;
        out.next(format!("nodectl db connect {name}"));
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn backups(args: BackupsArguments, client: &Client) -> anyhow::Result<()> {
    let (out, name) = (Out::new(args.output), args.name.unwrap_or_default());
    if args.delete {
        return delete(&out, client, name, args.yes).await;
    }

    let source = args.store.open(client).await?;
    let message = ListDatabaseArchivesRequest { tenant: String::new(), name: name.clone(), source };
    let reply = service(client).await?.list(request_within(message, DEPLOY_WITHIN)).await;
    let reply = reply.map_err(from_status)?.into_inner();
    if !reply.problem.is_empty() && !out.is_json() {
        out.note(format!("warning: {}", plain(&reply.problem)));
    }

    match (name.is_empty(), out.is_json()) {
        (true, true) => out.json(&json!({ "databases": reply.names })),
        (true, false) if reply.names.is_empty() => out.line("no Postgres database has backups"),
        (true, false) => reply.names.iter().try_for_each(|name| out.line(plain(name))),
        (false, true) => out.json(&to_json(&name, &reply)),
        (false, false) => show(&out, &name, &reply),
    }
}

async fn delete(out: &Out, client: &Client, name: String, is_confirmed: bool) -> anyhow::Result<()> {
    let message = DeleteDatabaseArchivesRequest { tenant: String::new(), name: name.clone() };
    let mut consent = Consent::default();
    if !is_confirmed && confirm::is_interactive(out) {
        let question = format!("delete all backups of database {name}?");
        consent =
            confirm::plan(client, rpc::database_archives::DELETE, &message, &question, confirm::no_warnings)
                .await?;
    }

    let reply = service(client).await?.delete(consent.attach(request_within(message, DEPLOY_WITHIN))).await;
    let count = reply.map_err(from_status)?.into_inner().base_backups;
    match out.is_json() {
        true => out.json(&json!({ "name": name, "deleted_base_backups": count })),
        false => out.line(format!("deleted the backups of {name}")),
    }
}

fn show(out: &Out, name: &str, reply: &ListDatabaseArchivesReply) -> anyhow::Result<()> {
    if reply.windows.is_empty() {
        return out.line(format!("{name} has no backup yet"));
    }

    let mut windows = Table::new(&["RESTORABLE FROM", "UNTIL"]);
    for window in &reply.windows {
        windows.row(vec![units::rfc3339(window.from_ms).into(), units::rfc3339(window.until_ms).into()]);
    }
    let mut bases = Table::new(&["BASE BACKUP", "TIME", "SIZE"]);
    for base in &reply.base_backups {
        let id = plain(base.id.get(..8).unwrap_or(&base.id));
        bases.row(vec![id.into(), units::rfc3339(base.time_ms).into(), units::bytes(base.size_bytes).into()]);
    }

    out.table(&windows)?;
    out.line("")?;
    out.table(&bases)?;
    out.next(format!("nodectl db restore {name} --at TIME --name NEW"));
    Ok(())
}

fn to_json(name: &str, reply: &ListDatabaseArchivesReply) -> Value {
    let (mut windows, mut bases) = (Vec::new(), Vec::new());
    for window in &reply.windows {
        windows.push(
            json!({ "from": units::rfc3339(window.from_ms), "until": units::rfc3339(window.until_ms) }),
        );
    }
    for base in &reply.base_backups {
        let at = units::rfc3339(base.time_ms);
        bases.push(
            json!({ "id": base.id, "at": at, "size_bytes": base.size_bytes, "repository": base.repository }),
        );
    }

    let problem = Some(&reply.problem).filter(|problem| !problem.is_empty());
    json!({ "name": name, "windows": windows, "base_backups": bases, "problem": problem })
}

pub(super) async fn service(client: &Client) -> anyhow::Result<DatabaseArchivesClient<Channel>> {
    Ok(DatabaseArchivesClient::new(client.channel().await?))
}
