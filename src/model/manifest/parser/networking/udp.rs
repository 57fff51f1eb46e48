//! Parses `public_udp`: the UDP ports that a process publishes on the nodes where it runs.

use crate::app::AppSpec;
use crate::manifest::parser::reader::{Field, Section};
use std::collections::BTreeMap;

const PORTS_MAX: usize = 100;
/// A DHCP client uses a raw socket, so the node cannot see that its port is taken.
const DHCP_CLIENT_PORT: u16 = 68;

/// Each entry is `PORT`, or `PUBLIC:TARGET` as in Docker.
pub(in crate::manifest::parser) fn read(field: &Field<'_>) -> Option<BTreeMap<u16, u16>> {
    let mut ports = BTreeMap::new();
    for entry in field.elements() {
        let text = match entry.is_integer() {
            true => entry.integer(1..=65_535, 53)?.to_string(),
            false => entry.string("a port", "\"53:5353\"")?.to_owned(),
        };
        let problem = match parse(&text) {
            None => format!("must list PORT or PUBLIC:TARGET, from 1 to 65535; one is {text:?}"),
            Some((DHCP_CLIENT_PORT, _)) => {
                "has port 68, which is reserved for the host's DHCP client".to_owned()
            }
            Some((public, _)) if ports.contains_key(&public) => format!("has port {public} twice"),
            Some(_) if ports.len() == PORTS_MAX => format!("has more than {PORTS_MAX} ports"),
            Some((public, target)) => {
                ports.insert(public, target);
                continue;
            }
        };
        entry.fail(problem);
        return None;
    }
    Some(ports)
}

/// Call after the processes have been read into `spec`.
pub(in crate::manifest::parser) fn check(top: &Section<'_>, spec: &AppSpec) {
    let mut owners = BTreeMap::new();
    for (name, process) in &spec.processes {
        for port in process.container.public_udp.keys() {
            if process.once {
                top.fail(format!("process {name} runs once, so it cannot publish UDP port {port}"));
            } else if let Some(other) = owners.insert(*port, name) {
                top.fail(format!(
                    "processes {other} and {name} both publish UDP port {port}: choose another"
                ));
            }
        }
    }
}

fn parse(entry: &str) -> Option<(u16, u16)> {
    let entry = entry.strip_suffix("/udp").unwrap_or(entry);
    let (public, target) = entry.split_once(':').unwrap_or((entry, entry));
    let port = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port != 0);
    port(public).zip(port(target))
}
