//! Finds the senders that the host's firewall admits to a UDP port. Start at [`Firewall::read`].
//!
//! A public UDP port is a DNAT, which keeps the client's address but never passes the input rules. So those rules are
//! evaluated here: once for each interface, and for each source network that they name. Networks nest, so the
//! narrowest one that has a sender decides as the firewall would. A rule that is not understood never opens a port.

use super::foreign;
use super::inbound::{self, IpVersion, Origin};
use super::ruleset::{self, Connection};
use crate::network::links;
use crate::network::netlink::Socket;
use crate::network::nft::{HookedChain, hooked_chains};
use crate::network::rules::is_container_bridge;
use ipnet::Ipv4Net;
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

/// Each pair of the two costs one evaluation of the rules. A further source counts as the network around it.
const SOURCES_MAX: usize = 256;
const INTERFACES_MAX: usize = 16;
/// The name prefixes of the links to containers: nodectl's and Docker's.
const CONTAINER_LINKS: [&str; 2] = ["nv", "veth"];

/// The first datagram of a sender.
#[derive(Clone, Copy)]
pub(in crate::network) struct Datagram<'a> {
    /// Empty for one that no rule names.
    interface: &'a str,
    /// The sender is in this network, and in no narrower one that a rule names.
    source: Ipv4Net,
    unclear: &'a RefCell<BTreeSet<UnclearRule>>,
}

/// A rule that names a port, and has a condition that is not understood.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnclearRule {
    pub port: u16,
    /// The text by which an operator finds it.
    pub name: String,
}

/// The firewall's decision about some senders. In a list, the first that fits a sender counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admission {
    /// `None` is any.
    pub interface: Option<String>,
    pub source: Ipv4Net,
    pub is_admitted: bool,
}

/// The input rules of other programs.
#[derive(Default)]
pub struct Firewall {
    /// The output of `iptables -S` for each backend.
    iptables: Vec<String>,
    /// Each chain with the listing of its table.
    nftables: Vec<(HookedChain, Value)>,
    interfaces: Vec<String>,
    unclear: RefCell<BTreeSet<UnclearRule>>,
}

impl Firewall {
    pub fn read() -> io::Result<Self> {
        let iptables: Vec<String> =
            foreign::readable_rules(IpVersion::V4)?.into_iter().map(|(_, rules)| rules).collect();

        let mut nftables = Vec::new();
        for chain in hooked_chains(&mut Socket::netfilter()?)? {
            // nft lists the matches of iptables without their content.
            let is_of_iptables = !iptables.is_empty() && chain.name == "INPUT";
            if chain.hook == foreign::HOOK_INPUT
                && !is_of_iptables
                && let Some(family) = foreign::native_family(&chain, IpVersion::V4)
                && let Some(listing) = ruleset::list_table(family, &chain.table)?
            {
                nftables.push((chain, listing));
            }
        }

        let leads_outside = |name: &String| {
            name != "lo"
                && !is_container_bridge(name)
                && !CONTAINER_LINKS.iter().any(|it| name.starts_with(it))
        };
        let names = links::list(&mut Socket::route()?)?.into_iter().map(|link| link.name);
        Ok(Self {
            iptables,
            nftables,
            interfaces: names.filter(leads_outside).take(INTERFACES_MAX).collect(),
            unclear: RefCell::default(),
        })
    }

    /// The rules that [`Self::admissions`] has counted against a sender.
    pub fn into_unclear_rules(self) -> BTreeSet<UnclearRule> {
        self.unclear.into_inner()
    }

    /// The decisions for `port`. The last one is about all other senders.
    pub fn admissions(&self, port: u16) -> Vec<Admission> {
        let sources = self.sources();
        let elsewhere = self.by_source(port, "", &sources);
        let admission = |interface: Option<&String>, (source, is_admitted): (Ipv4Net, bool)| Admission {
            interface: interface.cloned(),
            source,
            is_admitted,
        };

        let mut admissions = Vec::new();
        for interface in &self.interfaces {
            let own = self.by_source(port, interface, &sources);
            if own != elsewhere {
                admissions.extend(own.into_iter().map(|it| admission(Some(interface), it)));
            }
        }
        admissions.extend(elsewhere.into_iter().map(|it| admission(None, it)));
        admissions
    }

    /// The sources that are treated otherwise than the network around them, the narrowest first.
    fn by_source(&self, port: u16, interface: &str, sources: &[Ipv4Net]) -> Vec<(Ipv4Net, bool)> {
        let mut decisions: Vec<(Ipv4Net, bool)> = Vec::new();
        for source in sources {
            let is_admitted =
                self.admits(port, Datagram { interface, source: *source, unclear: &self.unclear });
            let around = decisions.iter().rfind(|(wider, _)| wider.contains(source));
            if around.is_none_or(|(_, is_wider_admitted)| *is_wider_admitted != is_admitted) {
                decisions.push((*source, is_admitted));
            }
        }
        decisions.reverse();
        decisions
    }

    fn admits(&self, port: u16, datagram: Datagram<'_>) -> bool {
        let connection =
            Connection { port, origin: Origin::Internet, version: IpVersion::V4, datagram: Some(datagram) };
        !self.iptables.iter().any(|rules| inbound::blocks(rules, connection))
            && !self.nftables.iter().any(|(chain, listing)| ruleset::blocks_in(listing, chain, connection))
    }

