//! Changes a stopped node's addresses and known servers, for example after a move to another
//! network.

use super::data_dir::DataDir;
use super::settings::{Settings, listen_address};
use anyhow::{Context, bail};
use nodectl_model::edge::HttpsListen;
use std::net::SocketAddr;
use std::path::Path;

/// The addresses to change; `None` keeps the current value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewAddresses {
    pub listen: Option<SocketAddr>,
    /// Port 0 means the listen port.
    pub advertise: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
    pub https: Option<HttpsListen>,
    pub hop: Option<SocketAddr>,
    /// The current address of any server. The server identifies itself on connection and supplies the others'
    /// addresses.
    pub server: Option<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    pub name: String,
    pub listen: SocketAddr,
    pub advertise: SocketAddr,
    pub http: SocketAddr,
    pub https: HttpsListen,
    pub hop: SocketAddr,
    /// Known server addresses, most likely first.
    pub servers: Vec<String>,
}

/// Changes the addresses of the node in `data_dir` and returns them. The node may be running only if nothing
/// is to be changed.
///
/// # Errors
/// The directory holds no cluster node, the node is running, or an I/O error.
pub fn addresses(data_dir: &Path, new: &NewAddresses) -> anyhow::Result<Addresses> {
    if !Settings::is_there(data_dir) {
        bail!("{} is not a cluster node's data directory: specify one with --data-dir", data_dir.display());
    }
    if *new == NewAddresses::default() {
        return Ok(addresses_in(&Settings::read(data_dir)?));
    }

    let dir = DataDir::open(data_dir).context("stop the node before changing its addresses")?;
    let mut settings = Settings::read(&dir.path)?;
    change(&mut settings, new)?;
    settings.write(&dir.path)?;

    Ok(addresses_in(&settings))
}

fn change(settings: &mut Settings, new: &NewAddresses) -> anyhow::Result<()> {
    settings.listen = new.listen.unwrap_or(settings.listen);
    if let Some(mut advertise) = new.advertise {
        if advertise.port() == 0 {
            advertise.set_port(settings.listen.port());
        }
        settings.advertise = advertise;
    }

    settings.http = new.http.unwrap_or(settings.http);
    settings.https = new.https.unwrap_or(settings.https);
    settings.hop = listen_address(new.hop.unwrap_or(settings.hop), settings.advertise);
    settings.listen = listen_address(settings.listen, settings.advertise);

    let Some(server) = new.server else { return Ok(()) };
    if server == settings.advertise {
        bail!("{server} is this node's own address: specify another server");
    }
    if settings.servers.is_empty() {
        bail!("this node is the only known server, so there is no other server address to change");
    }

    // Try the address for every server: authentication succeeds only for the one that is really there.
    for known in settings.servers.values_mut() {
        known.retain(|address| *address != server.to_string());
        known.insert(0, server.to_string());
    }

    Ok(())
}

fn addresses_in(settings: &Settings) -> Addresses {
    let mut servers: Vec<String> = Vec::new();
    for address in settings.servers.values().flatten() {
        if !servers.contains(address) {
            servers.push(address.clone());
        }
    }

    Addresses {
        name: settings.name.clone(),
        listen: settings.listen,
        advertise: settings.advertise,
        http: settings.http,
        https: settings.https,
        hop: settings.hop,
        servers,
    }
}
