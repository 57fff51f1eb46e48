//! `nodectl ingress`: the cluster domain, trusted proxies and the ACME configuration.

use super::cert::read_pem;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, OutputOnly, Table, plain, print_warnings};
use crate::terminal;
use anyhow::Context;
use clap::{Args, Subcommand, ValueHint};
use nodectl_model::ingress::options::EAB_KEY;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

/// An HMAC key has about a hundred characters.
const EAB_KEY_BYTES_MAX: u64 = 4096;

#[derive(Subcommand, Debug)]
pub enum IngressVerb {
    /// Show the current options
    #[command(after_help = "Example:\n  nodectl ingress show")]
    Show(OutputOnly),
    /// Change options on every node
    #[command(
        after_help = "Examples:\n  nodectl ingress set --domain apps.example.com --acme-email ops@example.com\n  \
        nodectl ingress set --trusted-proxies 10.0.1.0/24 --proxy-protocol on\n  \
        nodectl ingress set --acme-directory https://acme.example.com/directory --acme-eab-kid kid-1 < eab.key"
    )]
    Set(Box<SetArguments>),
    /// Restore the defaults of options
    #[command(after_help = "Example:\n  nodectl ingress unset domain")]
    Unset(UnsetArguments),
    /// Keep a load balancer's file of the nodes that take clients
    #[command(
        long_about = "Keep a file with the nodes that take clients, as an upstream of nginx, a backend of HAProxy or a \
        director of Varnish, and run a command after each change. It runs until it is stopped. While the list is \
        unknown or would be empty, the file stays as it is.",
        after_help = "Example:\n  nodectl ingress backends nginx /etc/nginx/conf.d/nodectl.conf --reload 'nginx -s reload'"
    )]
    Backends(super::backends::BackendsArguments),
    /// Block abusive clients by address
    #[command(subcommand)]
    Block(super::block::BlockVerb),
    /// List routing rules, or explain where a URL goes
    #[command(subcommand)]
    Route(super::route::RouteVerb),
    /// Manage HTTPS certificates
    #[command(subcommand)]
    Cert(super::cert::CertVerb),
    /// Keep DNS at the healthy nodes, and get wildcard certificates
    #[command(subcommand)]
    Dns(super::dns::DnsVerb),
    /// Manage floating addresses, which follow a healthy node
    #[command(subcommand)]
    Address(super::address::AddressVerb),
    /// Route requests and connections to servers outside the cluster
    #[command(subcommand)]
    Outside(Box<super::outside::OutsideVerb>),
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// Serve each app at APP.DOMAIN
    #[arg(long)]
    domain: Option<String>,
    /// Certificates for APP.DOMAIN: auto, manual or off
    #[arg(long, value_name = "MODE")]
    domain_tls: Option<String>,
    /// Serve the dashboard at this host name, over HTTPS
    #[arg(long, value_name = "HOST")]
    dashboard_host: Option<String>,
    /// Certificate for the dashboard's host: auto or manual
    #[arg(long, value_name = "MODE")]
    dashboard_tls: Option<String>,
    /// Load balancers whose forwarding headers are kept; replaces the list
    #[arg(long, value_name = "CIDR,...")]
    trusted_proxies: Vec<String>,
    /// IP addresses of a load balancer for the API, to name in its certificate; replaces the list
    #[arg(long, value_name = "IP,...")]
    api_addresses: Vec<String>,
    /// Accept PROXY protocol headers from trusted proxies
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on")]
    proxy_protocol: Option<String>,
    /// The ACME CA: letsencrypt, letsencrypt-staging or a directory URL
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// The contact address of the ACME account
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// The challenge type: auto, http-01, tls-alpn-01 or dns-01
    #[arg(long, value_name = "TYPE")]
    acme_challenge: Option<String>,
    /// Extra root certificates (PEM) for connecting to a private ACME CA
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    acme_ca: Option<PathBuf>,
    /// The CA's certificate profile, such as shortlived
    #[arg(long, value_name = "NAME")]
    acme_profile: Option<String>,
    /// The key id of an external account binding; its key is prompted for or read from standard input
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    acme_eab_kid: Option<String>,
    /// Read the key of the external account binding from a file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    acme_eab_key_file: Option<PathBuf>,
    /// New on-demand names per tenant and hour
    #[arg(long, value_name = "NUMBER")]
    on_demand_rate: Option<String>,
    // Other ACME clients have such a flag. It is parsed only to explain the alternative.
    #[arg(long, hide = true, allow_hyphen_values = true)]
    acme_eab_key: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct UnsetArguments {
    /// Names as shown by `nodectl ingress show`
    #[arg(required = true, value_name = "OPTION")]
    names: Vec<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: IngressVerb, client: Client) -> anyhow::Result<()> {
    let (output, changes) = match verb {
        IngressVerb::Backends(args) => return super::backends::run(args, client).await,
        IngressVerb::Block(verb) => return super::block::run(verb, client).await,
        IngressVerb::Route(verb) => return super::route::run(verb, client).await,
        IngressVerb::Cert(verb) => return super::cert::run(verb, client).await,
        IngressVerb::Dns(verb) => return super::dns::run(verb, client).await,
        IngressVerb::Address(verb) => return super::address::run(verb, client).await,
        IngressVerb::Outside(verb) => return super::outside::run(*verb, client).await,
        IngressVerb::Show(args) => (args.output, None),
        IngressVerb::Set(args) => (args.output, Some(args.into_values()?)),
        IngressVerb::Unset(args) => {
            (args.output, Some(args.names.into_iter().map(|name| (name, String::new())).collect()))
        }
    };

    let mut ingress = client.ingress().await?;
    let reply = match changes {
        Some(values) => {
            ingress.set_options(request(v1::IngressOptions { values, ..Default::default() })).await
        }
        None => ingress.get_options(request(v1::GetIngressOptionsRequest {})).await,
    };
    show(&Out::new(output), reply.map_err(from_status)?.into_inner())
}

