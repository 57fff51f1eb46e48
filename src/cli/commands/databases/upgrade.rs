//! `db upgrade` to an image that cannot read the data: copies it into a new database, and moves the apps there.
//!
//! ```text
//! create NEW ─► its settings ─► close OLD ─► copy and compare ─► move the attachments
//! ```
//! Until the last step, a failure opens OLD again and removes NEW.

use super::session::Primary;
use super::{failure, fetch_one, follow_apps, server_copy, service, settings, wait};
use crate::client::{Client, request, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::commands::deployments::redeploy::RollArguments;
use crate::confirm;
use crate::failure::Failure;
use crate::output::Out;
use nodectl_model::database::Engine;
use nodectl_proto::v1::{
    AttachDatabaseRequest, ConfigureDatabaseRequest, CreateDatabaseRequest, DatabaseStatus,
    RemoveDatabaseRequest,
};
use std::process::ExitCode;

pub(super) async fn run(
    out: &Out,
    client: &Client,
    name: &str,
    image: &str,
    into: Option<String>,
) -> anyhow::Result<ExitCode> {
    let old = fetch_one(client, name, false).await?;
    let new = into.unwrap_or_else(|| default_name(name, &old.version, image));
    check_movable(&old)?;
    if confirm::is_interactive(out) {
        confirm::require(&format!(
            "copy {name} into a new database {new}? Its apps cannot connect meanwhile."
        ))?;
    }

    out.note(format!("creating {new}"));
    let message = CreateDatabaseRequest {
        name: new.clone(),
        engine: old.engine.clone(),
        members: Some(old.wanted_members),
        image: image.to_owned(),
        memory_bytes: Some(old.memory_bytes),
        cpu_milli: Some(old.cpu_milli),
        ..Default::default()
    };
    service(client).await?.create(request_within(message, DEPLOY_WITHIN)).await.map_err(failure)?;

    if let Err(error) = fill(out, client, &old, &new).await {
        let message = RemoveDatabaseRequest { name: new.clone(), purge: true, ..Default::default() };
        if service(client).await?.remove(request_within(message, DEPLOY_WITHIN)).await.is_ok() {
            out.note(format!("removed {new}; the apps stay on {name}"));
        }
        return Err(error);
    }
    move_apps(out, client, &old, &new).await?;

    match out.is_json() {
        true => out.json_line(&serde_json::json!({ "name": new, "changed": true, "previous": name }))?,
        false => {
            out.line(format!("{new} has the data and the apps of {name}, which now admits only superusers"))?
        }
    }
    out.next(format!("nodectl db rm {name}"));
    Ok(ExitCode::SUCCESS)
}

/// `main` or `main-18` becomes `main-19`.
fn default_name(name: &str, version: &str, image: &str) -> String {
    let number =
        |text: &str| text.split(|c: char| !c.is_ascii_digit()).find(|it| !it.is_empty()).map(str::to_owned);
    let (old, new) = (number(version), image.rsplit_once(':').and_then(|(_, tag)| number(tag)));

    let stem = old.as_ref().and_then(|old| name.strip_suffix(&format!("-{old}"))).filter(|_| old != new);
    format!("{}-{}", stem.unwrap_or(name), new.as_deref().unwrap_or("new"))
}

fn check_movable(old: &DatabaseStatus) -> Result<(), Failure> {
    let name = &old.name;
    if old.engine != Engine::Postgres.as_str() {
        return Err(Failure::usage("--into is for Postgres; Valkey is upgraded in place"));
    }
    if old.named_by.is_empty() {
        return Ok(());
    }

    let apps = old.named_by.join(", ");
    Err(Failure::new(format!("the manifest of {apps} names {name}, so it cannot be moved to a new database")).hint(format!(
        "run `nodectl db attach {name} -a APP`, deploy the app without {name} in `databases` and `depends_on`, and try again"
    )))
}

async fn fill(out: &Out, client: &Client, old: &DatabaseStatus, new: &str) -> anyhow::Result<()> {
    let interrupted = || Failure::new("interrupted");
    wait::until_ready(out, client, new).await?.ok_or_else(interrupted)?;
    let set = old.settings.clone().unwrap_or_default().values;
    if !set.is_empty() {
        let message = ConfigureDatabaseRequest { name: new.to_owned(), set, ..Default::default() };
        settings::apply(out, client, message).await?.ok_or_else(interrupted)?;
    }

    let (source, target) = (Primary::find(client, &old.name).await?, Primary::find(client, new).await?);
    let databases = server_copy::list_databases(client, &source).await?;
    out.note(format!("closing {} to its apps", old.name));
    let copy = async {
        server_copy::close(client, &source, &databases).await?;
        server_copy::copy(out, client, (&source, &target), &databases).await
    };
    let copied = tokio::select! {
        copied = Box::pin(copy) => copied,
        _ = tokio::signal::ctrl_c() => Err(interrupted().into()),
    };

    if copied.is_err() {
        // The cause may be a change of primary.
        let reopen =
            async { server_copy::open(client, &Primary::find(client, &old.name).await?, &databases).await };
        if let Err(error) = reopen.await {
            out.note(format!("warning: {} is still closed ({error}); {}", old.name, how_to_open(&old.name)));
        }
    }
    copied
}

async fn move_apps(out: &Out, client: &Client, old: &DatabaseStatus, new: &str) -> anyhow::Result<()> {
    let roll = RollArguments { deploy: true, force: true, ..Default::default() };
    let (mut databases, mut apps) = (service(client).await?, Vec::new());
    let unfinished = |cause: &str| {
        let name = &old.name;
        Failure::new(format!("{new} has the data, but not all apps of {name} run with it: {cause}")).hint(format!(
            "for each: nodectl db detach {name} -a APP --no-deploy && nodectl db attach {new} -a APP\nto go back, {}",
            how_to_open(name)
        ))
    };

    for attachment in &old.attachments {
        let detach = AttachDatabaseRequest {
            name: old.name.clone(),
            app: attachment.app.clone(),
            ..Default::default()
        };
        let attach = AttachDatabaseRequest {
            name: new.to_owned(),
            variable: attachment.variable.clone(),
            roll: Some(roll.request()),
            ..detach.clone()
        };
        databases.detach(request(detach)).await.map_err(|status| unfinished(status.message()))?;
        let reply = databases.attach(request(attach)).await.map_err(|status| unfinished(status.message()))?;
        apps.extend(reply.into_inner().apps);
    }

    match follow_apps(out, client, &apps).await? {
        true => Ok(()),
        false => Err(unfinished("a rollout did not finish").into()),
    }
}

fn how_to_open(name: &str) -> String {
    format!(
        "open each database with `nodectl db connect {name} --superuser -c 'ALTER DATABASE app CONNECTION LIMIT -1'`"
    )
}

#[cfg(test)]
mod tests {
    use super::default_name;

    #[test]
    fn new_database_is_named_for_its_major_version() {
        for (name, image, expected) in [
            ("main", "postgres:19", "main-19"),
            ("main-18", "pgvector/pgvector:pg19", "main-19"),
            ("shard-2", "postgres:19.1-alpine", "shard-2-19"),
            ("main-18", "postgres:18-alpine", "main-18-18"),
            ("main", "postgres:latest", "main-new"),
        ] {
            assert_eq!(default_name(name, "18.1", image), expected);
        }
    }
}
