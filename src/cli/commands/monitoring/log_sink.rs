//! `nodectl cluster log-sink`: ships app and access logs to syslog, OTLP or Loki.

use super::alert::receiver::read_secret;
use crate::client::{Channel, Client, request};
use crate::commands::routing::cert::read_pem;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, plain, say};
use crate::target::parse_app;
use anyhow::Context;
use clap::{ArgGroup, Args, Subcommand, ValueHint};
use nodectl_proto::v1;
use nodectl_proto::v1::logs_client::LogsClient;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

type Logs = LogsClient<Channel>;

/// `add` waits this many times for the first node's attempt. A server starts a new sink within a second.
const CHECKS: u32 = 3;
const CHECK_INTERVAL: Duration = Duration::from_millis(1300);

#[derive(Subcommand, Debug)]
pub enum SinkVerb {
    /// Add a sink, or replace the one of the same name
    #[command(
        after_help = "A sink gets the logs of every tenant, unless -a or a tenant other than default is selected.\n\
        A URL or header of - is read from standard input, which keeps it out of the shell's history.\n\n\
        Examples:\n  \
        nodectl cluster log-sink add archive --syslog syslog+tls://logs.example.com:6514 --ca ca.pem\n  \
        nodectl cluster log-sink add otel --otlp http://collector.example.com:4318\n  \
        nodectl cluster log-sink add grafana --loki https://1234@logs.example.com --password-stdin"
    )]
    Add(Box<AddArguments>),
    /// List sinks with their backlogs and errors
    #[command(after_help = "Example:\n  nodectl cluster log-sink ls")]
    Ls(OutputOnly),
    /// Remove a sink; lines that are still waiting are not sent
    #[command(after_help = "Example:\n  nodectl cluster log-sink rm archive")]
    Rm(RemoveArguments),
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("kind").required(true).args(["syslog", "otlp", "loki"])))]
pub struct AddArguments {
    /// A name of your choice
    name: String,
    /// Send syslog over TLS to HOST[:PORT] or syslog+tls://HOST[:PORT]
    #[arg(long, value_name = "URL")]
    syslog: Option<String>,
    /// Send OTLP over HTTP, usually to port 4318
    #[arg(long, value_name = "URL")]
    otlp: Option<String>,
    /// Push to Loki
    #[arg(long, value_name = "URL")]
    loki: Option<String>,
    /// Ship only this app's logs
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// Ship the apps' output, but not their requests
    #[arg(long)]
    no_access_log: bool,
    /// An HTTP header, as "Name: value" (repeatable)
    #[arg(short = 'H', long, value_name = "HEADER")]
    header: Vec<String>,
    /// Read the password of the URL's user, or else a bearer token, from standard input
    #[arg(long)]
    password_stdin: bool,
    /// Also trust the certificates in this PEM file: a CA, or the server's self-signed one
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
    /// Allow credentials over http:// to another machine
    #[arg(long)]
    insecure: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// The name shown by `nodectl cluster log-sink ls`
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: SinkVerb, client: Client) -> anyhow::Result<()> {
    let mut logs = LogsClient::new(client.channel().await?);
    match verb {
        SinkVerb::Add(args) => add(*args, &mut logs).await,
        SinkVerb::Ls(args) => show_list(&Out::new(args.output), &fetch(&mut logs).await?),
        SinkVerb::Rm(RemoveArguments { name, output }) => {
            logs.remove_sink(request(v1::LogSinkName { name: name.clone() })).await.map_err(from_status)?;
            let out = Out::new(output);
            match out.is_json() {
                true => out.json(&json!({"name": name, "status": "removed"})),
                false => out.line(format!("log sink {name} removed")),
            }
        }
    }
}

async fn add(args: AddArguments, logs: &mut Logs) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut sink = logs.add_sink(request(to_request(args)?)).await.map_err(from_status)?.into_inner();

    let mut attempt: Option<v1::LogSinkStatus> = None;
    for _ in 0..CHECKS {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let listed = fetch(logs).await.unwrap_or_default();
        sink.nodes =
            listed.into_iter().find(|it| it.name == sink.name).map(|it| it.nodes).unwrap_or_default();
        // After a replacement, the workers still report on the old settings for some seconds.
        let with_state = |state: &str| sink.nodes.iter().find(|node| node.state == state).cloned();
        attempt = with_state("ok").or_else(|| with_state("failing"));
        if attempt.is_some() {
            break;
        }
    }

    match out.is_json() {
        true => out.json(&to_json(&sink))?,
        false => {
            out.line(format!("log sink {} saved: {} to {}", sink.name, scope(&sink), sink.destination))?
        }
    }
    match attempt {
        Some(status) if status.state == "ok" => {}
        Some(status) => {
            let error = plain(&status.error);
            say(Tone::Warn, &format!("warning: {} cannot deliver, and keeps trying: {error}", status.node));
        }
        None => out.next("nodectl cluster log-sink ls"),
    }
    Ok(())
}

