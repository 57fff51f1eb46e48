//! `nodectl ingress dns`: the DNS provider, and the webhook that is told which nodes take clients.

pub(crate) mod departure;
mod secret;
mod status;

use super::cert::read_pem;
use crate::client::{Channel, Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, OutputOnly, units};
use clap::{Args, Subcommand, ValueEnum, ValueHint};
use nodectl_proto::v1::{self, dns_client::DnsClient};
use secret::TsigKey;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A working provider has its first records well within this time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Subcommand, Debug)]
pub enum DnsVerb {
    /// Choose the provider, for wildcard certificates and records that follow the healthy nodes
    #[command(
        after_help = "Examples:\n  nodectl ingress dns set rfc2136 --server ns1.example.com --secret-file tsig.key\n  \
        nodectl ingress dns set cloudflare --zone example.com < token\n  \
        nodectl ingress dns set webhook --url https://dns.example.com/nodectl"
    )]
    Set(Box<SetArguments>),
    /// Show the provider, its records and the nodes' public addresses
    #[command(alias = "ls", after_help = "Example:\n  nodectl ingress dns show")]
    Show(OutputOnly),
    /// Forget the provider; its records stay in the zone
    #[command(after_help = "Example:\n  nodectl ingress dns rm")]
    Rm(OutputOnly),
    /// Tell an outside load balancer which nodes take clients
    #[command(subcommand)]
    Notify(NotifyVerb),
}

#[derive(Subcommand, Debug)]
pub enum NotifyVerb {
    /// Send every change of the nodes and floating addresses to a webhook
    #[command(after_help = "Example:\n  nodectl ingress dns notify set https://lb.example.com/nodectl")]
    Set(NotifyArguments),
    /// Stop sending changes
    #[command(after_help = "Example:\n  nodectl ingress dns notify rm")]
    Rm(OutputOnly),
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Dynamic updates with TSIG: BIND, Knot, PowerDNS and others
    #[value(name = "rfc2136")]
    Rfc2136,
    /// Cloudflare's API, with a token
    Cloudflare,
    /// Signed requests to a service of your own
    Webhook,
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// The kind of provider
    #[arg(ignore_case = true)]
    provider: Kind,
    /// rfc2136: the primary name server
    #[arg(long, value_name = "HOST[:PORT]")]
    server: Option<String>,
    /// rfc2136: the name of the TSIG key [default: from the key file]
    #[arg(long, value_name = "NAME")]
    key_name: Option<String>,
    /// rfc2136: the algorithm of the TSIG key [default: from the key file, else hmac-sha256]
    #[arg(long, value_name = "NAME")]
    algorithm: Option<String>,
    /// The webhook, or another address of Cloudflare's API
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// A domain in which the cluster may write records (repeatable) [default: the cluster domain]
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',')]
    zone: Vec<String>,
    /// Let a tenant's routes use the provider at and below a domain (repeatable)
    #[arg(long, value_name = "TENANT=DOMAIN")]
    tenant_domain: Vec<String>,
    /// The TTL of the records [default: 30s; Cloudflare: 60s]
    #[arg(long, value_name = "DURATION", value_parser = seconds_or_duration)]
    ttl: Option<Duration>,
    /// Only answer dns-01 challenges, and write no A or AAAA records
    #[arg(long)]
    no_records: bool,
    /// The time that a challenge needs to reach all name servers [default: ask them with rfc2136, else 10s]
    #[arg(long, value_name = "DURATION", value_parser = seconds_or_duration)]
    propagation_delay: Option<Duration>,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Args, Debug)]
pub struct NotifyArguments {
    /// The webhook
    url: String,
    #[command(flatten)]
    common: CommonArguments,
}

#[derive(Args, Debug)]
struct CommonArguments {
    /// The TSIG key, API token or signing key [default: standard input; a new key for a webhook]
    #[arg(long, alias = "key-file", alias = "token-file", value_name = "FILE", value_hint = ValueHint::FilePath)]
    secret_file: Option<PathBuf>,
    /// Trust this certificate or CA (PEM) for HTTPS
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
    /// Store the settings even if the other side is unreachable or refuses
    #[arg(long)]
    no_check: bool,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: DnsVerb, client: Client) -> anyhow::Result<()> {
    let empty = || request(v1::DnsRequest {});
    let (output, new_key, reply) = match verb {
        DnsVerb::Show(args) => (args.output, None, connect(&client).await?.status(empty()).await),
        DnsVerb::Rm(args) => (args.output, None, connect(&client).await?.unset(empty()).await),
        DnsVerb::Notify(NotifyVerb::Rm(args)) => {
            (args.output, None, connect(&client).await?.unset_notify(empty()).await)
        }
        DnsVerb::Set(args) => {
            let (message, new_key) = args.to_request()?;
            connect(&client).await?.set(request(message)).await.map_err(from_status)?;
            (args.common.output, new_key, settled(&client).await?)
        }
        DnsVerb::Notify(NotifyVerb::Set(NotifyArguments { url, common })) => {
            let (secret, new_key) = secret::signing_key(common.secret_file.as_deref())?;
            let ca_pem = read_roots(common.ca.as_deref())?;
            let message = v1::SetDnsNotifyRequest { url, secret, ca_pem, skips_check: common.no_check };
            connect(&client).await?.set_notify(request(message)).await.map_err(from_status)?;
            (common.output, new_key, settled(&client).await?)
        }
    };

    status::show(&Out::new(output), reply.map_err(from_status)?.into_inner(), new_key)
}

