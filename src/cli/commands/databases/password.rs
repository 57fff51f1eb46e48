//! `db password`: the leader replaces the password of the app's role, and rolls its apps out.

use super::operation::{admin_service, follow};
use super::{parse_name, users};
use crate::client::{Client, request_within};
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::failure::from_status;
use crate::output::{Out, OutputArguments};
use clap::Args;
use nodectl_model::database::users::{UserChange, parse_user};
use nodectl_model::finding::code;
use nodectl_proto::v1::ChangeDatabasePasswordRequest;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct PasswordArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// Revoke the old password at once; apps cannot open connections until they are rolled out
    #[arg(long)]
    now: bool,
    /// Replace the password of this `db user` instead, at once, and print its URL
    #[arg(long, value_parser = parse_user)]
    user: Option<String>,
    /// Change it even if an attached app has its own copy of the password, which stops working
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(args: PasswordArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let (out, name) = (Out::new(args.output).surviving_reader(), &args.name);
    if let Some(user) = &args.user {
        return users::change(&out, client, name, user, UserChange::ResetPassword)
            .await
            .map(|()| ExitCode::SUCCESS);
    }

    let accepted_findings = Vec::from_iter(args.yes.then(|| code::COPIED_PASSWORD.to_owned()));
    let message = ChangeDatabasePasswordRequest {
        tenant: String::new(),
        name: name.clone(),
        now: args.now,
        accepted_findings,
    };
    let reply = admin_service(client).await?.change_password(request_within(message, DEPLOY_WITHIN)).await;
    follow(&out, client, reply.map_err(from_status)?.into_inner()).await?;

    match out.is_json() {
        true => out.json_line(&serde_json::json!({ "name": name, "changed": true }))?,
        false => out.line(format!("{name} has a new password"))?,
    }
    Ok(ExitCode::SUCCESS)
}
