//! `nodectl ingress`: the cluster domain, trusted proxies and the ACME configuration.

use super::cert::read_pem;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, OutputOnly, Table};
use clap::{Args, Subcommand, ValueHint};
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub enum IngressVerb {
    /// Show the current options
    #[command(after_help = "Example:\n  nodectl ingress show")]
    Show(OutputOnly),
    /// Change options on every node
    #[command(
        after_help = "Examples:\n  nodectl ingress set --domain apps.example.com --acme-email ops@example.com\n  \
        nodectl ingress set --trusted-proxies 10.0.1.0/24 --proxy-protocol on"
    )]
    Set(SetArguments),
    /// Restore the defaults of options
    #[command(after_help = "Example:\n  nodectl ingress unset domain")]
    Unset(UnsetArguments),
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// Serve each app at APP.DOMAIN
    #[arg(long)]
    domain: Option<String>,
    /// Certificates for APP.DOMAIN: auto, manual or off
    #[arg(long, value_name = "MODE")]
    domain_tls: Option<String>,
    /// Load balancers whose forwarding headers are kept; replaces the list
    #[arg(long, value_name = "CIDR,...")]
    trusted_proxies: Vec<String>,
    /// Accept PROXY protocol headers from trusted proxies
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on")]
    proxy_protocol: Option<String>,
    /// The ACME CA: letsencrypt, letsencrypt-staging or a directory URL
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// The contact address of the ACME account
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// The challenge type: auto, http-01 or tls-alpn-01
    #[arg(long, value_name = "TYPE")]
    acme_challenge: Option<String>,
    /// Extra root certificates (PEM) for connecting to a private ACME CA
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    acme_ca: Option<PathBuf>,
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
        IngressVerb::Show(args) => (args.output, None),
        IngressVerb::Set(args) => (args.output, Some(args.into_values()?)),
        IngressVerb::Unset(args) => {
            (args.output, Some(args.names.into_iter().map(|name| (name, String::new())).collect()))
        }
    };

    let mut ingress = client.ingress().await?;
    let reply = match changes {
        Some(values) => ingress.set_options(request(v1::IngressOptions { values })).await,
        None => ingress.get_options(request(v1::GetIngressOptionsRequest {})).await,
    };
    show(&Out::new(output), reply.map_err(from_status)?.into_inner().values)
}

impl SetArguments {
    fn into_values(self) -> anyhow::Result<BTreeMap<String, String>> {
        let roots = self.acme_ca.as_deref().map(read_pem).transpose()?;
        let given = [
            ("domain", self.domain),
            ("domain-tls", self.domain_tls),
            ("trusted-proxies", (!self.trusted_proxies.is_empty()).then(|| self.trusted_proxies.join(","))),
            ("proxy-protocol", self.proxy_protocol),
            ("acme-directory", self.acme_directory),
            ("acme-email", self.acme_email),
            ("acme-challenge", self.acme_challenge),
            ("acme-ca", roots.map(|pem| String::from_utf8_lossy(&pem).into_owned())),
        ];

        let values: BTreeMap<_, _> =
            given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        if values.is_empty() {
            return Err(Failure::usage("no option given").hint("see `nodectl ingress set --help`").into());
        }

        Ok(values)
    }
}

fn show(out: &Out, values: BTreeMap<String, String>) -> anyhow::Result<()> {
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
