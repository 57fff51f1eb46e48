//! `db add`, `db resize`, `db upgrade` and `db rm`.

use super::status::DatabaseView;
use super::{parse_full_name, parse_name, service, wait};
use crate::client::{Client, request_within};
use crate::commands::apps::app::until_gone;
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::confirm::{self, Consent};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, plain, units};
use clap::{ArgGroup, Args, ValueEnum};
use indicatif::ProgressBar;
use nodectl_model::database::image::NEEDS_COPY;
use nodectl_model::syntax::quantity::{parse_bytes, parse_cpu_milli};
use nodectl_proto::rpc;
use nodectl_proto::v1::{
    CreateDatabaseRequest, DatabaseChangeReply, DatabaseStatus, RemoveDatabaseRequest, UpdateDatabaseRequest,
};
use serde::Serialize;
use std::process::ExitCode;

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Engine {
    #[value(alias = "postgresql", alias = "pg")]
    Postgres,
    #[value(alias = "redis")]
    Valkey,
}

#[derive(Args, Debug)]
pub struct CreateArguments {
    /// The kind of database
    #[arg(value_enum, ignore_case = true)]
    engine: Engine,
    /// The database's name; apps reach it at NAME.internal
    #[arg(value_parser = parse_name)]
    name: String,
    /// 1, or 3 for failover [default: 3 if there are three nodes]
    #[arg(long, value_name = "N")]
    members: Option<u32>,
    /// The official image, or one built from it [default: postgres:19 or valkey/valkey:9]
    #[arg(long, value_name = "REF")]
    image: Option<String>,
    /// Memory of each member [default: 512MB for Postgres, 256MB for Valkey]
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// CPU reserved for each member [default: 100m]
    #[arg(long, value_name = "CORES", value_parser = parse_cpu_milli)]
    cpu: Option<u64>,
    /// Start on the undeleted volumes of a removed database with this name
    #[arg(long)]
    reuse_volumes: bool,
    #[command(flatten)]
    follow: FollowArguments,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct ResizeArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// Memory of each member; the settings follow it
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes, group = "change")]
    memory: Option<u64>,
    /// CPU reserved for each member
    #[arg(long, value_name = "CORES", value_parser = parse_cpu_milli, group = "change")]
    cpu: Option<u64>,
    /// Grow to 3 members or shrink to 1, while serving
    #[arg(long, value_name = "N", group = "change")]
    members: Option<u32>,
    /// Also change the image, as `db upgrade` does
    #[arg(long, value_name = "REF", group = "change")]
    image: Option<String>,
    #[command(flatten)]
    follow: FollowArguments,
}

#[derive(Args, Debug)]
pub struct UpgradeArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// The new image [default: the newest under the current tag]
    #[arg(long, value_name = "REF")]
    image: Option<String>,
    /// Copy the data into this new database, and move the apps [default: NAME-MAJOR, if the image needs a copy]
    #[arg(long, value_name = "NEW", value_parser = parse_name, requires = "image", conflicts_with = "detach")]
    into: Option<String>,
    /// Copy the data, and keep the name and the URL [default if the image needs a copy and a manifest names NAME]
    #[arg(long, requires = "image", conflicts_with_all = ["into", "detach"])]
    keep_name: bool,
    /// The name for the previous data [default: NAME-old]
    #[arg(long, value_name = "OLD", value_parser = parse_name, requires = "keep_name")]
    previous: Option<String>,
    #[command(flatten)]
    follow: FollowArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// The database, or SERVER/NAME for an app's own database
    #[arg(value_parser = parse_full_name)]
    name: String,
    /// Delete its volumes at once instead of keeping them in the trash for a week
    #[arg(long)]
    purge: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    follow: FollowArguments,
}

