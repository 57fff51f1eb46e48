//! `nodectl ingress block`: blocked clients.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::units::{now_ms, read_duration, rfc3339, short_duration};
use crate::output::{Out, OutputArguments, Table, plain, print_warnings};
use crate::target::parse_app;
use clap::{Args, Subcommand};
use nodectl_proto::v1;
use nodectl_proto::v1::controls_client::ControlsClient;
use serde_json::json;
use std::time::Duration;

#[derive(Subcommand, Debug)]
pub enum BlockVerb {
    /// Answer the requests of some clients with 403
    #[command(after_help = "Examples:\n  nodectl ingress block add 203.0.113.7 --for 1h -a shop\n  \
        nodectl ingress block add 198.51.100.0/24 2001:db8::/64")]
    Add(AddArguments),
    /// List blocked clients
    #[command(after_help = "Example:\n  nodectl ingress block ls")]
    Ls(ListArguments),
    /// Unblock clients
    #[command(after_help = "Example:\n  nodectl ingress block rm 203.0.113.7 -a shop")]
    Rm(EntryArguments),
}

#[derive(Args, Debug)]
pub struct AddArguments {
    /// End the block after this time, such as 1h [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = read_duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    entries: EntryArguments,
}

#[derive(Args, Debug)]
pub struct EntryArguments {
    /// IP addresses or networks
    #[arg(value_name = "CIDR", required = true, value_delimiter = ',')]
    networks: Vec<String>,
    #[command(flatten)]
    list: ListArguments,
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Only for this app [default: all apps]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: BlockVerb, client: Client) -> anyhow::Result<()> {
    let mut controls = ControlsClient::new(client.channel().await?);
    let tenant = String::new();
    match verb {
        BlockVerb::Add(AddArguments { duration, entries: EntryArguments { networks, list } }) => {
            // The API takes 0 for a block without an end.
            if duration == Some(Duration::ZERO) {
                return Err(crate::failure::Failure::usage("--for must be at least 1s").into());
            }
            let duration_ms = duration.map_or(0, |it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
            let message =
                v1::AddBlocksRequest { tenant, app: list.app.unwrap_or_default(), networks, duration_ms };
            let reply = controls.add_blocks(request(message)).await.map_err(from_status)?;
            show_reply(&Out::new(list.output), reply.get_ref())
        }
        BlockVerb::Ls(list) => {
            let message = v1::ListBlocksRequest { tenant, app: list.app.unwrap_or_default() };
            let reply = controls.list_blocks(request(message)).await.map_err(from_status)?;
            show_list(&Out::new(list.output), &reply.get_ref().blocks)
        }
        BlockVerb::Rm(EntryArguments { networks, list }) => {
            let message = v1::RemoveBlocksRequest { tenant, app: list.app.unwrap_or_default(), networks };
            let reply = controls.remove_blocks(request(message)).await.map_err(from_status)?;
            show_reply(&Out::new(list.output), reply.get_ref())
        }
    }
}

pub(crate) fn show_reply(out: &Out, reply: &v1::ControlReply) -> anyhow::Result<()> {
    print_warnings(&reply.warnings);
    match out.is_json() {
        true => {
            out.json(&json!({"changed": reply.changed, "summary": reply.summary, "warnings": reply.warnings}))
        }
        false => out.line(plain(&reply.summary)),
    }
}

fn show_list(out: &Out, blocks: &[v1::BlockedNetwork]) -> anyhow::Result<()> {
    if out.is_json() {
        let view = |block: &v1::BlockedNetwork| {
            let app = Some(&block.app).filter(|app| !app.is_empty());
            json!({"network": block.network, "app": app, "expires_at": block.expires_at_ms.map(rfc3339)})
        };
        return out.json(&json!({"blocks": blocks.iter().map(view).collect::<Vec<_>>()}));
    }
    if blocks.is_empty() {
        out.note("no client is blocked");
        return Ok(());
    }

    let mut table = Table::new(&["NETWORK", "APP", "EXPIRES"]);
    for block in blocks {
        let app = if block.app.is_empty() { "all".to_owned() } else { plain(&block.app) };
        let expires = match block.expires_at_ms {
            Some(at_ms) => {
                format!("in {}", short_duration(Duration::from_millis(at_ms.saturating_sub(now_ms()))))
            }
            None => "never".to_owned(),
        };
        table.row(vec![plain(&block.network).into(), app.into(), expires.into()]);
    }
    out.table(&table)
}
