//! Evaluates another program's nftables chain, such as firewalld's, for a new connection.
//!
//! The rules are read in the format of libnftables-json(5). As in `inbound`, a condition that is not understood
//! counts in favour of a TCP connection, and against a datagram.

use super::datagrams::{Datagram, is_multicast};
use super::inbound::{Applies, IpVersion, JUMPS_MAX, Origin, Verdict};
use crate::network::nft::HookedChain;
use serde_json::Value;
use std::io;
use std::process::{Command, Stdio};

#[derive(Clone, Copy)]
pub(in crate::network) struct Connection<'a> {
    pub port: u16,
    pub origin: Origin,
    pub version: IpVersion,
    /// `None` for TCP.
    pub datagram: Option<Datagram<'a>>,
}

impl Connection<'_> {
    pub fn protocol(self) -> &'static str {
        if self.datagram.is_some() { "udp" } else { "tcp" }
    }

    /// For a datagram, a rule that is not understood counts only if it names the port.
    pub fn settle(self, applies: Applies, names_ports: bool) -> Applies {
        if applies == Applies::Maybe && self.datagram.is_some() && !names_ports {
            Applies::No
        } else {
            applies
        }
    }
}

/// Whether the chain certainly drops or rejects the connection. False if `nft` is not installed.
pub(in crate::network) fn blocks(
    chain: &HookedChain,
    family: &str,
    connection: Connection<'_>,
) -> io::Result<bool> {
    Ok(list_table(family, &chain.table)?.is_some_and(|listing| blocks_in(&listing, chain, connection)))
}

/// As [`blocks`], for a table that is listed already.
pub(super) fn blocks_in(listing: &Value, chain: &HookedChain, connection: Connection<'_>) -> bool {
    let table = Table { objects: elements(&listing["nftables"]), connection };
    if table.all("table").any(|it| elements(&it["flags"]).iter().any(|flag| flag == "dormant")) {
        return false;
    }
    table.evaluate(&chain.name, 0).map_or(chain.drops_by_default, |verdict| verdict == Verdict::Drop)
}

