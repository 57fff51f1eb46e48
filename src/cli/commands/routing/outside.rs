//! `nodectl ingress outside`: servers outside the cluster, to which the proxies forward requests or connections.

use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, plain};
use anyhow::Context;
use clap::{Args, Subcommand};
use nodectl_model::outside::Declaration;
use nodectl_proto::v1;
use nodectl_proto::v1::outside_client::OutsideClient;
use serde_json::{Value, json};

#[derive(Subcommand, Debug)]
pub enum OutsideVerb {
    /// Declare an HTTP or TCP service that runs outside the cluster
    #[command(after_help = "Examples:\n  \
        nodectl ingress outside add legacy --address 192.0.2.7:8080 --domain shop.example.com\n  \
        nodectl ingress outside add crm --address crm.example.net --tls --routes routes.toml\n  \
        nodectl ingress outside add olddb --tcp-port 5432 --address 192.0.2.7\n  \
        nodectl ingress outside add cache --tcp-port 6379 --node node-1")]
    Add(Box<SetArguments>),
    /// Change a service or its app's share; an empty value removes a setting
    #[command(after_help = "Examples:\n  \
        nodectl ingress outside set legacy --app shop --app-percent 10\n  \
        nodectl ingress outside set legacy --health-path /healthz")]
    Set(Box<SetArguments>),
    /// List outside services and their health
    #[command(after_help = "Example:\n  nodectl ingress outside ls")]
    Ls(OutputOnly),
    /// Show a service's settings, routes and servers
    #[command(after_help = "Example:\n  nodectl ingress outside show legacy")]
    Show(NameArguments),
    /// Remove a service, and leave its routes to its app
    #[command(after_help = "Example:\n  nodectl ingress outside rm legacy")]
    Rm(RemoveArguments),
}

#[derive(Args, Debug)]
pub struct NameArguments {
    /// The service's name; apps reach it at NAME.internal
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// Remove it even if its app lacks some of its routes
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    service: NameArguments,
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// A server's IP address or host name; may be repeated, and replaces all addresses
    #[arg(long = "address", value_name = "HOST[:PORT]", value_delimiter = ',')]
    addresses: Vec<String>,
    /// Forward TCP connections to NAME.internal:PORT instead of HTTP; also the servers' default port
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    tcp_port: Option<u16>,
    /// The node whose own host runs the TCP server, by default at 127.0.0.1
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Route this host to it, with a certificate; may be repeated, and replaces all routes
    #[arg(long = "domain", value_name = "HOST", value_delimiter = ',', conflicts_with = "routes")]
    domains: Vec<String>,
    /// A file with the route tables of a manifest; replaces all routes
    #[arg(long, value_name = "FILE")]
    routes: Option<String>,
    /// Connect with TLS, and verify the certificate
    #[arg(long)]
    tls: bool,
    /// Connect without TLS
    #[arg(long, conflicts_with_all = ["tls", "tls_name", "tls_ca"])]
    no_tls: bool,
    /// The name that the certificate must have [default: the address's host]
    #[arg(long, value_name = "HOST")]
    tls_name: Option<String>,
    /// PEM certificates to trust besides the system's
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<String>,
    /// Send this Host header [default: the client's]
    #[arg(long, value_name = "HOST")]
    host_header: Option<String>,
    /// Check health with a GET of this path [default: only connect]
    #[arg(long, value_name = "PATH")]
    health_path: Option<String>,
    /// The app that shares its requests; a new one starts at 0 percent
    #[arg(short = 'a', long, value_name = "APP")]
    app: Option<String>,
    /// The app's share of the clients, from 0 to 100
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..=100))]
    app_percent: Option<u32>,
    #[command(flatten)]
    service: NameArguments,
}