fn to_request(args: AddArguments) -> anyhow::Result<v1::AddLogSinkRequest> {
    let kinds = [("syslog", args.syslog), ("otlp", args.otlp), ("loki", args.loki)];
    let (kind, url) =
        kinds.into_iter().find_map(|(kind, url)| Some((kind, url?))).context("a URL is required")?;

    let from_input = args.header.iter().chain([&url]).filter(|text| text.as_str() == "-").count();
    if from_input + usize::from(args.password_stdin) > 1 {
        return Err(Failure::usage("standard input can hold only one URL, password or header").into());
    }
    let read =
        |description: &str, text: String| if text == "-" { read_secret(description) } else { Ok(text) };
    let ca_pem = args.ca.as_deref().map(read_pem).transpose()?.unwrap_or_default();

    Ok(v1::AddLogSinkRequest {
        tenant: String::new(),
        name: args.name,
        app: args.app.unwrap_or_default(),
        kind: kind.into(),
        url: read("URL", url)?,
        password: if args.password_stdin { read_secret("password")? } else { String::new() },
        headers: args.header.into_iter().map(|text| read("header", text)).collect::<anyhow::Result<_>>()?,
        ca_pem: String::from_utf8_lossy(&ca_pem).into_owned(),
        skip_access_log: args.no_access_log,
        insecure: args.insecure,
    })
}

async fn fetch(logs: &mut Logs) -> anyhow::Result<Vec<v1::LogSink>> {
    Ok(logs.list_sinks(request(v1::ListLogSinksRequest {})).await.map_err(from_status)?.into_inner().sinks)
}

fn show_list(out: &Out, sinks: &[v1::LogSink]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({"sinks": sinks.iter().map(to_json).collect::<Vec<_>>()}));
    }
    if sinks.is_empty() {
        out.note("there are no log sinks: see `nodectl cluster log-sink add --help`");
        return Ok(());
    }

    let mut table =
        Table::new(&["NAME", "KIND", "DESTINATION", "LOGS", "SENT", "WAITING", "DROPPED", "STATUS"]);
    for sink in sinks {
        let texts = [sink.name.clone(), sink.kind.clone(), sink.destination.clone(), scope(sink)];
        let counts = totals(sink).map(|count| count.to_string());
        let mut cells: Vec<Cell> = texts.into_iter().chain(counts).map(Cell::from).collect();
        cells.push(status_cell(sink));
        table.row(cells);
    }
    out.table(&table)
}

fn scope(sink: &v1::LogSink) -> String {
    match (sink.tenant.as_str(), sink.app.as_str()) {
        ("", _) => "all tenants".to_owned(),
        (tenant, "") => format!("tenant {tenant}"),
        ("default", app) => format!("app {app}"),
        (tenant, app) => format!("app {tenant}/{app}"),
    }
}

/// The lines sent, waiting and dropped.
fn totals(sink: &v1::LogSink) -> [u64; 3] {
    sink.nodes.iter().fold([0; 3], |[sent, waiting, dropped], node| {
        [sent + node.sent, waiting + node.waiting, dropped + node.dropped]
    })
}

/// The node whose state most needs attention.
fn worst(sink: &v1::LogSink) -> Option<&v1::LogSinkStatus> {
    sink.nodes.iter().min_by_key(|node| {
        let rank = ["failing", "unknown", "starting", "ok"].iter().position(|state| *state == node.state);
        (rank, node.error.is_empty())
    })
}

fn status_cell(sink: &v1::LogSink) -> Cell {
    let Some(worst) = worst(sink) else { return Cell::from("") };
    let alike = sink.nodes.iter().filter(|node| node.state == worst.state).count();
    let nodes = if alike > 1 { format!("{alike} nodes") } else { worst.node.clone() };

    match (worst.state.as_str(), worst.error.as_str()) {
        ("ok", "") => match sink.nodes.iter().find(|node| !node.span_error.is_empty()) {
            Some(node) => Cell::toned(format!("ok; spans are not taken: {}", node.span_error), Tone::Warn),
            None => Cell::toned("ok", Tone::Good),
        },
        ("ok", error) => Cell::toned(format!("ok; last drop: {error}"), Tone::Warn),
        ("starting", _) => Cell::toned(format!("starting on {nodes}"), Tone::Dim),
        ("failing", error) => Cell::toned(format!("failing on {nodes}: {error}"), Tone::Bad),
        (state, error) => Cell::toned(format!("{state} on {nodes}: {error}"), Tone::Warn),
    }
}

fn to_json(sink: &v1::LogSink) -> Value {
    let some = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let nodes = sink.nodes.iter().map(|node| {
        json!({
            "node": node.node, "state": node.state, "sent": node.sent, "waiting": node.waiting,
            "dropped": node.dropped, "error": some(&node.error), "span_error": some(&node.span_error),
        })
    });

    let [sent, waiting, dropped] = totals(sink);
    json!({
        "name": sink.name, "kind": sink.kind, "destination": sink.destination,
        "tenant": some(&sink.tenant), "app": some(&sink.app), "access_log": sink.ships_access_log,
        "state": worst(sink).map(|node| node.state.clone()), "error": worst(sink).and_then(|node| some(&node.error)),
        "sent": sent, "waiting": waiting, "dropped": dropped, "nodes": nodes.collect::<Vec<_>>(),
    })
}
