//! Coexists with other firewalls: inserts iptables rules that allow our bridge, and warns about
//! conflicts it cannot fix.
//!
//! A packet must be accepted by every base chain that it passes. Docker, ufw and many administrators set
//! FORWARD (and INPUT) to DROP in iptables' filter table, so accept rules for the bridge are inserted there,
//! tagged with a comment. This is safe because the node's own tables filter the same packets. Hand-written
//! nftables rulesets are never edited: see [`diagnose`].

use std::fs;
use std::io;
use std::process::{Command, Stdio};

use super::inbound::{IpVersion, Origin};
use super::ruleset::{self, Connection};
use crate::network::netlink::Socket;
use crate::network::nft::{self, HookedChain, hooked_chains};

/// A problem outside the node's tables that will block containers, with a suggested fix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub message: String,
}

/// Inserts missing accept rules into each iptables backend in use.
pub fn insert_accepts(bridge: &str, comment: &str) -> io::Result<()> {
    for (program, rules) in rules_of_both_families()? {
        for command in plan_inserts(&rules, bridge, comment) {
            run(&program, &command)?;
        }
    }
    Ok(())
}

/// Deletes all rules that carry our comment.
pub fn remove_accepts(comment: &str) -> io::Result<()> {
    for (program, rules) in rules_of_both_families()? {
        for command in plan_deletes(&rules, comment) {
            run(&program, &command)?;
        }
    }
    Ok(())
}

/// Reports other firewalls that will block containers. Also retries the insertion of missing rules, to report
/// why it fails.
pub fn diagnose(bridge: &str, comment: &str) -> io::Result<Vec<Warning>> {
    let mut found = inspect(bridge)?;
    if let Err(error) = insert_accepts(bridge, comment) {
        let message = format!("could not let {bridge} through the host's iptables rules: {error}");
        found.push(Warning { message });
    }
    Ok(found)
}

/// Reports the nftables chains that drop by default and have no rule for containers. Changes nothing.
pub fn inspect(bridge: &str) -> io::Result<Vec<Warning>> {
    let mut socket = Socket::netfilter()?;
    let hooked = hooked_chains(&mut socket)?;

    let mut closed = Vec::new();
    for chain in hooked.iter().filter(|chain| chain.drops_by_default || chain.hook == HOOK_FORWARD) {
        if chain.table.starts_with(OWN_TABLES) && !chain.drops_by_default {
            continue;
        }

        // A rule counts if it is in this chain, or in one that this chain may jump to.
        let is_other_hook = |name: &str| {
            name != chain.name && hooked.iter().any(|other| other.table == chain.table && other.name == name)
        };
        let rules = nft::rules(&mut socket, chain.family, &chain.table)?;
        let admits_containers =
            rules.iter().any(|rule| rule.mentions("ndctl") && !is_other_hook(&rule.chain));
        if !admits_containers && (chain.drops_by_default || (!rules.is_empty() && rejects_forwarding(chain)?))
        {
            closed.push(HookedChain { drops_by_default: true, ..chain.clone() });
        }
    }

    let is_read = readable_rules(IpVersion::V4).is_ok_and(|all| !all.is_empty());
    Ok(warnings(&closed, bridge, is_read))
}

/// Whether a rule does what a policy of `drop` would. The node itself opens the chains of firewalld and iptables.
fn rejects_forwarding(chain: &HookedChain) -> io::Result<bool> {
    let connection =
        Connection { port: 443, origin: Origin::Container, version: IpVersion::V4, datagram: None };
    match native_family(chain, connection.version)
        .filter(|_| chain.table != "firewalld" && chain.name != "FORWARD")
    {
        Some(family) => ruleset::blocks(chain, family, connection),
        None => Ok(false),
    }
}

/// The name of the chain's family, if the chain is another program's and sees packets of this IP version.
pub(in crate::network) fn native_family(chain: &HookedChain, version: IpVersion) -> Option<&'static str> {
    match chain.family {
        _ if chain.table.starts_with(OWN_TABLES) => None,
        FAMILY_INET => Some("inet"),
        family if family == family_number(version) => Some(version.keyword()),
        _ => None,
    }
}

fn family_number(version: IpVersion) -> u8 {
    match version {
        IpVersion::V4 => FAMILY_IPV4,
        IpVersion::V6 => FAMILY_IPV6,
    }
}

/// The prefix of the tables of all nodes on this host.
const OWN_TABLES: &str = "nodectl";
pub(in crate::network) const HOOK_INPUT: u32 = 1;
const HOOK_FORWARD: u32 = 2;
const FAMILY_INET: u8 = 1;
const FAMILY_IPV4: u8 = 2;
const FAMILY_IPV6: u8 = 10;

