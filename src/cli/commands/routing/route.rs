//! `nodectl ingress route`: lists the routing rules, and explains which one a request would take.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain};
use clap::{Args, Subcommand};
use nodectl_proto::v1::routing_client::RoutingClient;
use nodectl_proto::v1::{ExplainRouteRequest, ListRoutesRequest, RouteStep, RouteView};
use serde_json::{Value, json};

#[derive(Subcommand, Debug)]
pub enum RouteVerb {
    /// List the routing rules in the order in which they are tried
    #[command(
        alias = "list",
        after_help = "Examples:\n  nodectl ingress route ls\n  nodectl ingress route ls shop -o json"
    )]
    Ls(ListArguments),
    /// Show the rules tried for a URL, and the instances that would serve it
    #[command(
        after_help = "Examples:\n  nodectl ingress route explain https://shop.example.com/cart\n  nodectl ingress route explain -X POST -H 'X-Beta: 1' shop.example.com/api"
    )]
    Explain(ExplainArguments),
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Only the rules of this app
    #[arg(value_parser = crate::target::parse_app)]
    app: Option<String>,
    /// App name (alternative to the positional argument)
    #[arg(short = 'a', long = "app", value_name = "APP", conflicts_with = "app", value_parser = crate::target::parse_app)]
    app_flag: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ExplainArguments {
    /// The URL to match; no request is sent
    url: String,
    /// Request method
    #[arg(short = 'X', long, default_value = "GET")]
    method: String,
    /// Request header; may be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: RouteVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        RouteVerb::Ls(args) => list(args, client).await,
        RouteVerb::Explain(args) => explain(args, client).await,
    }
}

async fn list(args: ListArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message =
        ListRoutesRequest { tenant: String::new(), app: args.app.or(args.app_flag).unwrap_or_default() };
    let reply = RoutingClient::new(client.channel().await?).list(request(message)).await;
    let routes = reply.map_err(from_status)?.into_inner().routes;
    if out.is_json() {
        return out.json(&json!({ "routes": Vec::from_iter(routes.iter().map(route_json)) }));
    }
    if routes.is_empty() {
        return out.line("no routes yet: deploy an app that has a port");
    }

    let mut table = Table::new(&["HOST", "PATH", "TARGET", "READY", "OPTIONS"]);
    for route in routes {
        table.row(vec![
            Cell::toned(route.host.as_deref().unwrap_or("*"), Tone::Bold),
            route.path.into(),
            format!("{}/{}", route.app, route.process).into(),
            route.ready_backends.to_string().into(),
            plain(&route.options.join(" ")).into(),
        ]);
    }

    out.table(&table)
}

async fn explain(args: ExplainArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = ExplainRouteRequest { url: args.url, method: args.method, headers: args.headers };
    let reply = RoutingClient::new(client.channel().await?).explain(request(message)).await;
    let reply = reply.map_err(from_status)?.into_inner();
    if out.is_json() {
        let steps = Vec::from_iter(reply.steps.iter().map(step_json));
        return out.json(&json!({ "host": reply.host, "path": reply.path, "steps": steps }));
    }

    out.line(plain(&format!("host {}, path {}", reply.host, reply.path)))?;
    for step in &reply.steps {
        let route = step.route.clone().unwrap_or_default();
        let verdict = if step.matched {
            out.paint.paint(Tone::Bold, "match")
        } else {
            out.paint.paint(Tone::Dim, "skip ")
        };
        out.line(format!(
            "{verdict}  {}{}: {}",
            route.host.as_deref().unwrap_or("*"),
            route.path,
            plain(&step.detail)
        ))?;

        if step.matched && !route.options.is_empty() {
            out.line(format!("       options: {}", plain(&route.options.join(" "))))?;
        }
        if step.matched && route.ready_backends == 0 {
            out.line(format!("       {}/{} has no ready instance", route.app, route.process))?;
        }

        for backend in &step.backends {
            out.line(format!(
                "       instance {} of release {} on {}",
                backend.instance, backend.release, backend.node
            ))?;
        }
    }

    if !reply.steps.iter().any(|step| step.matched) {
        out.line("no rule matches: the response is 404")?;
    }
    Ok(())
}

fn route_json(route: &RouteView) -> Value {
    json!({
        "host": route.host,
        "path": route.path,
        "app": route.app,
        "process": route.process,
        "options": route.options,
        "ready_backends": route.ready_backends,
    })
}

fn step_json(step: &RouteStep) -> Value {
    let backends = step.backends.iter().map(
        |backend| json!({ "instance": backend.instance, "release": backend.release, "node": backend.node }),
    );
    json!({
        "route": step.route.as_ref().map(route_json),
        "matched": step.matched,
        "detail": step.detail,
        "backends": Vec::from_iter(backends),
    })
}
