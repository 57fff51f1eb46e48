//! `db upgrade` to an image that cannot read the data: copies it into a new database, and moves the apps there.
//!
//! ```text
//! create NEW ─► its settings ─► close OLD ─► copy and compare ─► move the attachments
//! ```
//! Until the last step, a failure opens OLD again and removes NEW.

use super::server_copy;
use crate::client::{Client, request, request_within};
use crate::commands::databases::session::Primary;
use crate::commands::databases::{follow_apps, service, settings, wait};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::commands::deployments::redeploy::RollArguments;
use crate::failure::{Failure, from_status};
use crate::output::Out;
use nodectl_model::database::admin::{self, MAINTENANCE};
use nodectl_proto::v1::{
    AttachDatabaseRequest, ConfigureDatabaseRequest, CreateDatabaseRequest, DatabaseStatus,
    RemoveDatabaseRequest,
};

pub async fn run(
    out: &Out,
    client: &Client,
    old: &DatabaseStatus,
    new: &str,
    image: &str,
) -> anyhow::Result<()> {
    let name = &old.name;
    out.note(format!("creating {new}"));
    let message = CreateDatabaseRequest {
        name: new.to_owned(),
        engine: old.engine.clone(),
        members: Some(old.wanted_members),
        image: image.to_owned(),
        memory_bytes: Some(old.memory_bytes),
        cpu_milli: Some(old.cpu_milli),
        ..Default::default()
    };
    service(client).await?.create(request_within(message, DEPLOY_WITHIN)).await.map_err(from_status)?;

    if let Err(error) = fill(out, client, old, new).await {
        let message = RemoveDatabaseRequest { name: new.to_owned(), purge: true, ..Default::default() };
        if service(client).await?.remove(request_within(message, DEPLOY_WITHIN)).await.is_ok() {
            out.note(format!("removed {new}; the apps stay on {name}"));
        }
        return Err(error);
    }
    move_apps(out, client, old, new).await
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
        source.script(client, MAINTENANCE, &admin::close(&databases)).await?;
        server_copy::copy(out, client, (&source, &target), &databases).await
    };
    let copied = tokio::select! {
        copied = Box::pin(copy) => copied,
        _ = tokio::signal::ctrl_c() => Err(interrupted().into()),
    };

    if copied.is_err() {
        // The cause may be a change of primary.
        let reopen = async {
            Primary::find(client, &old.name)
                .await?
                .script(client, MAINTENANCE, &admin::open(&databases))
                .await
        };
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
