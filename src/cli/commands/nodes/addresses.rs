//! `nodectl node address`: shows or changes the local node's addresses and known servers.

use super::enrol::address_with;
use crate::client::address::PORT;
use crate::output::{Out, OutputArguments};
use clap::{Args, ValueHint};
use nodectl_model::edge::HttpsListen;
use serde::Serialize;
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct AddressArguments {
    /// Address advertised to other nodes
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Option<String>,
    /// Current address of any other server; the rest are discovered from it
    #[arg(long, value_name = "IP[:PORT]")]
    pub server: Option<String>,
    /// Listen address for the API and cluster traffic
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// HTTP listen address
    #[arg(long, value_name = "ADDR")]
    pub http: Option<SocketAddr>,
    /// HTTPS listen address, or off
    #[arg(long, value_name = "ADDR")]
    pub https: Option<HttpsListen>,
    /// Listen address for traffic from other nodes' proxies
    #[arg(long, value_name = "ADDR")]
    pub hop: Option<SocketAddr>,
    /// Data directory [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// The requested address changes.
#[derive(Debug)]
pub struct AddressOptions {
    pub data_dir: PathBuf,
    pub listen: Option<SocketAddr>,
    /// Port 0 selects the listen port.
    pub advertise: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
    pub https: Option<HttpsListen>,
    pub hop: Option<SocketAddr>,
    pub server: Option<SocketAddr>,
    output: OutputArguments,
}

pub fn options(args: AddressArguments) -> anyhow::Result<AddressOptions> {
    let data_dir = match args.data_dir {
        Some(data_dir) => data_dir,
        None => crate::client::address::default_data_dir()?,
    };

    let read = |text: Option<String>, port| text.map(|text| address_with(&text, port)).transpose();
    Ok(AddressOptions {
        data_dir: std::path::absolute(data_dir)?,
        listen: args.listen,
        advertise: read(args.advertise, 0)?,
        http: args.http,
        https: args.https,
        hop: args.hop,
        server: read(args.server, PORT)?,
        output: args.output,
    })
}

/// The node's current addresses.
#[derive(Debug, Serialize)]
pub struct AddressesHeld {
    pub node: String,
    pub listen: SocketAddr,
    pub advertise: SocketAddr,
    pub http: SocketAddr,
    pub https: HttpsListen,
    pub hop: SocketAddr,
    pub servers: Vec<String>,
}

/// # Errors
/// Standard output cannot be written.
pub fn held(options: &AddressOptions, held: &AddressesHeld) -> anyhow::Result<()> {
    let out = Out::new(options.output);
    if out.is_json() {
        return out.json(held);
    }

    out.line(&held.node)?;
    out.line(format!("  advertise address  {}", held.advertise))?;
    out.line(format!("  listen address     {} (proxy-to-proxy: {})", held.listen, held.hop))?;
    out.line(format!("  HTTP address       {}", held.http))?;
    if let Some(https) = held.https.address(held.http, HttpsListen::PORT) {
        out.line(format!("  and HTTPS on            {https}"))?;
    }
    match held.servers.as_slice() {
        [] => out.line("  no other known servers"),
        servers => out.line(format!("  known servers      {}", servers.join(", "))),
    }
}