/// `None` without `nft`, or if it cannot list the table, which may just have been deleted.
pub(super) fn list_table(family: &str, table: &str) -> io::Result<Option<Value>> {
    // A service's PATH may lack the sbin directories.
    for program in ["nft", "/usr/sbin/nft"] {
        match Command::new(program)
            .args(["--json", "list", "table", family, table])
            .stdin(Stdio::null())
            .output()
        {
            Ok(output) => return Ok(serde_json::from_slice(&output.stdout).ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

struct Table<'a> {
    objects: &'a [Value],
    connection: Connection<'a>,
}

impl Table<'_> {
    fn all(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.objects.iter().filter_map(move |object| object.get(kind))
    }

    /// `None` if the packet returns from the chain.
    fn evaluate(&self, chain: &str, depth: u32) -> Option<Verdict> {
        let rules = self.all("rule").filter(|rule| rule["chain"] == chain);
        let actions =
            rules.flat_map(|rule| std::iter::repeat(rule).zip(self.actions(elements(&rule["expr"]))));
        for (rule, (applies, action)) in actions {
            let kind = kind_of(action);
            let verdict = match kind {
                "accept" | "queue" | "xt" => Some(Verdict::Accept),
                "drop" | "reject" => Some(Verdict::Drop),
                "jump" | "goto" if depth < JUMPS_MAX => {
                    self.evaluate(action[kind]["target"].as_str()?, depth + 1)
                }
                _ => None,
            };

            let returns = verdict.is_none() && matches!(kind, "return" | "goto");
            if applies == Applies::Yes && (returns || verdict.is_some()) {
                return verdict;
            }
            if let Some(datagram) = self.connection.datagram
                && (returns || verdict.is_some())
            {
                let name = format!("handle {} in the nftables chain {chain}", rule["handle"]);
                datagram.note_unclear_rule(self.connection.port, name);
                if verdict == Some(Verdict::Accept) {
                    continue;
                }
                return Some(Verdict::Drop);
            }
            if returns || verdict == Some(Verdict::Accept) {
                return Some(Verdict::Accept);
            }
        }
        None
    }

    /// The actions that a rule may take. A verdict map has several.
    fn actions<'a>(&'a self, statements: &'a [Value]) -> Vec<(Applies, &'a Value)> {
        let Some((last, conditions)) = statements.split_last() else { return Vec::new() };
        let names_ports = conditions.iter().any(|it| it["match"]["left"]["payload"]["field"] == "dport");
        let applies = conditions.iter().map(|it| self.applies(it, names_ports)).min().unwrap_or(Applies::Yes);
        let applies = self.connection.settle(applies, names_ports);

        let mut actions = Vec::new();
        match last.get("vmap") {
            Some(map) => {
                for pair in self.members(&map["data"]) {
                    let of_key = self.matches(&map["key"], &pair[0], names_ports);
                    actions.push((self.connection.settle(applies.min(of_key), names_ports), &pair[1]));
                }
            }
            None => actions.push((applies, last)),
        }
        actions.retain(|(applies, _)| *applies != Applies::No);
        actions
    }

    fn applies(&self, statement: &Value, names_ports: bool) -> Applies {
        if matches!(kind_of(statement), "counter" | "log") {
            return Applies::Yes;
        }
        // A sender's first datagram is within every rate limit. `inv` stands for `over`.
        if self.connection.datagram.is_some() && kind_of(statement) == "limit" {
            return if statement["limit"]["inv"].as_bool() == Some(true) {
                Applies::No
            } else {
                Applies::Yes
            };
        }
        let condition = &statement["match"];
        let left = &condition["left"];
        let headers = ["ether", self.connection.version.keyword(), self.connection.protocol(), "th"];
        if left["payload"]["protocol"].as_str().is_some_and(|header| !headers.contains(&header)) {
            return Applies::No;
        }

        let results = self.members(&condition["right"]).iter().map(|it| self.matches(left, it, names_ports));
        match (condition["op"].as_str(), results.max().unwrap_or(Applies::No)) {
            (Some("==" | "in"), result) => result,
            (Some("!="), Applies::Yes) => Applies::No,
            (Some("!="), Applies::No) => Applies::Yes,
            _ => Applies::Maybe,
        }
    }

    /// Whether the connection has `value` in the field that `left` selects.
    fn matches(&self, left: &Value, value: &Value, names_ports: bool) -> Applies {
        // An element with a comment or a counter is wrapped.
        let value = value.pointer("/elem/val").unwrap_or(value);
        let text = value.as_str().unwrap_or_default();
        let selector = &left[kind_of(left)];
        let Connection { port, origin, version, datagram } = self.connection;
        let protocol = self.connection.protocol();
        let number = if datagram.is_some() { libc::IPPROTO_UDP } else { libc::IPPROTO_TCP };

        let holds = match selector["field"].as_str().or(selector["key"].as_str()).unwrap_or_default() {
            "dport" => {
                let bounds = elements(value.get("range").unwrap_or(value));
                let port = Some(u64::from(port));
                (selector["protocol"] == protocol || selector["protocol"] == "th")
                    && (bounds.first().and_then(Value::as_u64)..=bounds.last().and_then(Value::as_u64))
                        .contains(&port)
            }
            "state" => text == "new",
            "status" if text == "dnat" => false,
            "l4proto" | "protocol" | "nexthdr" | "nfproto" => match text {
                "ip" | "ipv4" => version == IpVersion::V4,
                "ip6" | "ipv6" => version == IpVersion::V6,
                _ => text == protocol || *value == number,
            },
            "iif" | "iifname" if datagram.is_some() => datagram.is_some_and(|it| it.arrives_on(text)),
            "saddr" if datagram.is_some() => match datagram.zip(network_text(value)) {
                Some((datagram, network)) => datagram.is_from(&network),
                None => return Applies::Maybe,
            },
            "daddr" if datagram.is_some() && is_multicast(text) => false,
            "iif" | "iifname" if origin.never_arrives_on(text) => false,
            // A port that is opened only to some addresses, such as those of a CDN, is open on purpose.
            "saddr" if !names_ports && origin == Origin::Internet => false,
            _ => return Applies::Maybe,
        };
        if holds { Applies::Yes } else { Applies::No }
    }

    /// The members of a list, or of an anonymous or named set or map.
    fn members<'a>(&'a self, value: &'a Value) -> &'a [Value] {
        let Some(name) = value.as_str().and_then(|text| text.strip_prefix('@')) else {
            return elements(value.get("set").unwrap_or(value));
        };
        let named = self.all("set").chain(self.all("map")).find(|set| set["name"] == name);
        named.map(|set| elements(&set["elem"])).unwrap_or_default()
    }
}

/// An address or a prefix, as in `192.0.2.0/24`.
pub(super) fn network_text(value: &Value) -> Option<String> {
    match value.get("prefix") {
        Some(prefix) => Some(format!("{}/{}", prefix["addr"].as_str()?, prefix["len"])),
        None => value.as_str().map(str::to_owned),
    }
}

/// A statement or an expression is an object with one key.
fn kind_of(value: &Value) -> &str {
    value.as_object().and_then(|object| object.keys().next()).map_or("", String::as_str)
}

/// A list of one element may be written as that element.
fn elements(value: &Value) -> &[Value] {
    match value {
        Value::Array(all) => all,
        Value::Null => &[],
        single => std::slice::from_ref(single),
    }
}
