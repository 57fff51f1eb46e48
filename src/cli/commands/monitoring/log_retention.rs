//! `nodectl cluster log-retention`: shows and sets how long and how much of the logs the nodes keep.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::units::parse_duration;
use crate::output::{Out, OutputArguments, units};
use crate::target::parse_app;
use clap::{ArgGroup, Args, Subcommand};
use nodectl_model::syntax::quantity::parse_bytes;
use nodectl_proto::v1;
use nodectl_proto::v1::logs_client::LogsClient;
use serde_json::json;

#[derive(Subcommand, Debug)]
pub enum RetentionVerb {
    /// Show the limits in effect
    #[command(after_help = "Example:\n  nodectl cluster log-retention show -a shop")]
    Show(ShowArguments),
    /// Change limits; lines beyond them are deleted at once
    #[command(after_help = "A value of \"default\" removes the setting.\n\n\
        Examples:\n  nodectl cluster log-retention set --age 14d --node-size 10GB\n  \
        nodectl cluster log-retention set -a shop --age 30d --size 2GB")]
    Set(SetArguments),
}

#[derive(Args, Debug)]
pub struct ShowArguments {
    /// One app's limits [default: those of the cluster]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("limit").required(true).multiple(true).args(["age", "size", "node_size"])))]
pub struct SetArguments {
    /// Set one app's limits [default: those of the cluster]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// How long lines are kept
    #[arg(long, value_name = "DURATION", value_parser = read_age)]
    age: Option<u64>,
    /// The compressed size of an app's logs on each node
    #[arg(long, value_name = "SIZE", value_parser = read_size)]
    size: Option<u64>,
    /// The compressed size of all logs on each node
    #[arg(long, value_name = "SIZE", value_parser = read_size, conflicts_with = "app")]
    node_size: Option<u64>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: RetentionVerb, client: Client) -> anyhow::Result<()> {
    let mut logs = LogsClient::new(client.channel().await?);
    let (reply, output) = match verb {
        RetentionVerb::Show(ShowArguments { app, output }) => {
            let message = v1::GetLogRetentionRequest { tenant: String::new(), app: app.unwrap_or_default() };
            (logs.get_retention(request(message)).await, output)
        }
        RetentionVerb::Set(SetArguments { app: Some(app), age, size, output, .. }) => {
            let message =
                v1::SetLogRetentionRequest { tenant: String::new(), app, age_ms: age, app_bytes: size };
            (logs.set_retention(request(message)).await, output)
        }
        RetentionVerb::Set(SetArguments { app: None, age, size, node_size, output }) => {
            let message =
                v1::SetDefaultLogRetentionRequest { age_ms: age, app_bytes: size, node_bytes: node_size };
            (logs.set_default_retention(request(message)).await, output)
        }
    };

    let v1::LogRetention { age_ms, app_bytes, node_bytes } = reply.map_err(from_status)?.into_inner();
    let out = Out::new(output);
    if out.is_json() {
        return out.json(&json!({"age_ms": age_ms, "app_bytes": app_bytes, "node_bytes": node_bytes}));
    }

    out.line(format!("age        {}", format_age(age_ms)))?;
    out.line(format!("size       {} for an app on each node", units::bytes(app_bytes)))?;
    out.line(format!("node size  {} for all apps on each node", units::bytes(node_bytes)))?;
    if app_bytes > node_bytes {
        out.note("the node size is the smaller limit, so it applies first");
    }
    Ok(())
}

/// In the largest unit that divides it.
fn format_age(ms: u64) -> String {
    let units: [(&str, u64); 4] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)];
    let (unit, size) = units.into_iter().find(|(_, size)| ms.is_multiple_of(*size)).unwrap_or(("ms", 1));
    format!("{}{unit}", ms / size)
}

/// Milliseconds; zero for the default.
fn read_age(text: &str) -> Result<u64, String> {
    if text == "default" {
        return Ok(0);
    }
    let ms = parse_duration(text).and_then(|age| u64::try_from(age.as_millis()).ok()).filter(|ms| *ms > 0);
    ms.ok_or_else(|| "expected a duration such as 12h or 30d, or \"default\"".to_owned())
}

/// Zero for the default.
fn read_size(text: &str) -> Result<u64, String> {
    match text {
        "default" => Ok(0),
        // Zero would select the default; the server refuses one byte with the minimum.
        _ => parse_bytes(text).map(|bytes| bytes.max(1)),
    }
}
