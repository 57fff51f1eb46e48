//! Downloads for `ADD URL`. The node makes the request, so it refuses the addresses that its
//! firewall hides from containers: its own, those of other containers, and those of cloud metadata
//! services.

use nodectl_base::outbound;
use nodectl_build::executor::{Failure, Result, fail};
use nodectl_model::routes::internal;
use reqwest::{Response, Url};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

const REDIRECTS_MAX: usize = 10;
const BRIDGE_PREFIX: &str = "ndctl-";
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes to `file` with blocking calls, so it must run on the build's own thread.
pub(super) async fn download(url: &str, file: &Path, max_bytes: u64) -> Result<()> {
    let mut response = follow_redirects(Url::parse(url).map_err(failure)?).await?;
    if !response.status().is_success() {
        fail!("the server answered {}", response.status());
    }

    let (mut file, mut size_bytes) = (std::fs::File::create_new(file)?, 0);
    while let Some(chunk) = response.chunk().await.map_err(failure)? {
        size_bytes += chunk.len() as u64;
        if size_bytes > max_bytes {
            fail!("the file exceeds the disk limit; raise it with --disk");
        }
        file.write_all(&chunk)?;
    }

    Ok(())
}

async fn follow_redirects(mut url: Url) -> Result<Response> {
    for _ in 0..=REDIRECTS_MAX {
        let response = get(&url).await?;
        match response.headers().get(http::header::LOCATION).and_then(|value| value.to_str().ok()) {
            Some(location) if response.status().is_redirection() => {
                url = url.join(location).map_err(failure)?
            }
            _ => return Ok(response),
        }
    }

    fail!("more than {REDIRECTS_MAX} redirects")
}

async fn get(url: &Url) -> Result<Response> {
    let host = url.host_str().unwrap_or_default();
    let has_proxy =
        std::env::vars_os().any(|(name, _)| name.eq_ignore_ascii_case(format!("{}_proxy", url.scheme())));
    let ips = match outbound::names::resolve_all(host).await {
        // The proxy resolves the name. With no addresses, a direct connection stays impossible.
        Err(_) if has_proxy => Vec::new(),
        resolved => resolved.map_err(failure)?,
    };
    let addresses: Vec<_> = ips.into_iter().map(|ip| SocketAddr::new(ip.to_canonical(), 0)).collect();

    // Binding succeeds only for this machine's own addresses.
    if addresses.iter().any(|address| is_reserved(address.ip()) || UdpSocket::bind(address).is_ok()) {
        fail!("{host} is the build server itself or a link-local address, which builds may not access");
    }

    let bridges = bridge_networks()?;
    if addresses.iter().any(|address| is_container(address.ip(), &bridges)) {
        fail!(
            "{host} is the address of a container, which ADD may not access; use RUN with its internal name"
        );
    }

    // An error means that a provider is installed already.
    let _ = nodectl_base::outbound::tls::provider().install_default();
    let client = outbound::http_client()
        .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .resolve_to_addrs(host, &addresses)
        .connect_timeout(IDLE_TIMEOUT)
        .read_timeout(IDLE_TIMEOUT);

    client
        .build()
        .map_err(failure)?
        .get(url.clone())
        .send()
        .await
        .map_err(|error| failure(error.without_url()))
}

/// Whether `ip` is this machine's own, a container's or a metadata service's. In doubt, it is.
pub fn is_closed_to_containers(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    is_reserved(ip)
        || UdpSocket::bind((ip, 0)).is_ok()
        || !bridge_networks().is_ok_and(|bridges| !is_container(ip, &bridges))
}

fn is_reserved(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            ip.is_loopback() || ip.is_link_local() || nodectl_runtime::network::METADATA.contains(&ip)
        }
        // Containers have no IPv6, and some clouds serve metadata from a unique local address.
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unique_local(),
    }
}

/// The address and mask of each container bridge on this machine.
fn bridge_networks() -> Result<Vec<(Ipv4Addr, Ipv4Addr)>> {
    let interfaces = nix::ifaddrs::getifaddrs().map_err(failure)?;
    let bridges = interfaces.filter(|interface| interface.interface_name.starts_with(BRIDGE_PREFIX));
    let networks = bridges.filter_map(|bridge| {
        Some((bridge.address?.as_sockaddr_in()?.ip(), bridge.netmask?.as_sockaddr_in()?.ip()))
    });
    Ok(networks.collect())
}

fn is_container(ip: IpAddr, bridges: &[(Ipv4Addr, Ipv4Addr)]) -> bool {
    let IpAddr::V4(ip) = ip else { return false };
    internal::number_of(ip).is_some()
        || bridges.iter().any(|&(address, mask)| (ip & mask) == (address & mask))
}

fn failure(error: impl std::error::Error) -> Failure {
    Failure::of(&error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_on_a_bridge_and_internal_addresses_belong_to_containers() {
        let bridges = [(Ipv4Addr::new(10, 88, 0, 1), Ipv4Addr::new(255, 255, 0, 0))];
        let addresses = ["10.88.3.4", "240.209.0.7", "10.89.0.1"];
        assert_eq!(addresses.map(|text| is_container(text.parse().unwrap(), &bridges)), [true, true, false]);
    }
}
