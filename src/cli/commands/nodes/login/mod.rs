//! `nodectl login`: exchanges a token or a sign-in for a client certificate, and saves it as a context.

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
use nodectl_pki::{Credentials, Kind, Request};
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
        required_unless_present = "oidc"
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

    let (credentials, mut addresses) = match args.token.filter(|_| !args.oidc) {
        Some(token) => with_token(&args.address, token, args.name).await?,
        None => oidc::sign_in(&args.address, args.ca.as_deref(), args.no_open).await?,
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

    let address = address(server)?;
    let request = Request::generate()?;
    let (channel, pinned) = dial_pinned(&address.to_string(), token.pin).await.map_err(|error| {
        Failure::new(error.to_string())
            .hint("check the address, that the node is up, and that the token has not expired")
    })?;

    let name = name.unwrap_or_else(|| std::env::var("USER").unwrap_or_default());
    let message = v1::LoginRequest {
        token_id: token.id.clone(),
        secret: bytes::Bytes::copy_from_slice(token.secret()),
        certificate_request: bytes::Bytes::copy_from_slice(request.der()),
        name,
    };

    let mut client = v1::access_client::AccessClient::new(channel);
    let reply = client.login(message).await.map_err(crate::failure::from_status)?.into_inner();
    let (_, authority) = pinned.found().context("the server did not identify itself")?;
    let credentials = request.into_credentials(reply.certificate.to_vec().into(), authority)?;
    let mut addresses = vec![address.to_string()];
    addresses.extend(reply.servers.into_iter().flat_map(|server| server.addresses));

    Ok((credentials, addresses))
}
