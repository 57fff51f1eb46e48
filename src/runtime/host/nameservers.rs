//! Chooses a container's name servers. Normally only the node is listed, because musl queries all
//! servers in parallel and accepts the first NXDOMAIN. If the node cannot serve DNS, the host's
//! servers are listed too, and resolvers fall back to them immediately.

use std::net::IpAddr;

/// Resolvers read at most this many servers (`MAXNS` of resolv.h).
const READ_BY_RESOLVERS: usize = 3;

/// The host's resolver configuration. With systemd-resolved, the first file names only a loopback stub, which
/// containers cannot reach; the second lists the upstream servers.
const FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// The name servers of this host that are not on its loopback.
pub(crate) fn of_host() -> Vec<IpAddr> {
    let [own, resolved] = FILES.map(|file| std::fs::read_to_string(file).unwrap_or_default());
    choose(&own, &resolved)
}

/// Beside another local resolver, systemd-resolved may run unconfigured and list public fallback servers.
fn choose(own: &str, resolved: &str) -> Vec<IpAddr> {
    let is_stub = |ip: IpAddr| matches!(ip, IpAddr::V4(ip) if matches!(ip.octets(), [127, 0, 0, 53 | 54]));
    servers(if listed(own).all(is_stub) { resolved } else { own })
}

fn servers(text: &str) -> Vec<IpAddr> {
    listed(text).filter(|ip| !ip.is_loopback()).collect()
}

fn listed(text: &str) -> impl Iterator<Item = IpAddr> {
    let named = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    // A zone (`fe80::1%eth0`) means nothing elsewhere: such a line does not parse.
    named.filter_map(|rest| rest.split_whitespace().next()?.parse().ok())
}

/// The host's search domains, separated by spaces.
pub(crate) fn search_of_host() -> String {
    search(&std::fs::read_to_string(FILES[0]).unwrap_or_default())
}

/// The last `search` or `domain` line counts (resolv.conf(5)); systemd writes `.` for none.
fn search(text: &str) -> String {
    let mut lines = text.lines().rev().map(str::split_whitespace);
    let domains =
        lines.find_map(|mut words| matches!(words.next(), Some("search" | "domain")).then_some(words));
    let domains = domains.into_iter().flatten().take_while(|word| !word.starts_with(['#', ';']));
    domains.filter(|domain| *domain != ".").collect::<Vec<_>>().join(" ")
}

/// The text of /etc/resolv.conf. A container without a network gets none.
pub(crate) fn resolv_conf(
    gateway: Option<IpAddr>,
    answers: bool,
    of_host: &[IpAddr],
    search: &str,
) -> String {
    let Some(gateway) = gateway else { return String::new() };
    let of_host = if answers { &[] } else { of_host };
    let all = std::iter::once(&gateway).chain(of_host).take(READ_BY_RESOLVERS);
    let lines: String = all.map(|server| format!("nameserver {server}\n")).collect();
    // `db` means `db.internal`, as service names do under Docker Compose.
    match format!("{} {search}", if answers { "internal" } else { "" }).trim() {
        "" => lines + "options ndots:0\n",
        domains => format!("{lines}search {domains}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_search_line_wins() {
        assert_eq!(
            search("domain old\nsearch\tcorp.internal lan # office\n#search no\n"),
            "corp.internal lan"
        );
        assert_eq!(search("search .\n"), "");
    }

    #[test]
    fn loopback_nameservers_are_excluded() {
        assert!(servers("nameserver 127.0.0.53\nnameserver ::1\nsearch lan\n").is_empty());
        let text = "# comment\nnameserver 10.0.0.53\n nameserver\t2001:db8::53 \nnameserver fe80::1%eth0\n";
        let expected: Vec<IpAddr> =
            ["10.0.0.53", "2001:db8::53"].iter().map(|ip| ip.parse().expect("ip")).collect();
        assert_eq!(servers(text), expected);
    }

    #[test]
    fn servers_of_systemd_resolved_count_only_if_the_host_uses_it() {
        let resolved = "nameserver 192.0.2.1\n";
        assert_eq!(choose("nameserver 127.0.0.53\n", resolved), servers(resolved));
        assert!(choose("nameserver 127.0.0.1\n", resolved).is_empty());
    }

    #[test]
    fn node_resolver_is_listed_first_or_alone() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("ip");
        let host = [ip("10.0.0.1"), ip("10.0.0.2"), ip("10.0.0.3")];
        assert_eq!(
            resolv_conf(Some(ip("10.209.0.1")), false, &host, ""),
            "nameserver 10.209.0.1\nnameserver 10.0.0.1\nnameserver 10.0.0.2\noptions ndots:0\n"
        );
        let alone = "nameserver 10.209.0.1\nsearch internal\n";
        assert_eq!(resolv_conf(Some(ip("10.209.0.1")), true, &host, ""), alone);
        assert_eq!(resolv_conf(None, false, &host, ""), "");
    }
}
