//! Resolves host names as the C library does with `hosts: files dns`, because a static binary cannot
//! load NSS modules. Both files are read for each lookup, so a change needs no restart.

use super::routes::has_route;
use hickory_resolver::config::{LookupIpStrategy, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{RData, RecordType};
use hickory_resolver::{Resolver, ResolverBuilder};
use nodectl_model::routes::internal::{app_of_full_name, is_internal};
use nodectl_model::syntax::text::without_mark;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Usually nothing listens on the default address, and the error should come soon.
const DEFAULT_SERVER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no such host")]
    NotFound,
    #[error("the name is not in {HOSTS}, and {RESOLV_CONF} lists no name server")]
    NoServers,
    #[error("the name is not in {HOSTS}, and the name servers did not respond")]
    Timeout,
    #[error("the name is not in {HOSTS}, and the DNS lookup failed: {0}")]
    Dns(String),
    #[error("this setting cannot lead to an app's internal name: give the app a route, and use that host")]
    App,
    #[error("the node's name servers do not resolve it; for an app, write APP.TENANT.tenant.internal")]
    Internal,
}

/// The addresses of `host`, IPv4 first. DNS is asked for IPv6 addresses only if this host has no route to any other.
pub async fn resolve(host: &str) -> Result<Vec<IpAddr>, Error> {
    let found = look_up(host, LookupIpStrategy::Ipv4thenIpv6).await?;
    if found.iter().any(|ip| ip.is_ipv6() || has_route(ip)) {
        return Ok(found);
    }

    // Without a usable IPv6 address either, the connection to the IPv4 one gives the clearest error.
    match look_up(host, LookupIpStrategy::Ipv6Only).await {
        Ok(others) if others.iter().any(has_route) => Ok(others),
        _ => Ok(found),
    }
}

/// The addresses of both families, for a client that tries them concurrently.
pub async fn resolve_all(host: &str) -> Result<Vec<IpAddr>, Error> {
    look_up(host, LookupIpStrategy::Ipv6AndIpv4).await
}

/// The target of the CNAME record of `name`, if it has one.
pub async fn aliases(name: &str) -> Result<Vec<String>, Error> {
    look_up_records(name, RecordType::CNAME).await
}

/// The TXT records of `name`.
pub async fn texts(name: &str) -> Result<Vec<String>, Error> {
    look_up_records(name, RecordType::TXT).await
}

/// This machine's name, with its domain if /etc/hosts gives one. `None` if it is only `localhost`.
pub fn host_name() -> Option<String> {
    qualified_name(read("/proc/sys/kernel/hostname").trim(), &read(HOSTS))
}

async fn look_up(host: &str, strategy: LookupIpStrategy) -> Result<Vec<IpAddr>, Error> {
    if let Ok(ip) = host.trim_matches(['[', ']']).parse() {
        return Ok(vec![ip]);
    }

    // hickory reads the file too, but still asks DNS for the search domains and the other family.
    let listed = addresses_in_hosts(&read(HOSTS), host);
    if !listed.is_empty() {
        return Ok(listed);
    }

    // Its users connect through `apps`, which needs no address. In a container, DNS has these names.
    if super::apps::is_installed() && app_of_full_name(host).is_some() {
        return Err(Error::App);
    }

    let (mut builder, has_servers) = match Resolver::builder_tokio() {
        Ok(builder) => (builder, true),
        Err(_) => fallback_resolver(&read(RESOLV_CONF)),
    };
    builder.options_mut().ip_strategy = strategy;
    builder.options_mut().use_hosts_file = ResolveHosts::Never;

    let resolver = builder.build().map_err(|error| Error::Dns(error.to_string()))?;
    match resolver.lookup_ip(host).await {
        Ok(found) => Ok(found.iter().collect()),
        Err(error) if error.is_no_records_found() => Err(failure_of(host, Error::NotFound)),
        Err(_) if !has_servers => Err(failure_of(host, Error::NoServers)),
        Err(error) => Err(failure_of(host, Error::Dns(error.to_string()))),
    }
}

/// A node's failed lookup of a name below `internal` more likely means an app than an outage of DNS.
pub(super) fn failure_of(host: &str, cause: Error) -> Error {
    if super::apps::is_installed() && is_internal(host.trim_end_matches('.')) {
        Error::Internal
    } else {
        cause
    }
}

async fn look_up_records(name: &str, record_type: RecordType) -> Result<Vec<String>, Error> {
    let builder = Resolver::builder_tokio().unwrap_or_else(|_| fallback_resolver(&read(RESOLV_CONF)).0);
    let resolver = builder.build().map_err(|error| Error::Dns(error.to_string()))?;
    // The final dot keeps the search domains out.
    let found = match resolver.lookup(format!("{name}."), record_type).await {
        Ok(found) => found,
        Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
        Err(error) => return Err(Error::Dns(error.to_string())),
    };

    let values = found.answers().iter().filter_map(|record| match &record.data {
        RData::CNAME(target) if record_type == RecordType::CNAME => Some(target.0.to_ascii()),
        RData::TXT(text) => Some(String::from_utf8_lossy(&text.txt_data.concat()).into_owned()),
        _ => None,
    });
    Ok(values.collect())
}

