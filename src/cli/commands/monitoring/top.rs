//! `nodectl app top`: live CPU, memory and request rates by app and node.

use crate::client::follow::{Backoff, in_words};
use crate::client::{Client, request};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, units};
use crate::target::parse_app;
use nodectl_proto::v1;
use nodectl_proto::v1::usage_client::UsageClient;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(clap::Args, Debug)]
pub struct TopArguments {
    /// Show one app, with its releases [default: all apps]
    #[arg(value_name = "APP", value_parser = parse_app)]
    name: Option<String>,
    /// The same as APP
    #[arg(short, long, value_parser = parse_app, conflicts_with = "name")]
    app: Option<String>,
    /// Order of the processes
    #[arg(long, value_enum, default_value_t = Order::Cpu)]
    sort: Order,
    /// Refresh until Ctrl-C [default on a terminal]
    #[arg(short, long)]
    watch: bool,
    /// Print once and exit
    #[arg(long, alias = "no-stream", conflicts_with = "watch")]
    once: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum Order {
    Cpu,
    Memory,
    Disk,
    Requests,
    Name,
}

pub async fn run(args: TopArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let is_screen = out.is_terminal && !out.is_json();
    let repeats = args.watch || (is_screen && !args.once);
    let message = v1::CurrentUsageRequest {
        tenant: String::new(),
        app: args.name.or(args.app).unwrap_or_default(),
        all_tenants: client.given_tenant().is_none(),
    };

    let mut backoff = Backoff::default();
    loop {
        let reply = match fetch(&client, message.clone()).await {
            Ok(reply) => reply,
            Err(error) if !repeats => return Err(in_words(error)),
            Err(error) => {
                backoff.wait(error).await?;
                continue;
            }
        };

        backoff.succeeded();
        match (out.is_json(), repeats) {
            (true, true) => out.json_line(&view(&reply))?,
            (true, false) => out.json(&view(&reply))?,
            (false, true) if is_screen => {
                out.write(b"\x1b[H\x1b[2J")?;
                show(&out, &reply, args.sort, rows_on_screen(&reply))?;
            }
            (false, _) => show(&out, &reply, args.sort, usize::MAX)?,
        }

        if !repeats {
            return Ok(ExitCode::SUCCESS);
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

async fn fetch(client: &Client, message: v1::CurrentUsageRequest) -> anyhow::Result<v1::CurrentUsageReply> {
    Ok(UsageClient::new(client.channel().await?).current(request(message)).await?.into_inner())
}

/// The number of processes that fit on the terminal beside the nodes.
fn rows_on_screen(reply: &v1::CurrentUsageReply) -> usize {
    const OTHER_LINES: usize = 5;
    const LEAST: usize = 10;
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok().filter(|size| size.ws_row > 0);
    size.map_or(usize::MAX, |size| {
        usize::from(size.ws_row).saturating_sub(reply.nodes.len() + OTHER_LINES).max(LEAST)
    })
}

fn show(out: &Out, reply: &v1::CurrentUsageReply, order: Order, rows_max: usize) -> anyhow::Result<()> {
    let mut processes: Vec<_> =
        reply.apps.iter().flat_map(|app| app.processes.iter().map(move |process| (app, process))).collect();
    processes.sort_by(|(_, a), (_, b)| order.weight(b).total_cmp(&order.weight(a)));

    let mut table = usage_table(&["PROCESS", "READY", "AUTOSCALE"]);
    for (app, process) in processes.iter().take(rows_max) {
        let ready =
            if process.asleep { "asleep".into() } else { format!("{}/{}", process.ready, process.wanted) };
        let limits = process.autoscale.as_ref().map(|policy| format!("{}-{}", policy.min, policy.max));
        let tenant =
            if app.other_tenant.is_empty() { String::new() } else { format!("{}/", app.other_tenant) };
        let name = Cell::toned(format!("{tenant}{}/{}", app.app, process.process), Tone::Bold);
        table.row(usage_row(vec![name, ready.into(), limits.unwrap_or_default().into()], process.figures));
    }

    out.table(&table)?;
    match processes.len() {
        0 => out.line("no processes yet")?,
        all if all > rows_max => out.line(format!("and {} more; --once lists all", all - rows_max))?,
        _ => {}
    }

    for app in reply.apps.iter().filter(|app| app.releases.len() > 1) {
        let mut table = usage_table(&["RELEASE"]);
        for release in &app.releases {
            table.row(usage_row(vec![format!("v{}", release.release).into()], release.figures));
        }
        out.line("")?;
        out.table(&table)?;
    }

    out.line("")?;
    out.table(&node_table(&reply.nodes))
}

impl Order {
    /// Heavier rows come first. The sort is stable, and replies are in name order.
    fn weight(self, process: &v1::ProcessUsage) -> f64 {
        let metrics = process.figures.unwrap_or_default();
        match self {
            // Rounded as shown, so that idle rows keep their places.
            Order::Cpu => metrics.cpu_milli().round(),
            Order::Memory => metrics.memory_bytes() as f64,
            Order::Disk => metrics.written_bytes() as f64,
            Order::Requests => metrics.requests_per_second(),
            Order::Name => 0.0,
        }
    }
}

fn usage_table(first: &[&'static str]) -> Table {
    Table::new(&[first, &["CPU", "MEMORY", "REQ/S", "5XX/S", "P95", "IN FLIGHT", "DISK"]].concat())
}

fn usage_row(mut cells: Vec<Cell>, metrics: Option<v1::UsageFigures>) -> Vec<Cell> {
    let metrics = metrics.unwrap_or_default();
    cells.extend([
        cell(metrics.cpu_milli.map(millicores)),
        cell(metrics.memory_bytes.map(units::bytes)),
        cell(metrics.requests_per_second.map(number)),
        cell(metrics.errors_per_second.map(number)),
        cell(metrics.latency_p95_ms.map(|ms| format!("{} ms", number(ms)))),
        cell(metrics.in_flight.map(number)),
        cell(metrics.written_bytes.map(units::bytes)),
    ]);

    cells
}

fn node_table(nodes: &[v1::NodeUsage]) -> Table {
    let mut table = Table::new(&["NODE", "ZONE", "INSTANCES", "CPU", "MEMORY", "REQ/S"]);
    for node in nodes {
        let metrics = node.figures.unwrap_or_default();
        let with_share = |text: String, used: f64, capacity: u64| {
            format!("{text} ({:.0}%)", used * 100.0 / capacity.max(1) as f64)
        };

        let memory = |bytes: u64| with_share(units::bytes(bytes), bytes as f64, node.memory_capacity_bytes);
        table.row(vec![
            Cell::toned(node.name.clone(), Tone::Bold),
            node.zone.clone().into(),
            node.instances.to_string().into(),
            cell(
                metrics.cpu_milli.map(|milli| with_share(millicores(milli), milli, node.cpu_capacity_milli)),
            ),
            cell(metrics.memory_bytes.map(memory)),
            cell(metrics.requests_per_second.map(number)),
        ]);
    }

    table
}

fn cell(text: Option<String>) -> Cell {
    text.map_or_else(|| Cell::toned("-", Tone::Dim), Cell::from)
}

fn millicores(milli: f64) -> String {
    format!("{milli:.0}m")
}

fn number(value: f64) -> String {
    if value > 0.0 && value < 10.0 { format!("{value:.1}") } else { format!("{value:.0}") }
}

fn view(reply: &v1::CurrentUsageReply) -> Value {
    let process = |process: &v1::ProcessUsage| {
        json!({
            "process": process.process,
            "ready": process.ready,
            "wanted": process.wanted,
            "asleep": process.asleep,
            "autoscale": process.autoscale.as_ref().map(|policy| json!({ "min": policy.min, "max": policy.max })),
            "usage": usage_view(process.figures),
        })
    };

    let release = |release: &v1::ReleaseUsage| json!({ "release": release.release, "usage": usage_view(release.figures) });
    let app = |app: &v1::AppUsage| {
        json!({
            "app": app.app,
            "usage": usage_view(app.figures),
            "processes": Value::from_iter(app.processes.iter().map(process)),
            "releases": Value::from_iter(app.releases.iter().map(release)),
        })
    };

    let node = |node: &v1::NodeUsage| {
        json!({
            "node": node.name,
            "zone": node.zone,
            "instances": node.instances,
            "cpu_capacity_milli": node.cpu_capacity_milli,
            "memory_capacity_bytes": node.memory_capacity_bytes,
            "usage": usage_view(node.figures),
        })
    };

    let mut by_tenant = BTreeMap::<&str, Vec<Value>>::new();
    for usage in &reply.apps {
        by_tenant.entry(&usage.other_tenant).or_default().push(app(usage));
    }
    let mut view = json!({
        "apps": by_tenant.remove("").unwrap_or_default(),
        "nodes": Value::from_iter(reply.nodes.iter().map(node)),
    });
    if !by_tenant.is_empty() {
        view["other_tenants"] = json!(by_tenant);
    }
    view
}

fn usage_view(metrics: Option<v1::UsageFigures>) -> Value {
    let metrics = metrics.unwrap_or_default();
    let rounded = |value: Option<f64>| value.map(|value| (value * 1000.0).round() / 1000.0);
    json!({
        "cpu_milli": rounded(metrics.cpu_milli),
        "memory_bytes": metrics.memory_bytes,
        "requests_per_second": rounded(metrics.requests_per_second),
        "errors_per_second": rounded(metrics.errors_per_second),
        "latency_p50_ms": rounded(metrics.latency_p50_ms),
        "latency_p95_ms": rounded(metrics.latency_p95_ms),
        "in_flight": rounded(metrics.in_flight),
        "disk_bytes": metrics.written_bytes,
    })
}
