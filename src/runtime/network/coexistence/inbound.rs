//! Finds the TCP ports that the host's firewall closes to clients or nodes. This file evaluates the rules of iptables
//! and ufw, and `ruleset` those of nftables and firewalld.
//!
//! A connection from the host itself would pass over loopback and prove nothing, so the rules are evaluated for a
//! new connection from outside. A condition that is not understood counts in favour of an open port. `datagrams` uses
//! the same evaluation for UDP, where such a condition counts against the sender.

use super::datagrams::is_multicast;
use super::foreign;
use super::ruleset::{self, Connection};
use crate::network::netlink::Socket;
use crate::network::nft::hooked_chains;
use std::io;
use std::net::IpAddr;

/// The kernel's own limit for nested chains.
pub(in crate::network) const JUMPS_MAX: u32 = 16;
/// Name prefixes of the interfaces that lead to no other machine, and of those of VPNs.
const LOCAL_INTERFACES: [&str; 4] = ["lo", "ndctl-", "docker", "virbr"];
const VPN_INTERFACES: [&str; 2] = ["wg", "tailscale"];

/// The source of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Internet,
    /// Another node, which a rule for a private network or a VPN may admit.
    Node,
    /// Another node, which calls an address of this host that belongs to no VPN.
    NodeOutsideVpn,
    Container,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpVersion {
    V4,
    V6,
}

impl IpVersion {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// The name of its family and of its header in nftables, and the prefix of its iptables programs.
    pub(super) fn keyword(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }
}

impl Origin {
    /// The origin of the nodes that call an address of this interface.
    pub fn of_nodes_calling(interface: &str) -> Self {
        let is_vpn = VPN_INTERFACES.iter().any(|prefix| interface.starts_with(prefix));
        if is_vpn { Self::Node } else { Self::NodeOutsideVpn }
    }

    pub(super) fn never_arrives_on(self, interface: &str) -> bool {
        let is_among = |prefixes: &[&str]| prefixes.iter().any(|prefix| interface.starts_with(prefix));
        match self {
            Self::Internet | Self::NodeOutsideVpn => is_among(&LOCAL_INTERFACES) || is_among(&VPN_INTERFACES),
            Self::Node => is_among(&LOCAL_INTERFACES),
            // A chain that names the containers' bridge is not evaluated.
            Self::Container => true,
        }
    }
}

/// If `port` is closed to `origin`, returns the advice for opening it.
///
/// # Errors
/// The rules cannot be read, which needs root.
pub fn closed_port_advice(port: u16, origin: Origin, version: IpVersion) -> io::Result<Option<String>> {
    let connection = Connection { port, origin, version, datagram: None };
    if let Some((_, rules)) =
        foreign::readable_rules(version)?.iter().find(|(_, rules)| blocks(rules, connection))
    {
        let has_ufw = rules.contains("-N ufw-user-input") || rules.contains("-N ufw6-user-input");
        return Ok(Some(match has_ufw {
            true => format!("run `ufw allow {port}/tcp`"),
            false => format!(
                "run `{}tables -I INPUT -p tcp --dport {port} -j ACCEPT` and save the rules",
                version.keyword()
            ),
        }));
    }

    for chain in hooked_chains(&mut Socket::netfilter()?)? {
        if chain.hook == foreign::HOOK_INPUT
            && let Some(family) = foreign::native_family(&chain, version)
            && ruleset::blocks(&chain, family, connection)?
        {
            return Ok(Some(match chain.table.as_str() {
                "firewalld" => {
                    format!("run `firewall-cmd --permanent --add-port={port}/tcp && firewall-cmd --reload`")
                }
                table => format!(
                    "run `nft insert rule {family} {table} {} tcp dport {port} accept` and add that rule to the firewall's file",
                    chain.name
                ),
            }));
        }
    }
    Ok(None)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::network) enum Verdict {
    Accept,
    Drop,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::network) enum Applies {
    No,
    Maybe,
    Yes,
}

/// `rules` is the output of `iptables -S`.
pub(super) fn blocks(rules: &str, connection: Connection<'_>) -> bool {
    match evaluate(rules, "INPUT", connection, 0) {
        Some(verdict) => verdict == Verdict::Drop,
        None => rules.lines().any(|line| line == "-P INPUT DROP"),
    }
}

/// `None` if the packet returns from the chain.
fn evaluate(rules: &str, chain: &str, connection: Connection<'_>, depth: u32) -> Option<Verdict> {
    let prefix = format!("-A {chain} ");
    let mut may_return = false;
    for rule in rules.lines().filter_map(|line| line.strip_prefix(&prefix)) {
        // Quoted text is a comment or a log prefix.
        let words: Vec<&str> = rule.split('"').step_by(2).flat_map(str::split_whitespace).collect();
        let Some(jump) = words.iter().position(|word| matches!(*word, "-j" | "-g")) else { continue };
        let applies = applies(&words[..jump], connection);
        if applies == Applies::No {
            continue;
        }

        let verdict = match *words.get(jump + 1)? {
            // A later rule may still accept, but none drops for certain.
            "RETURN" if applies == Applies::Maybe => {
                may_return = true;
                None
            }
            "RETURN" => return None,
            "ACCEPT" | "NFQUEUE" => Some(Verdict::Accept),
            "DROP" | "REJECT" => Some(Verdict::Drop),
            other if depth < JUMPS_MAX => evaluate(rules, other, connection, depth + 1),
            _ => None,
        };
        if let Some(datagram) = connection.datagram
            && applies == Applies::Maybe
            && (verdict.is_some() || may_return)
        {
            datagram.note_unclear_rule(connection.port, format!("{prefix}{rule}"));
            if verdict == Some(Verdict::Accept) {
                continue;
            }
            return Some(Verdict::Drop);
        }
        if verdict == Some(Verdict::Accept) || (verdict.is_some() && applies == Applies::Yes && !may_return) {
            return verdict;
        }
    }
    None
}

