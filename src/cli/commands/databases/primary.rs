//! `nodectl db switchover` and `nodectl db failover`: change the primary of a database.

use super::parse_name;
use crate::client::{Client, request_within};
use crate::confirm;
use crate::failure::from_status;
use crate::output::{Out, OutputArguments};
use nodectl_proto::v1::database_roles_client::DatabaseRolesClient;
use nodectl_proto::v1::{FailoverRequest, PrimaryChangeReply, SwitchoverRequest};
use std::time::Duration;

/// Longer than the server waits for the change.
const TIMEOUT: Duration = Duration::from_secs(150);

#[derive(clap::Args, Debug)]
pub struct SwitchoverArguments {
    /// Database name
    #[arg(value_parser = parse_name)]
    name: String,
    /// The new primary: a member's number or name, or its node [default: any standby]
    #[arg(long, value_name = "MEMBER")]
    to: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(clap::Args, Debug)]
pub struct FailoverArguments {
    /// Database name
    #[arg(value_parser = parse_name)]
    name: String,
    /// Promote the most advanced member that answers, and give up the commits that it lacks
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn switchover(args: SwitchoverArguments, client: &Client) -> anyhow::Result<()> {
    let message =
        SwitchoverRequest { tenant: String::new(), name: args.name.clone(), to: args.to.unwrap_or_default() };
    let mut service = DatabaseRolesClient::new(client.channel().await?);
    let reply = service.switchover(request_within(message, TIMEOUT)).await.map_err(from_status)?;
    show(&Out::new(args.output), &args.name, reply.get_ref())
}

pub async fn failover(args: FailoverArguments, client: &Client) -> anyhow::Result<()> {
    let message = FailoverRequest {
        tenant: String::new(),
        name: args.name.clone(),
        accept_data_loss: args.accept_data_loss,
    };
    let mut service = DatabaseRolesClient::new(client.channel().await?);
    let reply = service.failover(request_within(message, TIMEOUT)).await.map_err(from_status)?;
    show(&Out::new(args.output), &args.name, reply.get_ref())
}

fn show(out: &Out, name: &str, reply: &PrimaryChangeReply) -> anyhow::Result<()> {
    let PrimaryChangeReply { changed, primary, node, timeline, is_replicated } = reply;
    if !is_replicated {
        confirm::warn(&[format!(
            "{name} has no standby: its commits are on one disk until one has caught up"
        )]);
    }

    if out.is_json() {
        return out.json(&serde_json::json!({
            "database": name,
            "changed": changed,
            "primary": primary,
            "node": node,
            "timeline": timeline,
            "replicated": is_replicated,
        }));
    }
    out.line(format!("{primary} on {node} is {} the primary", if *changed { "now" } else { "already" }))
}