pub async fn run(verb: OutsideVerb, client: Client) -> anyhow::Result<()> {
    match verb {
        OutsideVerb::Add(args) if args.addresses.is_empty() && args.node.is_none() => {
            Err(Failure::usage("an outside service needs an address: add --address HOST:PORT").into())
        }
        OutsideVerb::Add(args) => set(&client, *args, v1::OutsideView::default()).await,
        OutsideVerb::Set(args) => {
            let old = find(&client, &args.service.name).await?;
            set(&client, *args, old).await
        }
        OutsideVerb::Ls(args) => {
            let services = list(&client, "").await?;
            show_list(&Out::new(args.output), &services)
        }
        OutsideVerb::Show(args) => {
            let service = find(&client, &args.name).await?;
            show(&Out::new(args.output), &service)
        }
        OutsideVerb::Rm(RemoveArguments { force, service: NameArguments { name, output } }) => {
            let message = v1::RemoveOutsideRequest { tenant: String::new(), name: name.clone(), force };
            OutsideClient::new(client.channel().await?)
                .remove(request(message))
                .await
                .map_err(from_status)?;

            let out = Out::new(output);
            match out.is_json() {
                true => out.json(&json!({"name": name, "status": "removed"})),
                false => out.line(format!("outside service {name} removed")),
            }
        }
    }
}

async fn list(client: &Client, name: &str) -> anyhow::Result<Vec<v1::OutsideView>> {
    let message = v1::ListOutsideRequest { tenant: String::new(), name: name.to_owned() };
    let reply = OutsideClient::new(client.channel().await?).list(request(message)).await;
    Ok(reply.map_err(from_status)?.into_inner().services)
}

async fn find(client: &Client, name: &str) -> anyhow::Result<v1::OutsideView> {
    list(client, name).await?.pop().with_context(|| format!("there is no outside service {name}"))
}

async fn set(client: &Client, args: SetArguments, old: v1::OutsideView) -> anyhow::Result<()> {
    let spec = args.applied_to(old.spec.unwrap_or_default())?;
    let NameArguments { name, output } = args.service;
    let message = v1::SetOutsideRequest {
        tenant: String::new(),
        name,
        spec: Some(spec),
        if_version: Some(old.version),
    };
    let service = declare(client, message).await?;

    let out = Out::new(output);
    if out.is_json() {
        return out.json(&to_json(&service));
    }
    let spec = service.spec.unwrap_or_default();
    let detail = match spec.tcp_port {
        0 if spec.app.is_empty() => String::new(),
        0 => format!("; app {}", share(&spec)),
        port => format!("; apps reach it at {}.internal:{port}", service.name),
    };
    out.line(format!("outside service {} is at {}{detail}", service.name, addresses(&spec)))
}

/// Sends a declaration.
pub(crate) async fn declare(
    client: &Client,
    message: v1::SetOutsideRequest,
) -> anyhow::Result<v1::OutsideView> {
    let reply = OutsideClient::new(client.channel().await?).set(request(message)).await;
    Ok(reply.map_err(from_status)?.into_inner())
}

impl SetArguments {
    fn applied_to(&self, mut spec: v1::OutsideSpec) -> anyhow::Result<v1::OutsideSpec> {
        if !self.addresses.is_empty() {
            spec.addresses = self.addresses.iter().filter(|address| !address.is_empty()).cloned().collect();
        }
        spec.tcp_port = self.tcp_port.map_or(spec.tcp_port, u32::from);
        if !self.domains.is_empty() {
            // Replacing a route with options could open a restricted site.
            let old = Declaration::from(spec.clone()).check().into_iter().flatten();
            if routes_for(&old.map(|route| route.host).collect::<Vec<_>>()) != spec.routes {
                return Err(Failure::usage(
                    "the service's routes come from a file: change them with --routes",
                )
                .into());
            }
            spec.routes = routes_for(&self.domains);
        }

        spec.tls = (spec.tls || self.tls) && !self.no_tls;
        if self.no_tls {
            spec.tls_name.clear();
            spec.tls_ca.clear();
        }
        let keeps_app = self.app.as_ref().is_none_or(|app| *app == spec.app);
        spec.app_percent = self.app_percent.unwrap_or(if keeps_app { spec.app_percent } else { 0 });

        for (field, given) in [
            (&mut spec.routes, self.routes.as_deref().map(read).transpose()?),
            (&mut spec.tls_ca, self.tls_ca.as_deref().map(read).transpose()?),
            (&mut spec.tls_name, self.tls_name.clone()),
            (&mut spec.host_header, self.host_header.clone()),
            (&mut spec.health_path, self.health_path.clone()),
            (&mut spec.app, self.app.clone()),
            (&mut spec.node, self.node.clone()),
        ] {
            if let Some(given) = given {
                *field = given;
            }
        }
        Ok(spec)
    }
}

