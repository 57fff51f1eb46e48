//! `nodectl login`: exchanges a token, a sign-in or a CI job's ID token for a client certificate, and saves it as a context.

mod id_token;
mod oidc;

use super::enrol::{address, read_token};
use crate::client::Client;
use crate::client::login::{Contexts, DEFAULT, LOCAL};
use crate::failure::Failure;
use crate::output::{Out, OutputArguments};
use crate::views;
use anyhow::Context;
use clap::Args;
use nodectl_pki::mesh::dial_pinned;
use nodectl_pki::{Credentials, Kind, Request, TrustName};
use nodectl_proto::v1;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct LoginArguments {
    /// A server of the cluster: a host name or IP address, with :PORT unless it is 7400. With --oidc, the dashboard's host
    pub address: String,
    /// Operator token from `init` or `user token add --kind operator`; `-` reads standard input
    #[arg(
        long,
        env = "NODECTL_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN",
        required_unless_present_any = ["oidc", "trust"]
    )]
    pub token: Option<String>,
    /// Sign in at the cluster's identity provider, with a browser on this machine or another
    #[arg(long, alias = "sso", conflicts_with = "name")]
    oidc: bool,
    /// With --oidc: only print the link
    #[arg(long, alias = "no-browser", requires = "oidc")]
    no_open: bool,
    /// With --oidc: extra root certificates (PEM) for the dashboard's host
    #[arg(long, value_name = "FILE", requires = "oidc", value_hint = clap::ValueHint::FilePath)]
    ca: Option<PathBuf>,
    /// Log a CI job in through a trust from `user trust add`, with its ID token: GitHub's, or $NODECTL_ID_TOKEN
    #[arg(long, value_name = "TRUST", conflicts_with_all = ["oidc", "name"])]
    trust: Option<String>,
    /// With --trust: the audience of the token that GitHub Actions issues [default: the trust's name]
    #[arg(long, value_name = "AUDIENCE", requires = "trust")]
    audience: Option<String>,
    /// Your name as recorded in events [default: $USER]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn login(args: LoginArguments, options: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let context = options.given_context().unwrap_or(DEFAULT);
    if context == LOCAL {
        return Err(Failure::usage("the context name local is reserved for this machine's node")
            .hint("choose another name with --context")
            .into());
    }

    let (credentials, mut addresses) = match (args.trust, args.token) {
        (Some(trust), _) => with_trust(&args.address, &trust, args.audience).await?,
        (None, Some(token)) if !args.oidc => with_token(&args.address, token, args.name).await?,
        (None, _) => oidc::sign_in(&args.address, args.ca.as_deref(), args.no_open).await?,
    };

    let mut seen = std::collections::BTreeSet::new();
    addresses.retain(|address| seen.insert(address.clone()));
    let tenant = Contexts::of_user().save(context, &credentials, &addresses, options.given_tenant())?;
    let cluster = format!("{:032x}", credentials.identity().cluster);
    if out.is_json() {
        return out.json(&views::LoggedIn { cluster_id: cluster, addresses });
    }

    let saved = if context == DEFAULT { String::new() } else { format!(" as context {context}") };
    let tenant = tenant.map(|tenant| format!(" and tenant {tenant}")).unwrap_or_default();
    out.line(format!(
        "logged in to cluster {}{saved}; commands now use this cluster{tenant}",
        &cluster[..8]
    ))?;
    out.next("nodectl cluster show");

    Ok(())
}

/// Returns the credentials, and the addresses of the cluster's API.
pub(super) async fn with_token(
    server: &str,
    token: String,
    name: Option<String>,
) -> anyhow::Result<(Credentials, Vec<String>)> {
    let token = read_token(token)?;
    if token.kind != Kind::Operator {
        return Err(Failure::usage(format!(
            "cannot log in with a token for {}",
            match token.kind {
                Kind::Metrics | Kind::Push => token.kind.to_string(),
                kind => format!("joining a {kind}"),
            }
        ))
        .hint("create an operator token on a server: nodectl user token add --kind operator --role ROLE")
        .into());
    }

    let message = v1::LoginRequest {
        token_id: token.id.clone(),
        secret: bytes::Bytes::copy_from_slice(token.secret()),
        name: name.unwrap_or_else(|| std::env::var("USER").unwrap_or_default()),
        ..Default::default()
    };
    send(server, token.pin, message).await
}

async fn with_trust(
    server: &str,
    trust: &str,
    audience: Option<String>,
) -> anyhow::Result<(Credentials, Vec<String>)> {
    let name = trust.parse::<TrustName>().map_err(|error| Failure::usage(error.to_string()))?;
    let id_token = id_token::of_job(&audience.unwrap_or_else(|| name.to_string())).await?;
    let message = v1::LoginRequest { token_id: name.id, id_token: id_token.into(), ..Default::default() };
    send(server, name.pin, message).await
}

/// Sends the proof in `message` with a new key, once the server has shown the CA that `pin` names.
async fn send(
    server: &str,
    pin: [u8; 32],
    mut message: v1::LoginRequest,
) -> anyhow::Result<(Credentials, Vec<String>)> {
    let address = address(server)?;
    let request = Request::generate()?;
    message.certificate_request = bytes::Bytes::copy_from_slice(request.der());
    let (channel, pinned) = dial_pinned(&address.to_string(), pin).await.map_err(|error| {
        Failure::new(error.to_string())
            .hint("check the address, that the node is up, and that the token has not expired")
    })?;

    let mut client = v1::access_client::AccessClient::new(channel);
    let reply = client.login(message).await.map_err(crate::failure::from_status)?.into_inner();
    let (_, authority) = pinned.found().context("the server did not identify itself")?;
    let credentials = request.into_credentials(reply.certificate.to_vec().into(), authority)?;
    let mut addresses = vec![address.to_string()];
    addresses.extend(reply.servers.into_iter().flat_map(|server| server.addresses));

    Ok((credentials, addresses))
}