async fn connect(client: &Client) -> anyhow::Result<DnsClient<Channel>> {
    Ok(DnsClient::new(client.channel().await?))
}

/// The status once the leader has acted on new settings, or after a few seconds.
async fn settled(client: &Client) -> anyhow::Result<Result<tonic::Response<v1::DnsStatus>, tonic::Status>> {
    let (mut dns, began) = (connect(client).await?, Instant::now());
    loop {
        tokio::time::sleep(POLL_INTERVAL * 2).await;
        let reply = dns.status(request(v1::DnsRequest {})).await;
        if !reply.as_ref().is_ok_and(|reply| status::is_pending(reply.get_ref()))
            || began.elapsed() > SETTLE_TIMEOUT
        {
            return Ok(reply);
        }
    }
}

impl SetArguments {
    /// Also returns the signing key, if it is new.
    fn to_request(&self) -> anyhow::Result<(v1::SetDnsRequest, Option<String>)> {
        self.check_flags()?;
        let file = self.common.secret_file.as_deref();
        let (mut key, mut new_key) = (TsigKey::default(), None);
        match self.provider {
            Kind::Rfc2136 => {
                key = TsigKey::parse(&secret::read(file, "TSIG key")?, self.key_name.as_deref())?
            }
            Kind::Cloudflare => key.secret = secret::api_token(&secret::read(file, "API token")?),
            Kind::Webhook => (key.secret, new_key) = secret::signing_key(file)?,
        }

        let provider = self.provider.to_possible_value().map(|value| value.get_name().to_owned());
        let message = v1::SetDnsRequest {
            provider: provider.unwrap_or_default(),
            endpoint: self.server.clone().or_else(|| self.url.clone()).unwrap_or_default(),
            secret: key.secret,
            key_name: key.name,
            algorithm: self.algorithm.clone().unwrap_or(key.algorithm),
            zones: self.zone.clone(),
            tenant_domains: self
                .tenant_domain
                .iter()
                .map(|it| tenant_domain(it))
                .collect::<Result<_, _>>()?,
            ttl_s: self.ttl.map(|ttl| u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX)),
            skips_records: self.no_records,
            propagation_ms: self
                .propagation_delay
                .map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
            ca_pem: read_roots(self.common.ca.as_deref())?,
            skips_check: self.common.no_check,
        };
        Ok((message, new_key))
    }

    fn check_flags(&self) -> Result<(), Failure> {
        let has_tsig_flag = self.server.is_some() || self.key_name.is_some() || self.algorithm.is_some();
        Err(Failure::usage(match self.provider {
            Kind::Rfc2136 if self.server.is_none() => {
                "rfc2136 needs --server, the zone's primary name server"
            }
            Kind::Rfc2136 if self.url.is_some() || self.common.ca.is_some() => {
                "--url and --ca do not apply to rfc2136"
            }
            Kind::Cloudflare | Kind::Webhook if has_tsig_flag => {
                "--server, --key-name and --algorithm apply only to rfc2136"
            }
            Kind::Webhook if self.url.is_none() => "a webhook needs --url",
            _ => return Ok(()),
        }))
    }
}

fn tenant_domain(text: &str) -> Result<(String, String), Failure> {
    let (tenant, domain) = text.split_once('=').ok_or_else(|| {
        Failure::usage(format!(
            "invalid --tenant-domain {text:?}: use TENANT=DOMAIN, such as billing=pay.example.com"
        ))
    })?;
    Ok((domain.to_owned(), tenant.to_owned()))
}

fn read_roots(file: Option<&Path>) -> anyhow::Result<String> {
    let pem = file.map(read_pem).transpose()?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&pem).into_owned())
}

/// Zone files give a TTL as a bare number of seconds.
fn seconds_or_duration(text: &str) -> Result<Duration, String> {
    text.parse().map(Duration::from_secs).or_else(|_| units::read_duration(text))
}
