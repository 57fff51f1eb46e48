//! Derives a machine's public addresses from the way that ssh reached it.

use nodectl_base::outbound::names;
use nodectl_model::cluster::addresses::is_private;
use std::net::IpAddr;

/// The connection that ssh makes, after its configuration files.
pub struct Route {
    pub host: String,
    port: String,
    has_jump_host: bool,
}

impl Route {
    /// Reads the output of `ssh -G`.
    pub fn parse(settings: &str) -> Option<Self> {
        let value = |key: &str| settings.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
        Some(Self {
            host: value("hostname")?.to_owned(),
            port: value("port").unwrap_or("22").to_owned(),
            has_jump_host: ["proxyjump", "proxycommand"].into_iter().filter_map(value).any(|it| it != "none"),
        })
    }

    /// At most one address of each family. `own` are those of the machine's interfaces, and `connection` is its
    /// `$SSH_CONNECTION`.
    pub async fn public_addresses(&self, own: &[IpAddr], connection: &str) -> Vec<IpAddr> {
        if self.has_jump_host {
            return Vec::new();
        }
        // A name that only ssh can resolve, as by mDNS, is not public.
        let Ok(resolved) = names::resolve_all(&self.host).await else { return Vec::new() };
        self.select(resolved, own, connection)
    }

    fn select(&self, mut resolved: Vec<IpAddr>, own: &[IpAddr], connection: &str) -> Vec<IpAddr> {
        resolved.sort();
        resolved.dedup();

        // A router that forwards one port to another does not give the machine its whole address.
        let may_be_nat = match connection.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, _, port] => port == self.port,
            _ => true,
        };
        let is_unambiguous = resolved.iter().filter(|ip| ip.is_ipv4()).count() == 1;
        let is_translated = |ip: &IpAddr| match ip {
            // VPN clients answer lookups with placeholders from 198.18.0.0/15.
            IpAddr::V4(ip) => may_be_nat && is_unambiguous && !matches!(ip.octets(), [198, 18 | 19, _, _]),
            IpAddr::V6(_) => false,
        };

        resolved.retain(|ip| !is_private(*ip) && (own.contains(ip) || is_translated(ip)));
        resolved.dedup_by_key(|ip| ip.is_ipv6());
        resolved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(list: &str) -> Vec<IpAddr> {
        list.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn only_a_direct_connection_over_the_internet_shows_a_public_address() {
        for (settings, expected) in [
            ("hostname 203.0.113.1\nport 22", "203.0.113.1"),
            ("hostname 2001:db8::1\nproxycommand none", "2001:db8::1"),
            ("hostname 203.0.113.1\nproxyjump bastion", ""),
            ("hostname 203.0.113.1\nproxycommand nc %h %p", ""),
            ("hostname 203.0.113.1\nport 2201", ""),
            ("hostname 100.70.0.1", ""),
            ("hostname 10.0.0.1", ""),
            ("hostname 127.0.0.1", ""),
        ] {
            let route = Route::parse(settings).unwrap();
            let found =
                route.public_addresses(&ips("10.0.0.1 2001:db8::1"), "192.0.2.9 50000 10.0.0.1 22").await;
            assert_eq!(found, ips(expected), "{settings}");
        }
    }

    #[test]
    fn a_name_of_several_machines_gives_only_this_ones_address() {
        let route = Route::parse("hostname web.example.com").unwrap();
        let resolved = ips("192.0.2.1 192.0.2.2 2001:db8::9");
        assert_eq!(route.select(resolved.clone(), &ips("192.0.2.2"), ""), ips("192.0.2.2"));
        assert_eq!(route.select(resolved, &ips("10.0.0.1"), ""), ips(""));
    }
}