#[derive(Args, Debug)]
struct FollowArguments {
    /// Return once the change has started
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct ChangeView {
    changed: bool,
    notes: Vec<String>,
    #[serde(flatten)]
    database: DatabaseView,
}

pub async fn create(args: CreateArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let (out, name) = (Out::new(args.follow.output).surviving_reader(), args.name);
    let message = CreateDatabaseRequest {
        tenant: String::new(),
        name: name.clone(),
        engine: String::from(match args.engine {
            Engine::Postgres => "postgres",
            Engine::Valkey => "valkey",
        }),
        members: args.members,
        image: args.image.unwrap_or_default(),
        memory_bytes: args.memory,
        cpu_milli: args.cpu,
        reuse_volumes: args.reuse_volumes,
    };
    let reply = service(client).await?.create(request_within(message, DEPLOY_WITHIN)).await;
    let reply = reply.map_err(from_status)?.into_inner();

    let mut status = announce(&out, "creating", &reply)?;
    if !args.follow.detach {
        let Some(ready) = wait::until_ready(&out, client, &name).await? else {
            return Ok(INTERRUPTED.into());
        };
        status = ready;
    }

    finish(&out, reply, status)?;
    out.next(format!("nodectl db attach {name} -a APP"));
    Ok(ExitCode::SUCCESS)
}

pub async fn resize(args: ResizeArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let ResizeArguments { name, memory, cpu, members, image, follow } = args;
    let message = UpdateDatabaseRequest {
        tenant: String::new(),
        name,
        members,
        image,
        memory_bytes: memory,
        cpu_milli: cpu,
    };
    update(message, &follow, client).await
}

pub async fn upgrade(args: UpgradeArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let UpgradeArguments { name, image, into, keep_name, previous, follow } = args;
    let image = image.unwrap_or_default();
    if keep_name {
        let out = Out::new(follow.output).surviving_reader();
        return Box::pin(super::upgrade::run_keeping_name(&out, client, &name, &image, previous)).await;
    }

    let copies = crate::client::operation::of_kind(client, "database-upgrade").await?;
    let is_copying = copies.iter().any(|it| it.subject == name && it.finished_at_ms.is_none());
    let attaches = is_copying && !image.is_empty() && !follow.detach;
    if into.is_none() && !attaches {
        let message =
            UpdateDatabaseRequest { name: name.clone(), image: Some(image.clone()), ..Default::default() };
        let updated = update(message, &follow, client).await;
        // A copy interrupts the apps, so it takes an image that was named, and a client that stays.
        let needs_copy = updated.as_ref().is_err_and(|error| error.to_string().contains(NEEDS_COPY));
        if !needs_copy || image.is_empty() || follow.detach {
            return updated;
        }
    }

    let out = Out::new(follow.output).surviving_reader();
    Box::pin(super::upgrade::run(&out, client, &name, &image, into)).await
}

async fn update(
    message: UpdateDatabaseRequest,
    follow: &FollowArguments,
    client: &Client,
) -> anyhow::Result<ExitCode> {
    let (out, name) = (Out::new(follow.output).surviving_reader(), message.name.clone());
    let reply = service(client).await?.update(request_within(message, DEPLOY_WITHIN)).await;
    let reply = reply.map_err(from_status)?.into_inner();

    let mut status = announce(&out, if reply.changed { "updating" } else { "unchanged:" }, &reply)?;
    if reply.changed && !follow.detach {
        let Some(last) = await_update(&out, client, &name, reply.deployment).await? else {
            return Ok(INTERRUPTED.into());
        };
        status = last;
    }

    finish(&out, reply, status)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the status once an update is in effect, or `None` after Ctrl-C. `deployment` is 0 if it needs no rollout.
pub(crate) async fn await_update(
    out: &Out,
    client: &Client,
    name: &str,
    deployment: u64,
) -> anyhow::Result<Option<DatabaseStatus>> {
    let is_over: fn(&DatabaseStatus) -> bool = match deployment {
        0 => |status| status.state == "ready",
        _ => |status| status.state == "ready" || !status.last_failure.is_empty(),
    };
    let Some(last) = wait::until(out, client, name, is_over).await? else {
        return Ok(None);
    };
    if deployment != 0 && !last.last_failure.is_empty() {
        return Err(Failure::new(format!("database {name} was not changed: {}", plain(&last.last_failure)))
            .hint(format!("see `nodectl db show {name}` and `nodectl logs {name} --previous`"))
            .into());
    }
    Ok(Some(last))
}

/// Prints the database that a change asks for, and returns its status.
fn announce(out: &Out, verb: &str, reply: &DatabaseChangeReply) -> anyhow::Result<DatabaseStatus> {
    let status = reply.database.clone().unwrap_or_default();
    if !out.is_json() {
        let members = match status.wanted_members {
            1 => "1 member".to_owned(),
            count => format!("{count} members"),
        };
        let (version, memory) = (plain(&status.version), units::bytes(status.memory_bytes));
        out.line(format!("{verb} {}: {} {version}, {members} of {memory}", status.name, status.engine))?;
    }

    reply.notes.iter().for_each(|note| out.note(plain(note)));
    Ok(status)
}

fn finish(out: &Out, reply: DatabaseChangeReply, status: DatabaseStatus) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&ChangeView { changed: reply.changed, notes: reply.notes, database: status.into() });
    }

    if !reply.changed {
        Ok(())
    } else if status.state == "ready" {
        out.line(format!("{} is ready at {}:{}", status.name, status.host, status.port))
    } else {
        out.next(format!("nodectl db show {}", status.name));
        Ok(())
    }
}

