//! `db upgrade` to an image that cannot read the data: the leader copies it into a new database, which takes the name or the apps.

use super::fetch_one;
use super::operation::{admin_service, follow, follow_swap};
use crate::client::{Client, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::confirm::{self, Consent};
use crate::failure::{Failure, from_status};
use crate::output::Out;
use nodectl_model::database::Engine;
use nodectl_model::database::admin::default_name;
use nodectl_proto::rpc;
use nodectl_proto::v1::{DatabaseStatus, Operation, UpgradeDatabaseRequest};
use std::process::ExitCode;
use tonic::{Response, Status};

pub(super) async fn run(
    out: &Out,
    client: &Client,
    name: &str,
    image: &str,
    into: Option<String>,
) -> anyhow::Result<ExitCode> {
    let old = fetch_one(client, name, false).await?;
    let needs_name = !old.named_by.is_empty()
        || !old.own_databases.is_empty()
        || old.masks_refreshes
        || old.masks_previews;
    if into.is_none() && needs_name {
        return run_keeping_name(out, client, name, image, None).await;
    }
    let new = into.unwrap_or_else(|| default_name(name, &old.version, image));
    check_movable(&old)?;

    let message = UpgradeDatabaseRequest {
        tenant: String::new(),
        name: name.to_owned(),
        image: image.to_owned(),
        new_name: new.clone(),
        keep_name: false,
    };
    follow(out, client, start(out, client, message).await?.map_err(from_status)?.into_inner()).await?;

    match out.is_json() {
        true => out.json_line(&serde_json::json!({ "name": new, "changed": true, "previous": name }))?,
        false => {
            out.line(format!("{new} has the data and the apps of {name}, which now admits only superusers"))?
        }
    }
    out.next(format!("nodectl db rm {name}"));
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn run_keeping_name(
    out: &Out,
    client: &Client,
    name: &str,
    image: &str,
    previous: Option<String>,
) -> anyhow::Result<ExitCode> {
    let message = UpgradeDatabaseRequest {
        tenant: String::new(),
        name: name.to_owned(),
        image: image.to_owned(),
        new_name: previous.unwrap_or_default(),
        keep_name: true,
    };
    follow_swap(out, client, start(out, client, message).await?, "upgraded").await
}

/// Asks a person first, and returns the server's reply.
async fn start(
    out: &Out,
    client: &Client,
    message: UpgradeDatabaseRequest,
) -> anyhow::Result<Result<Response<Operation>, Status>> {
    let mut consent = Consent::default();
    if confirm::is_interactive(out) {
        let question = format!("upgrade database {}?", message.name);
        consent =
            confirm::plan(client, rpc::database_admin::UPGRADE, &message, &question, confirm::no_warnings)
                .await?;
    }
    Ok(admin_service(client).await?.upgrade(consent.attach(request_within(message, DEPLOY_WITHIN))).await)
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
    Err(Failure::new(format!("the manifest of {apps} names {name}, so it cannot be moved to a new database"))
        .hint("use --keep-name instead of --into"))
}