fn routes_for(domains: &[String]) -> String {
    let mut routes = String::new();
    for domain in domains.iter().filter(|domain| !domain.is_empty()) {
        let host = Value::from(domain.trim_end_matches('.').to_ascii_lowercase());
        routes += &format!("[[route]]\nhost = {host}\ntls = \"auto\"\n");
    }
    routes
}

fn read(path: &str) -> anyhow::Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    std::fs::read_to_string(path).with_context(|| format!("could not read {path}"))
}

/// The declared addresses. Those of a TCP service get their default ports, and their node.
fn addresses(spec: &v1::OutsideSpec) -> String {
    let listed = match Declaration::from(spec.clone()).parse_addresses() {
        Ok(parsed) if spec.tcp_port != 0 => parsed.iter().map(ToString::to_string).collect(),
        _ => spec.addresses.clone(),
    };
    let node = if spec.node.is_empty() { String::new() } else { format!(" on node {}", spec.node) };
    listed.join(", ") + &node
}

fn share(spec: &v1::OutsideSpec) -> String {
    if spec.app.is_empty() { "-".to_owned() } else { format!("{} gets {}%", spec.app, spec.app_percent) }
}

fn show_list(out: &Out, services: &[v1::OutsideView]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&json!({"services": services.iter().map(to_json).collect::<Vec<_>>()}));
    }
    if services.is_empty() {
        out.note("there are no outside services: see `nodectl ingress outside add --help`");
        return Ok(());
    }

    let mut table = Table::new(&["NAME", "ADDRESSES", "HEALTHY", "APP", "ROUTES"]);
    for service in services {
        let spec = service.spec.clone().unwrap_or_default();
        let healthy = service.servers.iter().filter(|server| server.healthy).count();
        let health = format!("{healthy}/{}", service.servers.len());
        let routes = if spec.tcp_port == 0 { service.routes.join(", ") } else { internal_url(service) };
        table.row(vec![
            Cell::toned(service.name.clone(), Tone::Bold),
            Cell::from(addresses(&spec)),
            if service.problems.is_empty() { Cell::from(health) } else { Cell::toned(health, Tone::Bad) },
            Cell::from(share(&spec)),
            Cell::from(routes),
        ]);
    }
    out.table(&table)
}

fn show(out: &Out, service: &v1::OutsideView) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&to_json(service));
    }

    let spec = service.spec.clone().unwrap_or_default();
    let tls = match (spec.tls, spec.tls_ca.is_empty()) {
        _ if spec.tcp_port != 0 => "",
        (false, _) => "off",
        (true, true) => "on",
        (true, false) => "on, with its own CA",
    };
    let healthy = service.servers.iter().filter(|server| server.healthy);
    let mut lines = vec![
        ("internal URL", internal_url(service)),
        ("addresses", addresses(&spec)),
        ("routes", service.routes.join(", ")),
        ("app", if spec.tcp_port == 0 { share(&spec) } else { String::new() }),
        ("TLS", tls.to_owned()),
        ("TLS name", spec.tls_name),
        ("Host header", spec.host_header),
        ("health path", spec.health_path),
    ];
    lines.extend(healthy.map(|server| ("healthy", server.address.clone())));
    lines.extend(service.problems.iter().map(|problem| ("failing", problem.clone())));
    lines.extend(service.warnings.iter().map(|warning| ("warning", warning.clone())));

    for (label, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
        out.line(format!("{label:<14}{}", plain(value)))?;
    }
    Ok(())
}

fn internal_url(service: &v1::OutsideView) -> String {
    match service.spec.as_ref().map_or(0, |spec| spec.tcp_port) {
        0 => format!("http://{}.internal", service.name),
        port => format!("tcp://{}.internal:{port}", service.name),
    }
}

fn to_json(service: &v1::OutsideView) -> Value {
    let server = |it: &v1::OutsideServer| json!({"address": it.address, "healthy": it.healthy});
    json!({
        "name": service.name,
        "tenant": service.tenant,
        "spec": service.spec.clone().map(Declaration::from),
        "routes": service.routes,
        "servers": service.servers.iter().map(server).collect::<Vec<_>>(),
        "problems": service.problems,
        "warnings": service.warnings,
    })
}