    /// The whole internet and the networks in the rules, the widest first.
    fn sources(&self) -> Vec<Ipv4Net> {
        // A long list of banned addresses must not crowd out the admitted ones.
        let mut lines: Vec<&str> = self.iptables.iter().flat_map(|rules| rules.lines()).collect();
        lines.sort_by_key(|line| !line.contains("-j ACCEPT"));
        let source_of = |line: &&str| network(line.split_once(" -s ")?.1.split(' ').next()?);

        let mut sources: Vec<Ipv4Net> = lines.iter().filter_map(source_of).collect();
        for (_, listing) in &self.nftables {
            collect_networks(listing, &mut sources);
        }
        sources.truncate(SOURCES_MAX);
        sources.push(Ipv4Net::default());
        sources.sort_by_key(|source| (source.prefix_len(), source.network()));
        sources.dedup();
        sources
    }
}

impl Datagram<'_> {
    /// `pattern` is a name, or a prefix that ends in the wildcard of iptables or nftables.
    pub(super) fn arrives_on(self, pattern: &str) -> bool {
        match pattern.strip_suffix(['+', '*']) {
            Some(prefix) => self.interface.starts_with(prefix),
            None => !pattern.is_empty() && self.interface == pattern,
        }
    }

    pub(super) fn note_unclear_rule(self, port: u16, name: String) {
        self.unclear.borrow_mut().insert(UnclearRule { port, name });
    }

    pub(super) fn is_from(self, text: &str) -> bool {
        network(text).is_some_and(|network| network.contains(&self.source))
    }
}

/// ufw admits mDNS and UPnP at such addresses, which says nothing about their ports at the host's own.
pub(super) fn is_multicast(text: &str) -> bool {
    network(text).is_some_and(|network| network.addr().is_multicast())
}

fn network(text: &str) -> Option<Ipv4Net> {
    let address = || text.parse::<Ipv4Addr>().ok().map(Ipv4Net::from);
    text.parse::<Ipv4Net>().ok().map(|network| network.trunc()).or_else(address)
}

fn collect_networks(value: &Value, found: &mut Vec<Ipv4Net>) {
    match (ruleset::network_text(value), value) {
        (Some(text), _) => found.extend(network(&text)),
        (None, Value::Array(items)) => items.iter().for_each(|item| collect_networks(item, found)),
        (None, Value::Object(fields)) => fields.values().for_each(|item| collect_networks(item, found)),
        (None, _) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_open_to_the_interfaces_and_sources_that_the_rules_admit() {
        let usual = "-P INPUT DROP\n-A INPUT -i lo -j ACCEPT\n-A INPUT -p udp -d 224.0.0.251/32 --dport 5353 -j ACCEPT";
        for (rules, expected) in [
            ("", "-0.0.0.0/0"),
            ("-A INPUT -p tcp --dport 5353 -j ACCEPT", "-0.0.0.0/0"),
            ("-A INPUT -m set --match-set office src -j ACCEPT", "-0.0.0.0/0"),
            ("-A INPUT -p udp -m udp --dport 5353 -j ACCEPT", "+0.0.0.0/0"),
            ("-A INPUT -i wg+ -j ACCEPT", "wg0+0.0.0.0/0 -0.0.0.0/0"),
            ("-A INPUT ! -s 10.0.0.0/8 -p udp -j ACCEPT", "-10.0.0.0/8 +0.0.0.0/0"),
            (
                "-A INPUT -s 10.0.0.7/32 -j DROP\n-A INPUT -s 10.0.0.0/8 -p udp --dport 5353 -j ACCEPT",
                "-10.0.0.7/32 +10.0.0.0/8 -0.0.0.0/0",
            ),
        ] {
            let firewall = Firewall {
                iptables: vec![format!("{usual}\n{rules}")],
                interfaces: vec!["eth0".into(), "wg0".into()],
                ..Firewall::default()
            };
            let describe = |it: &Admission| {
                let sign = if it.is_admitted { '+' } else { '-' };
                format!("{}{sign}{}", it.interface.as_deref().unwrap_or_default(), it.source)
            };
            let found: Vec<String> = firewall.admissions(5353).iter().map(describe).collect();
            assert_eq!(found.join(" "), expected, "{rules}");
        }
    }

    #[test]
    fn rule_that_is_not_understood_opens_no_port_and_is_named() {
        const ACCEPT: &str = "-A INPUT -p udp --dport 53 -j ACCEPT";
        const OFFICE: &str = "-A INPUT -p udp --dport 53 -m set --match-set office src -j ACCEPT";
        const OTHERS: &str = "-A INPUT -p udp --dport 53 -m set ! --match-set office src -j DROP";
        const FLOOD: &str = "-A INPUT -p udp --dport 53 -m recent --update --seconds 30 --hitcount 6 -j DROP";

        for (rules, is_admitted, unclear) in [
            ([OFFICE, ""], false, Some(OFFICE)),
            ([OTHERS, ACCEPT], false, Some(OTHERS)),
            ([OFFICE, ACCEPT], true, Some(OFFICE)),
            ([ACCEPT, OTHERS], true, None),
            ([FLOOD, ACCEPT], true, None),
            (["-A INPUT -p udp --dport 53 -m limit --limit 9/sec -j ACCEPT", ""], true, None),
        ] {
            let iptables = vec![format!("-P INPUT DROP\n{}", rules.join("\n"))];
            let firewall = Firewall { iptables, ..Firewall::default() };
            let everyone = Admission { interface: None, source: Ipv4Net::default(), is_admitted };
            assert_eq!(firewall.admissions(53), [everyone], "{rules:?}");

            let named = firewall.into_unclear_rules().pop_first().map(|rule| rule.name);
            assert_eq!(named.as_deref(), unclear, "{rules:?}");
        }
    }
}