fn applies(conditions: &[&str], connection: Connection<'_>) -> Applies {
    let Connection { port, origin, datagram, .. } = connection;
    let names_ports = conditions.iter().any(|word| word.starts_with("--dport"));
    let mut result = Applies::Yes;
    for (index, option) in conditions.iter().enumerate().filter(|(_, word)| word.starts_with('-')) {
        let value = conditions.get(index + 1).copied().unwrap_or_default();
        let holds = match *option {
            "-m" | "--comment" => continue,
            "-p" => value == connection.protocol(),
            "-i" if datagram.is_some() => datagram.is_some_and(|it| it.arrives_on(value)),
            "-s" if datagram.is_some() => datagram.is_some_and(|it| it.is_from(value)),
            "-d" if datagram.is_some() && is_multicast(value) => false,
            "--dst-type" if datagram.is_some() => value == "LOCAL",
            // A sender's first datagram is within every rate limit.
            "--limit" | "--limit-burst" if datagram.is_some() => true,
            "--hitcount" | "--hashlimit-above" if datagram.is_some() => false,
            "--dport" | "--dports" => value.split(',').any(|range| includes(range, port)),
            "--state" | "--ctstate" => value.split(',').any(|state| state == "NEW"),
            "-i" if origin.never_arrives_on(value) => false,
            // A port that is opened only to some addresses, such as those of a CDN, is open on purpose.
            "-s" if !names_ports && origin == Origin::Internet => false,
            _ => {
                result = Applies::Maybe;
                continue;
            }
        };

        let is_negated = conditions[..index].last() == Some(&"!");
        if holds == is_negated {
            return Applies::No;
        }
    }
    connection.settle(result, names_ports)
}

/// `range` is `PORT` or `FIRST:LAST`.
fn includes(range: &str, port: u16) -> bool {
    let (first, last) = range.split_once(':').unwrap_or((range, range));
    first.parse().is_ok_and(|first: u16| first <= port) && last.parse().is_ok_and(|last: u16| port <= last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_for_a_private_network_or_a_vpn_opens_a_port_to_nodes() {
        for (rules, is_closed) in [
            ("-A INPUT -p tcp --dport 22 -j ACCEPT", true),
            ("-A INPUT -s 192.0.2.1/32 -p tcp --dport 22 -j ACCEPT", true),
            ("-A INPUT -s 10.0.0.0/8 -j ACCEPT", false),
            ("-A INPUT -j ts\n-A ts -s 100.115.92.0/23 -j RETURN\n-A ts -i tailscale0 -j ACCEPT", false),
        ] {
            let all = format!("-P INPUT DROP\n-A INPUT -i lo -j ACCEPT\n{rules}");
            assert_eq!(
                blocks(
                    &all,
                    Connection { port: 7400, origin: Origin::Node, version: IpVersion::V4, datagram: None }
                ),
                is_closed,
                "{rules}"
            );
        }
    }

    #[test]
    fn rules_are_evaluated_for_a_new_connection_from_outside() {
        let usual = "-A INPUT -i lo -j ACCEPT\n-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT\n\
                     -A INPUT -p icmp -j ACCEPT\n-A INPUT -s 10.0.0.0/8 -j ACCEPT";
        for (policy, rules, expected) in [
            ("ACCEPT", "", [false, false]),
            ("DROP", "", [true, true]),
            ("ACCEPT", "-A INPUT -j REJECT --reject-with icmp-host-prohibited", [true, true]),
            ("ACCEPT", "-A INPUT -p tcp -m tcp ! --dport 80 -j DROP", [false, true]),
            ("ACCEPT", "-A INPUT -m set --match-set banned src -j DROP", [false, false]),
            ("DROP", "-A INPUT -p tcp -m multiport --dports 22,400:500 -j ACCEPT", [true, false]),
            ("DROP", "-A INPUT -s 192.0.2.0/24 -p tcp --dport 443 -j ACCEPT", [true, false]),
            ("DROP", "-A INPUT -j user\n-A user -p tcp --dport 80 -j ACCEPT", [false, true]),
            ("DROP", "-A INPUT -m comment --comment \"no -j DROP\" -j ACCEPT", [false, false]),
        ] {
            let all = format!("-P INPUT {policy}\n{usual}\n{rules}");
            assert_eq!(
                [80, 443].map(|port| blocks(
                    &all,
                    Connection { port, origin: Origin::Internet, version: IpVersion::V4, datagram: None }
                )),
                expected,
                "{policy} {rules}"
            );
        }
    }
}
