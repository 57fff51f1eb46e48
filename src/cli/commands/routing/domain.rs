//! `nodectl domain`: an app's hosts, with their certificates and DNS records.

use super::reachability::{self, Site};
use crate::client::{Client, request, request_within};
use crate::commands::apps::edit::EditArguments;
use crate::commands::deployments::deploy::DEPLOY_WITHIN;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, plain};
use crate::target::parse_app;
use clap::{Args, Subcommand};
use nodectl_proto::v1::{self, DomainRequest, ListDomainsRequest};
use serde::Serialize;
use std::collections::BTreeSet;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum DomainVerb {
    /// Serve an app at a domain, with HTTPS, and check its DNS record
    #[command(
        long_about = "Serve an app at a domain, and check where the name points. The domain gets the routes of \
         the app's first domain, with their access restrictions. Its certificate is ordered automatically, \
         unless an uploaded one covers it.",
        after_help = "Examples:\n  nodectl domain add shop.example.com www.shop.example.com -a shop\n  \
        nodectl domain add api.example.com --process api\n  nodectl domain add shop.lan --tls off"
    )]
    Add(AddArguments),
    /// Remove a domain and all its routes from an app
    #[command(alias = "remove", after_help = "Example:\n  nodectl domain rm old.example.com -a shop")]
    Rm(RemoveArguments),
    /// List domains, with their certificates and where they point
    #[command(after_help = "Examples:\n  nodectl domain ls\n  nodectl domain ls -a shop")]
    Ls(ListArguments),
}

#[derive(Args, Debug)]
pub struct AddArguments {
    /// A host name, or a URL with one
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// The process that serves it [default: the main process]
    #[arg(long, value_parser = crate::target::parse_process)]
    process: Option<String>,
    /// The source of its certificate [default: auto, or manual if an uploaded one covers it]
    #[arg(long, value_parser = ["auto", "manual", "off"])]
    tls: Option<String>,
    #[command(flatten)]
    edit: EditArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    /// A host name, or a URL with one
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    #[command(flatten)]
    edit: EditArguments,
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Only this host, or the domains of the app of this name
    #[arg(value_name = "HOST")]
    filter: Option<String>,
    /// Only the domains of this app
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct DomainList {
    domains: Vec<DomainView>,
}

#[derive(Serialize)]
pub struct DomainView {
    host: String,
    app: String,
    url: String,
    processes: Vec<String>,
    tls: String,
    certificate: String,
    dns: String,
    addresses: Vec<String>,
    advice: String,
}

impl From<v1::DomainView> for DomainView {
    fn from(view: v1::DomainView) -> Self {
        let v1::DomainView { host, app, url, processes, tls, certificate, dns, addresses, advice } = view;
        Self { host, app, url, processes, tls, certificate, dns, addresses, advice }
    }
}

pub async fn run(verb: DomainVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        DomainVerb::Add(AddArguments { hosts, process, tls, edit }) => {
            let (out, app) = edit.begin()?;
            let (process, tls, options) =
                (process.unwrap_or_default(), tls.unwrap_or_default(), Some(edit.options()));
            let message = DomainRequest { tenant: String::new(), app, hosts, process, tls, options };
            let mut edits = client.edits().await?;

            let mut sites = BTreeSet::new();
            let call = async {
                let reply = edits.add_domain(request_within(message, DEPLOY_WITHIN)).await;
                reply.inspect(|reply| sites = resolving_sites(&reply.get_ref().domains))
            };
            let code = edit.finish(&out, &client, call).await?;
            reachability::check(&out, sites).await;
            Ok(code)
        }
        DomainVerb::Rm(RemoveArguments { hosts, edit }) => {
            let (out, app) = edit.begin()?;
            let message =
                DomainRequest { app, hosts, options: Some(edit.options()), ..DomainRequest::default() };
            let mut edits = client.edits().await?;
            edit.finish(&out, &client, edits.remove_domain(request_within(message, DEPLOY_WITHIN))).await
        }
        DomainVerb::Ls(args) => list(args, client).await.map(|()| ExitCode::SUCCESS),
    }
}

/// The server has already given advice about a name that does not resolve.
fn resolving_sites(domains: &[v1::DomainView]) -> BTreeSet<Site> {
    let resolving = domains.iter().filter(|domain| matches!(domain.dns.as_str(), "ok" | "elsewhere"));
    resolving.filter_map(|domain| Site::of_url(&domain.url)).collect()
}

async fn list(args: ListArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let (app, host) = match args.filter {
        Some(name) if args.app.is_none() && parse_app(&name).is_ok() => (Some(name), None),
        host => (args.app, host),
    };
    // The filter may be a URL, of which one part is the host.
    let lower = host.as_deref().map(str::to_lowercase);
    let parts = lower.iter().flat_map(|text| text.split(['/', ':']));
    let hosts: Vec<String> = parts.map(|part| part.trim_end_matches('.').to_owned()).collect();
    let message =
        ListDomainsRequest { tenant: String::new(), app: app.unwrap_or_default(), check_dns: true, hosts };
    let reply = client.edits().await?.list_domains(request(message)).await.map_err(from_status)?;

    let domains = reply.into_inner().domains;
    if let Some(written) = host
        && domains.is_empty()
    {
        let message = format!("no app has the domain {}", plain(&written));
        return Err(Failure::new(message).hint("see `nodectl domain ls`").into());
    }
    if out.is_json() {
        return out.json(&DomainList { domains: domains.into_iter().map(DomainView::from).collect() });
    }
    if domains.is_empty() {
        out.line("no domains")?;
        out.next("nodectl domain add HOST -a APP");
        return Ok(());
    }

    let mut table = Table::new(&["DOMAIN", "APP", "PROCESS", "HTTPS", "DNS"]);
    for domain in &domains {
        let https = if domain.certificate.is_empty() { "off" } else { domain.certificate.as_str() };
        let tone = |is_good: bool| if is_good { Tone::Plain } else { Tone::Warn };
        table.row(vec![
            Cell::toned(domain.host.as_str(), Tone::Bold),
            domain.app.as_str().into(),
            domain.processes.join(", ").into(),
            Cell::toned(https, tone(matches!(https, "off" | "valid"))),
            Cell::toned(domain.dns.as_str(), tone(domain.dns == "ok")),
        ]);
    }
    out.table(&table)?;

    domains
        .iter()
        .filter(|domain| !domain.advice.is_empty())
        .for_each(|domain| out.note(plain(&domain.advice)));
    if domains.iter().any(|domain| !matches!(domain.certificate.as_str(), "" | "valid")) {
        out.next("nodectl ingress cert ls");
    }
    Ok(())
}
