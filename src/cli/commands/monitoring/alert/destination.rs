//! `nodectl alert destination`: the destinations that tenants' receivers may have.

use crate::client::{Client, request};
use crate::confirm;
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, OutputOnly};
use clap::{Args, Subcommand};
use nodectl_proto::v1::{self, self_service_client::SelfServiceClient};
use serde_json::json;

#[derive(Subcommand, Debug)]
pub enum DestinationVerb {
    /// Let owners send their tenant's alerts to a host, or to a path on it
    #[command(after_help = "Examples:\n  nodectl alert destination add hooks.slack.com\n  \
        nodectl alert destination add smtp://mail.example.com")]
    Add(DestinationArguments),
    /// List the allowed destinations
    #[command(after_help = "Example:\n  nodectl alert destination ls")]
    Ls(OutputOnly),
    /// Remove a destination; tenants' receivers there get nothing more
    #[command(after_help = "Example:\n  nodectl alert destination rm hooks.slack.com")]
    Rm(DestinationArguments),
}

#[derive(Args, Debug)]
pub struct DestinationArguments {
    /// A host or URL, such as hooks.slack.com or 'https://*.example.com/hooks'; the default scheme is https
    destination: String,
    #[command(flatten)]
    output: OutputArguments,
}

pub(super) async fn run(verb: DestinationVerb, client: &Client) -> anyhow::Result<()> {
    let mut service = SelfServiceClient::new(client.channel().await?);
    let (output, outcome, reply) = match verb {
        DestinationVerb::Add(DestinationArguments { destination, output }) => {
            (output, "added", service.add_destination(request(v1::AlertDestination { destination })).await)
        }
        DestinationVerb::Rm(DestinationArguments { destination, output }) => (
            output,
            "removed",
            service.remove_destination(request(v1::AlertDestination { destination })).await,
        ),
        DestinationVerb::Ls(args) => {
            let reply = service.list_destinations(request(v1::ListAlertDestinationsRequest {})).await;
            return show_list(&Out::new(args.output), &reply.map_err(from_status)?.into_inner().destinations);
        }
    };

    let (out, change) = (Out::new(output), reply.map_err(from_status)?.into_inner());
    if !change.blocked_receivers.is_empty() {
        let names = change.blocked_receivers.join(", ");
        confirm::warn(&[format!("these receivers have no allowed destination, and get no alerts: {names}")]);
    }
    if out.is_json() {
        let v1::AlertDestinationChange { destination, blocked_receivers } = change;
        return out.json(
            &json!({"destination": destination, "status": outcome, "blocked_receivers": blocked_receivers}),
        );
    }
    out.line(format!("destination {} {outcome}", change.destination))
}

fn show_list(out: &Out, destinations: &[String]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({"destinations": destinations}));
    }
    if destinations.is_empty() {
        return out.line("no destinations: an administrator allows one with `nodectl alert destination add`");
    }
    destinations.iter().try_for_each(|destination| out.line(destination))
}