/// For a resolv.conf that hickory refuses: it lists no server, or has an invalid search domain.
/// Also returns whether it lists a server.
fn fallback_resolver(resolv_conf: &str) -> (ResolverBuilder<TokioRuntimeProvider>, bool) {
    let listed = name_servers(resolv_conf);
    let has_servers = !listed.is_empty();

    let config = ResolverConfig::from_parts(None, Vec::new(), servers_or_default(listed));
    let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
    if !has_servers {
        builder.options_mut().timeout = DEFAULT_SERVER_TIMEOUT;
        builder.options_mut().attempts = 0;
    }

    (builder, has_servers)
}

/// The default of resolv.conf(5) is a server on this machine.
fn servers_or_default(mut servers: Vec<IpAddr>) -> Vec<NameServerConfig> {
    if servers.is_empty() {
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    servers.into_iter().map(NameServerConfig::udp_and_tcp).collect()
}

/// The servers in the text of a resolv.conf. An address with a zone (`fe80::1%eth0`) is left out.
pub fn name_servers(resolv_conf: &str) -> Vec<IpAddr> {
    let listed = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    listed.filter_map(|rest| rest.split(['#', ';']).next()?.split_whitespace().next()?.parse().ok()).collect()
}

/// Whether a host with these name servers leaves its lookups to systemd-resolved. On any other host,
/// that service may run unconfigured, and then its own resolv.conf lists public fallback servers.
pub fn uses_systemd_resolved(servers: &[IpAddr]) -> bool {
    let is_stub =
        |server: &IpAddr| matches!(server, IpAddr::V4(ip) if matches!(ip.octets(), [127, 0, 0, 53 | 54]));
    // Without a server, lookups can only work through its NSS module.
    servers.is_empty() || servers.iter().any(is_stub)
}

fn read(path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// The address and the names of each line of hosts(5).
fn host_entries(hosts: &str) -> impl Iterator<Item = (IpAddr, Vec<&str>)> {
    without_mark(hosts).lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        Some((words.next()?.parse().ok()?, words.map(|name| name.trim_end_matches('.')).collect()))
    })
}

fn addresses_in_hosts(hosts: &str, host: &str) -> Vec<IpAddr> {
    let is_wanted = |name: &&str| name.eq_ignore_ascii_case(host.trim_end_matches('.'));
    let entries = host_entries(hosts).filter(|(_, names)| names.iter().any(is_wanted));

    let mut addresses: Vec<IpAddr> = entries.map(|(address, _)| address).collect();
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses
}

fn qualified_name(hostname: &str, hosts: &str) -> Option<String> {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let is_usable = |name: &&str| {
        name.split('.').all(is_label)
            && !name.to_ascii_lowercase().starts_with("localhost")
            && name.parse::<IpAddr>().is_err()
    };
    let own = Some(hostname.trim_end_matches('.')).filter(is_usable)?;

    let aliases = host_entries(hosts).map(|(_, names)| names);
    let aliases = aliases.filter(|names| names.iter().any(|name| name.eq_ignore_ascii_case(own))).flatten();
    let qualified = std::iter::once(own).chain(aliases).filter(is_usable).find(|name| name.contains('.'));
    Some(qualified.unwrap_or(own).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn hosts_file_matches_any_name_of_a_line_in_any_case() {
        let hosts =
            "# 10.0.0.9 images\nfd00::1 images\r\n10.0.0.1\tImages.Corp.test images # old\nbad images\n";
        assert_eq!(addresses_in_hosts(hosts, "images"), ips(&["10.0.0.1", "fd00::1"]));
        assert_eq!(addresses_in_hosts(hosts, "images.corp.test."), ips(&["10.0.0.1"]));
        assert_eq!(addresses_in_hosts(hosts, "old"), ips(&[]));
    }

    #[test]
    fn the_only_default_name_server_is_this_machine() {
        let servers = |text| -> Vec<IpAddr> {
            servers_or_default(name_servers(text)).iter().map(|server| server.ip).collect()
        };
        assert_eq!(servers("# nameserver 10.0.0.1\nsearch lan\n"), ips(&["127.0.0.1"]));
        assert_eq!(servers("nameserver 10.0.0.53 # office\n"), ips(&["10.0.0.53"]));
    }

    #[test]
    fn host_name_gets_its_domain_from_the_hosts_file() {
        let hosts = "127.0.0.1 localhost.localdomain localhost web2\n127.0.1.1 web1.corp.test web1\n";
        for (hostname, expected) in [
            ("web1", Some("web1.corp.test")),
            ("web2", Some("web2")),
            ("web3.example.test", Some("web3.example.test")),
            ("localhost.localdomain", None),
            ("(none)", None),
            ("", None),
        ] {
            assert_eq!(qualified_name(hostname, hosts).as_deref(), expected, "{hostname}");
        }
    }
}
