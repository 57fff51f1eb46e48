//! `nodectl login` and the saved credentials: certificate, key and server addresses.

use super::enrol::{address, read_token};
use crate::cli::args::LoginArguments;
use crate::cli::failure::Failure;
use crate::cli::output::Out;
use crate::cli::views;
use crate::mesh::dial_pinned;
use crate::pki::{Credentials, Keyring, Kind, Request};
use crate::proto::v1;
use anyhow::Context;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// What `login` left.
pub struct Login {
    pub credentials: Credentials,
    pub addresses: Vec<String>,
    dir: PathBuf,
}

#[derive(Serialize, Deserialize, Default)]
struct Context_ {
    addresses: Vec<String>,
}

/// Where logins are kept: a folder of the user's own.
///
/// # Errors
/// There is no home folder.
fn folder() -> anyhow::Result<PathBuf> {
    let absolute =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| Path::is_absolute(path));
    if let Some(config) = absolute("XDG_CONFIG_HOME") {
        return Ok(config.join("nodectl"));
    }
    match absolute("HOME") {
        Some(home) => Ok(home.join(".config/nodectl")),
        None => Err(Failure::new("cannot store the login: HOME is not set").into()),
    }
}

/// The login of this user; `None` without one.
///
/// # Errors
/// It is damaged.
pub fn read() -> anyhow::Result<Option<Login>> {
    let Ok(folder) = folder() else { return Ok(None) };
    let dir = folder.join("login");
    if !dir.join("node.pem").exists() {
        return Ok(None);
    }
    let credentials =
        Keyring::open(&dir)?.credentials().context("the saved login is invalid: log in again")?;
    let text = std::fs::read_to_string(dir.join("context.toml")).unwrap_or_default();
    let context: Context_ = toml::from_str(&text).unwrap_or_default();
    Ok(Some(Login { credentials, addresses: context.addresses, dir }))
}

impl Login {
    /// Takes the place of the credentials that are about to expire.
    ///
    /// # Errors
    /// The disk's.
    pub fn renewed(&self, credentials: &Credentials) -> anyhow::Result<()> {
        Ok(Keyring::open(&self.dir)?.put_credentials(credentials)?)
    }
}

pub async fn login(args: LoginArguments) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let token = read_token(args.token)?;
    if token.kind != Kind::Operator {
        return Err(Failure::usage(format!(
            "cannot log in with a token for {}",
            match token.kind {
                Kind::Metrics | Kind::Push => token.kind.to_string(),
                kind => format!("joining a {kind}"),
            }
        ))
        .hint("create an operator token on a server: nodectl token create --kind operator")
        .into());
    }
    let address = address(&args.address)?;
    let request = Request::generate()?;
    let (channel, pinned) = dial_pinned(&address.to_string(), token.pin).await.map_err(|error| {
        Failure::new(error.to_string())
            .hint("check the address, that the node is up, and that the token has not expired")
    })?;
    let name = args.name.unwrap_or_else(|| std::env::var("USER").unwrap_or_default());
    let message = v1::LoginRequest {
        token_id: token.id.clone(),
        secret: bytes::Bytes::copy_from_slice(token.secret()),
        certificate_request: bytes::Bytes::copy_from_slice(request.der()),
        name,
    };
    let mut client = v1::access_client::AccessClient::new(channel);
    let reply = client.login(message).await.map_err(crate::cli::failure::from_status)?.into_inner();
    let (_, authority) = pinned.found().context("the server did not identify itself")?;
    let credentials = request.into_credentials(reply.certificate.to_vec().into(), authority)?;
    let mut addresses = vec![address.to_string()];
    addresses.extend(reply.servers.into_iter().flat_map(|server| server.addresses));
    let mut seen = std::collections::BTreeSet::new();
    addresses.retain(|address| seen.insert(address.clone()));
    let dir = folder()?.join("login");
    Keyring::open(&dir)?.put_credentials(&credentials)?;
    let text = toml::to_string(&Context_ { addresses: addresses.clone() })?;
    std::fs::write(dir.join("context.toml"), text)?;
    let cluster = format!("{:032x}", credentials.identity().cluster);
    if out.is_json() {
        return out.json(&views::LoggedIn { cluster_id: cluster, addresses });
    }
    out.line(format!("logged in to cluster {}; commands now use this cluster", &cluster[..8]))?;
    out.next("nodectl cluster status");
    Ok(())
}