pub async fn remove(args: RemoveArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let (out, name) = (Out::new(args.follow.output), &args.name);
    let message = RemoveDatabaseRequest { name: name.clone(), purge: args.purge, ..Default::default() };
    let mut consent = Consent::default();
    if !args.yes && confirm::is_interactive(&out) {
        let question = format!("remove database {name}?");
        consent = confirm::plan(client, rpc::databases::REMOVE, &message, &question, |it| it.notes).await?;
    }

    let reply = service(client).await?.remove(consent.attach(request_within(message, DEPLOY_WITHIN))).await;
    let reply = reply.map_err(from_status)?.into_inner();
    consent.warn_of_others(&reply.notes);
    // An app's own database is gone at once, and has no status.
    if !args.follow.detach && !name.contains('/') {
        until_gone(name, client, &ProgressBar::hidden()).await?;
    }

    let undo =
        reply.database.filter(|_| !args.purge && !reply.notes.is_empty()).map(|old| undo_command(&old));
    if out.is_json() {
        out.json(&serde_json::json!({ "name": name, "changed": reply.changed, "undo": undo }))?;
    } else {
        out.line(format!("{} {name}", if args.follow.detach { "removing" } else { "removed" }))?;
    }
    if let Some(undo) = undo {
        out.note(format!("to undo: {undo}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// The command that brings a removed database back. Its volumes supply the members and the settings.
fn undo_command(old: &DatabaseStatus) -> String {
    let DatabaseStatus { name, engine, image, memory_bytes, cpu_milli, .. } = old;
    let units = [("GiB", 1 << 30), ("GB", 1_000_000_000), ("MB", 1_000_000), ("MiB", 1 << 20)];
    let (unit, size) =
        units.into_iter().find(|(_, size)| memory_bytes.is_multiple_of(*size)).unwrap_or(("B", 1));
    plain(&format!(
        "nodectl volume undelete {name}/data && nodectl db add {engine} {name} --reuse-volumes --image {image} \
         --memory {}{unit} --cpu {cpu_milli}m",
        memory_bytes / size
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undo_of_a_removal_has_the_exact_size() {
        for (memory_bytes, memory) in
            [(128_000_000, "128MB"), (268_435_456, "256MiB"), (70_000_001, "70000001B")]
        {
            let old = DatabaseStatus { memory_bytes, cpu_milli: 500, ..Default::default() };
            assert!(undo_command(&old).ends_with(&format!(" --memory {memory} --cpu 500m")), "{memory}");
        }
    }
}