/// `iptables_is_read`: whether accept rules can be inserted into iptables' chains (see [`plan_inserts`]).
fn warnings(chains: &[HookedChain], bridge: &str, iptables_is_read: bool) -> Vec<Warning> {
    let mut found = Vec::new();
    for chain in chains {
        let HookedChain { table, name, .. } = chain;
        let is_iptables = iptables_is_read && chain.family == FAMILY_IPV4 && table == "filter";
        let concerns_us = matches!(chain.family, FAMILY_INET | FAMILY_IPV4)
            && matches!(chain.hook, HOOK_INPUT | HOOK_FORWARD);
        let message = if concerns_us && chain.drops_by_default && !is_iptables {
            let family = if chain.family == FAMILY_INET { "inet" } else { "ip" };
            let back = if chain.hook == HOOK_FORWARD {
                format!(" and: nft insert rule {family} {table} {name} oifname {bridge} accept")
            } else {
                String::new()
            };
            format!(
                "the chain {name} of the nftables table {family} {table} drops by default; \
                 let containers pass with: nft insert rule {family} {table} {name} iifname {bridge} accept{back}"
            )
        } else {
            continue;
        };
        found.push(Warning { message });
    }

    found
}

fn legacy_is_loaded(prefix: &str) -> bool {
    fs::read_to_string(format!("/proc/thread-self/net/{prefix}_tables_names"))
        .is_ok_and(|names| names.lines().any(|name| name == "filter"))
}

/// The iptables programs whose backend has a filter table in this namespace. The others are never run: merely
/// listing an unused legacy table would create it.
fn programs_in_use(version: IpVersion) -> io::Result<Vec<String>> {
    let family = family_number(version);
    let prefix = version.keyword();
    let names = |backend: &str| [format!("{prefix}tables-{backend}"), format!("{prefix}tables")];
    let chains = hooked_chains(&mut Socket::netfilter()?)?;
    let nft = chains.iter().any(|chain| chain.family == family && chain.table == "filter");
    let legacy = legacy_is_loaded(prefix);

    let mut found = Vec::new();
    if nft {
        found.extend(first_of(&names("nft"), |version| version.contains("nf_tables")));
    }
    if legacy {
        found.extend(first_of(&names("legacy"), |version| !version.contains("nf_tables")));
    }

    Ok(found)
}

fn first_of(names: &[String], is_right: impl Fn(&str) -> bool) -> Option<String> {
    // A service's PATH may lack the sbin directories.
    let paths = ["", "/usr/sbin/", "/sbin/"].into_iter();
    let mut candidates = paths.flat_map(|dir| names.iter().map(move |name| format!("{dir}{name}")));
    candidates.find(|program| {
        let output = Command::new(program).arg("-V").stdin(Stdio::null()).output();
        output.is_ok_and(|output| is_right(&String::from_utf8_lossy(&output.stdout)))
    })
}

fn rules_of_both_families() -> io::Result<Vec<(String, String)>> {
    Ok([readable_rules(IpVersion::V4)?, readable_rules(IpVersion::V6)?].concat())
}

/// Each iptables program in use, with its rules. A table that iptables cannot parse is a native nftables
/// ruleset with iptables' names, and is skipped.
pub(in crate::network) fn readable_rules(version: IpVersion) -> io::Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    for program in programs_in_use(version)? {
        match run(&program, &["-S".to_owned()]) {
            // "# Table `filter' contains incompatible base-chains, use 'nft' tool to list them."
            Ok(rules) if rules.contains("incompatible") => {}
            Err(error) if error.to_string().contains("incompatible") => {}
            Ok(rules) => found.push((program, rules)),
            Err(error) => return Err(error),
        }
    }

    Ok(found)
}

fn run(program: &str, arguments: &[String]) -> io::Result<String> {
    // -w: wait up to five seconds for iptables' lock.
    let output = Command::new(program).args(["-w", "5"]).args(arguments).stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(io::Error::other(format!("{program} {}: {stderr}", arguments.join(" "))))
}

/// The insertions that are missing from `rules`, the output of `iptables -S`.
fn plan_inserts(rules: &str, bridge: &str, comment: &str) -> Vec<Vec<String>> {
    // Docker evaluates DOCKER-USER first and never rewrites it, unlike its other chains. But the chain has no
    // effect unless FORWARD jumps to it, which it does not after `iptables -F`.
    let asked = has_line(rules, "-N DOCKER-USER") && has_line(rules, "-A FORWARD -j DOCKER-USER");
    let forward = if asked { "DOCKER-USER" } else { "FORWARD" };
    let wanted = [(forward, "-i"), (forward, "-o"), ("INPUT", "-i")];
    wanted
        .into_iter()
        .filter(|(chain, direction)| {
            let may_drop = has_line(rules, &format!("-P {chain} DROP"))
                || rules.lines().any(|line| line.starts_with(&format!("-A {chain} ")))
                || forward == *chain && *chain != "FORWARD";
            may_drop && !holds(rules, chain, direction, bridge, comment)
        })
        .map(|(chain, direction)| {
            let rule =
                ["-I", chain, "1", direction, bridge, "-m", "comment", "--comment", comment, "-j", "ACCEPT"];
            rule.map(str::to_owned).to_vec()
        })
        .collect()
}

