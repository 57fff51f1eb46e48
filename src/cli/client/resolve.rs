//! Resolves a server's host name. A static binary cannot load NSS modules, so this reads
//! /etc/hosts and /etc/resolv.conf itself.

use anyhow::Context;
use hickory_resolver::Resolver;
use hickory_resolver::config::{LookupIpStrategy, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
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
    // On its own thread, because callers may or may not be inside a runtime.
    let resolve =
        || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(look_up(host, port));
    let resolved = std::thread::scope(|scope| scope.spawn(resolve).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    resolved.with_context(|| format!("could not resolve {host}"))
}

async fn look_up(host: &str, port: u16) -> anyhow::Result<SocketAddr> {
    // Without a usable resolv.conf, /etc/hosts still applies.
    let hosts_only = |_| {
        Resolver::builder_with_config(
            ResolverConfig::from_parts(None, Vec::new(), Vec::new()),
            TokioRuntimeProvider::default(),
        )
    };
    let mut builder = Resolver::builder_tokio().unwrap_or_else(hosts_only);
    builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4thenIpv6;

    let found = match builder.build()?.lookup_ip(host).await {
        Err(error) if error.is_no_records_found() => anyhow::bail!("no such host"),
        found => found?,
    };
    let addresses: Vec<SocketAddr> = found.iter().map(|ip| SocketAddr::new(ip, port)).collect();
    for address in addresses.iter().filter(|_| addresses.len() > 1) {
        if probe::is_open(&[address.to_string()], PROBE_TIMEOUT).await {
            return Ok(*address);
        }
    }

    addresses.first().copied().context("it has no address")
}
