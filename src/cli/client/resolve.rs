//! Resolves a server's host name to an address that accepts connections.

use anyhow::Context;
use nodectl_base::outbound::names;
use nodectl_pki::mesh::probe;
use std::net::SocketAddr;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Splits `HOST` or `HOST:PORT`; `None` if the text is no host name.
pub fn host_and_port(text: &str, default_port: u16) -> Option<(&str, u16)> {
    let bare = text.trim_start_matches("https://").trim_end_matches('/');
    let (host, port) = match bare.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (bare, default_port),
    };
    let is_name = host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        && host.contains(|c: char| c.is_ascii_alphabetic());
    is_name.then_some((host, port))
}

/// The first of the host's addresses that accepts connections, or else simply the first.
pub fn server(host: &str, port: u16) -> anyhow::Result<SocketAddr> {
    let resolved = wait_for(async {
        let found = names::resolve(host).await?;
        choose(found.into_iter().map(|ip| SocketAddr::new(ip, port)).collect()).await
    });
    resolved.with_context(|| format!("could not resolve {host}"))
}

/// As [`server`], for a list of addresses.
pub(crate) fn first_open(addresses: Vec<SocketAddr>) -> anyhow::Result<SocketAddr> {
    wait_for(choose(addresses))
}

/// Uses its own thread, because callers may or may not be inside a runtime.
fn wait_for(search: impl Future<Output = anyhow::Result<SocketAddr>> + Send) -> anyhow::Result<SocketAddr> {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(search);
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn choose(addresses: Vec<SocketAddr>) -> anyhow::Result<SocketAddr> {
    if addresses.len() > 1 {
        for address in &addresses {
            if probe::is_open(&[address.to_string()], PROBE_TIMEOUT).await {
                return Ok(*address);
            }
        }
    }

    addresses.first().copied().context("it has no address")
}