impl SetArguments {
    fn into_values(self) -> anyhow::Result<BTreeMap<String, String>> {
        let roots = self.acme_ca.as_deref().map(read_pem).transpose()?;
        if self.acme_eab_key.is_some() {
            let failure = Failure::usage("a key in an argument is visible to other users of this machine");
            return Err(failure.hint("nodectl ingress set --acme-eab-kid ID < eab.key").into());
        }
        let key_file = self.acme_eab_key_file.as_deref();
        let needs_key = key_file.is_some() || self.acme_eab_kid.as_ref().is_some_and(|id| !id.is_empty());
        let eab_key = needs_key.then(|| read_eab_key(key_file)).transpose()?;

        let given = [
            ("domain", self.domain),
            ("domain-tls", self.domain_tls),
            ("dashboard-host", self.dashboard_host),
            ("dashboard-tls", self.dashboard_tls),
            ("trusted-proxies", (!self.trusted_proxies.is_empty()).then(|| self.trusted_proxies.join(","))),
            ("api-addresses", (!self.api_addresses.is_empty()).then(|| self.api_addresses.join(","))),
            ("proxy-protocol", self.proxy_protocol),
            ("acme-directory", self.acme_directory),
            ("acme-email", self.acme_email),
            ("acme-challenge", self.acme_challenge),
            ("acme-ca", roots.map(|pem| String::from_utf8_lossy(&pem).into_owned())),
            ("acme-profile", self.acme_profile),
            ("acme-eab-kid", self.acme_eab_kid),
            ("on-demand-rate", self.on_demand_rate),
            (EAB_KEY, eab_key),
        ];

        let values: BTreeMap<_, _> =
            given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        if values.is_empty() {
            return Err(Failure::usage("no option given").hint("see `nodectl ingress set --help`").into());
        }

        Ok(values)
    }
}

/// Reads the key from `file`, else from a prompt or standard input.
fn read_eab_key(file: Option<&Path>) -> anyhow::Result<String> {
    let read = |input: &mut dyn Read| {
        let mut bytes = Vec::new();
        input.take(EAB_KEY_BYTES_MAX + 1).read_to_end(&mut bytes).map(|_| bytes)
    };
    let bytes = match file.filter(|path| *path != Path::new("-")) {
        Some(path) => std::fs::File::open(path)
            .and_then(|mut file| read(&mut file))
            .with_context(|| format!("could not read {}", path.display()))?,
        None if io::stdin().is_terminal() => terminal::EchoGuard::enter()?.read("HMAC key (not shown): ")?,
        None => read(&mut io::stdin()).context("could not read the key")?,
    };

    let key = String::from_utf8_lossy(&bytes).trim().to_owned();
    let problem = match bytes.len() as u64 {
        _ if key.is_empty() => "is empty".to_owned(),
        ..=EAB_KEY_BYTES_MAX => return Ok(key),
        _ => format!("is larger than the limit of {EAB_KEY_BYTES_MAX} bytes"),
    };
    let failure = Failure::usage(format!("the key of the external account {problem}"));
    Err(failure.hint("pass it on standard input, or with --acme-eab-key-file FILE").into())
}

fn show(out: &Out, options: v1::IngressOptions) -> anyhow::Result<()> {
    let v1::IngressOptions { mut values, acme_account_url, warnings, .. } = options;
    values.insert("acme-account-url".to_owned(), plain(&acme_account_url));
    print_warnings(&warnings);

    if out.is_json() {
        let field =
            |(name, value): (String, String)| (name.replace('-', "_"), (!value.is_empty()).then_some(value));
        return out.json(&values.into_iter().map(field).collect::<BTreeMap<_, _>>());
    }

    let mut table = Table::new(&["OPTION", "VALUE"]);
    for (name, value) in values {
        let value = match name.as_str() {
            _ if value.is_empty() => "-".to_owned(),
            "acme-ca" => "custom roots (shown by -o json)".to_owned(),
            _ => value,
        };
        table.row(vec![name.into(), value.into()]);
    }

    out.table(&table)
}