/// The deletions that undo [`plan_inserts`].
fn plan_deletes(rules: &str, comment: &str) -> Vec<Vec<String>> {
    let ours = rules.lines().filter(|line| has_comment(line, comment));
    ours.filter_map(|line| {
        let rest = line.strip_prefix("-A ")?;
        let words = rest.split_whitespace().map(|word| word.trim_matches('"').to_owned());
        Some(std::iter::once("-D".to_owned()).chain(words).collect())
    })
    .collect()
}

fn holds(rules: &str, chain: &str, direction: &str, bridge: &str, comment: &str) -> bool {
    let start = format!("-A {chain} {direction} {bridge} ");
    rules.lines().any(|line| line.starts_with(&start) && has_comment(line, comment))
}

fn has_line(rules: &str, wanted: &str) -> bool {
    rules.lines().any(|line| line == wanted)
}

fn has_comment(line: &str, comment: &str) -> bool {
    let mut words = line.split_whitespace();
    words.any(|word| word == "--comment")
        && words.next().is_some_and(|word| word.trim_matches('"') == comment)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BARE: &str = "-P INPUT ACCEPT\n-P FORWARD ACCEPT\n-P OUTPUT ACCEPT\n";
    const DROPPING: &str = "-P INPUT DROP\n-P FORWARD DROP\n-P OUTPUT ACCEPT\n";
    const DOCKER: &str = "-P INPUT ACCEPT\n-P FORWARD DROP\n-P OUTPUT ACCEPT\n-N DOCKER-USER\n\
                          -A FORWARD -j DOCKER-USER\n-A DOCKER-USER -j RETURN\n";

    fn planned(rules: &str) -> Vec<String> {
        plan_inserts(rules, "ndctl-a", "nodectl-a").iter().map(|words| words.join(" ")).collect()
    }

    #[test]
    fn accept_rules_are_inserted_only_in_chains_that_may_drop() {
        assert!(planned(BARE).is_empty());
        let tail = "-m comment --comment nodectl-a -j ACCEPT";
        assert_eq!(
            planned(DROPPING),
            [
                format!("-I FORWARD 1 -i ndctl-a {tail}"),
                format!("-I FORWARD 1 -o ndctl-a {tail}"),
                format!("-I INPUT 1 -i ndctl-a {tail}"),
            ]
        );

        let docker = planned(DOCKER);
        assert!(docker.iter().all(|rule| rule.starts_with("-I DOCKER-USER 1 ")), "{docker:?}");
        assert_eq!(docker.len(), 2);

        let flushed = planned("-P INPUT ACCEPT\n-P FORWARD DROP\n-P OUTPUT ACCEPT\n-N DOCKER-USER\n");
        assert!(flushed.iter().all(|rule| rule.starts_with("-I FORWARD 1 ")), "{flushed:?}");
        assert_eq!(flushed.len(), 2);
    }

    #[test]
    fn existing_rules_are_not_duplicated_and_are_deleted_on_cleanup() {
        let rules = format!(
            "{DROPPING}-A INPUT -i ndctl-a -m comment --comment nodectl-a -j ACCEPT\n\
             -A FORWARD -o ndctl-a -m comment --comment \"nodectl-a\" -j ACCEPT\n\
             -A FORWARD -o ndctl-b -m comment --comment nodectl-ab -j ACCEPT\n"
        );
        let missing = planned(&rules);
        assert_eq!(missing.len(), 1, "{missing:?}");
        assert!(missing[0].starts_with("-I FORWARD 1 -i ndctl-a"));

        let deletes: Vec<_> = plan_deletes(&rules, "nodectl-a").iter().map(|words| words.join(" ")).collect();
        assert_eq!(
            deletes,
            [
                "-D INPUT -i ndctl-a -m comment --comment nodectl-a -j ACCEPT",
                "-D FORWARD -o ndctl-a -m comment --comment nodectl-a -j ACCEPT",
            ]
        );
    }

    #[test]
    fn foreign_nftables_drop_chain_gets_a_warning_with_a_fix() {
        let chain = |family, table: &str, hook, drops_by_default| HookedChain {
            family,
            table: table.into(),
            name: "forward".into(),
            hook,
            drops_by_default,
        };

        let harmless = [chain(2, "filter", 2, true), chain(1, "mine", 2, false), chain(10, "v6", 2, true)];
        assert_eq!(warnings(&harmless, "ndctl-a", true), []);
        assert_eq!(warnings(&harmless, "ndctl-a", false).len(), 1, "nobody reads that filter table");

        let dropping = [chain(1, "mine", 2, true), chain(1, "firewalld", 2, false)];
        let found = warnings(&dropping, "ndctl-a", true);
        assert!(found[0].message.contains("nft insert rule inet mine forward iifname ndctl-a accept"));
        assert!(found[0].message.contains("oifname ndctl-a accept"));
        assert_eq!(found.len(), 1, "firewalld has a module of its own");
    }
}
