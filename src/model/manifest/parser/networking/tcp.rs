//! Parses `[[tcp]]`: forwards a port of the app's internal address, and optionally of every node, to a
//! process.

use crate::app::TcpSpec;
use crate::ids::ProcessName;
use crate::manifest::parser::reader::{Field, Keys, Section};
use crate::routes::internal::HTTP_PORT;
use crate::syntax::suggest::nearest;
use std::collections::BTreeMap;

pub(crate) const TCP_KEYS: Keys = Keys {
    known: &["process", "port", "target_port", "public_port"],
    later: &["host", "hosts", "tls", "sni", "proxy_protocol", "idle_timeout"],
    elsewhere: &[(&["path"], "[[route]]")],
};

/// Each is an entry in the firewall of every node, and may be a listener there.
const SERVICES_MAX: usize = 200;

/// Reads every `[[tcp]]`. `processes` are those of the app, each with whether it has a port.
pub(in crate::manifest::parser) fn read(
    sections: &[Section<'_>],
    processes: &BTreeMap<ProcessName, bool>,
    notes: &mut Vec<String>,
) -> Vec<TcpSpec> {
    let mut services: Vec<TcpSpec> = Vec::new();
    if let Some(section) = sections.get(SERVICES_MAX) {
        section
            .fail(format!("there are {} [[tcp]] tables; an app has at most {SERVICES_MAX}", sections.len()));
        return services;
    }

    for section in sections {
        let Some(service) = read_one(section, processes, notes) else { continue };
        let is_own_port = |tcp: &TcpSpec| tcp.process == service.process && tcp.target_port.is_none();
        if is_own_port(&service) && services.iter().any(is_own_port) {
            section.fail(format!(
                "process {} already has a [[tcp]] for its port: set target_port to reach another",
                service.process
            ));
        } else if let Some(other) = services.iter().find(|o| o.port.is_some() && o.port == service.port) {
            let port = service.port.unwrap_or_default();
            section.fail(format!("port {port} is already used by process {}: choose another", other.process));
        } else if let Some(port) =
            service.public_port.filter(|port| services.iter().any(|o| o.public_port == Some(*port)))
        {
            section.fail(format!("public_port {port} is used by another [[tcp]]: choose another"));
        } else {
            services.push(service);
        }
    }

    services
}

fn read_one(
    section: &Section<'_>,
    processes: &BTreeMap<ProcessName, bool>,
    notes: &mut Vec<String>,
) -> Option<TcpSpec> {
    section.check_keys(&TCP_KEYS);
    let port = section.get("port").map(|field| {
        let port = field.integer(1..=65_535, 5432).and_then(|port| u16::try_from(port).ok())?;
        if port == HTTP_PORT {
            field.fail("cannot be 80, which is reserved for HTTP: choose another, such as 8080");
            return None;
        }
        Some(port)
    });

    let process = match section.get("process") {
        Some(field) => {
            let name = field.string("a process name", "\"db\"")?;
            let name = ProcessName::new(name)
                .map_err(|e| field.fail(format_args!("is not a valid process: {e}")))
                .ok()?;
            check(section, &name, processes)?;
            name
        }
        None => {
            let process = the_only_one(section, processes)?;
            notes.push(format!("tcp: targets {process} (the only process with a port)"));
            process
        }
    };

    // `Some(None)` means an error, which is already reported.
    let port = match port {
        Some(None) => return None,
        Some(port) => port,
        None => None,
    };
    let public_port = match section.get("public_port") {
        Some(field) => Some(read_public_port(&field)?),
        None => None,
    };
    let target_port = match section.get("target_port") {
        Some(field) => Some(read_target_port(&field, port)?),
        None => None,
    };
    Some(TcpSpec { process, port: port.or(target_port), public_port, target_port })
}

fn read_target_port(field: &Field<'_>, port: Option<u16>) -> Option<u16> {
    let target = u16::try_from(field.integer(1..=65_535, 9001)?).ok()?;
    if port.is_none() && target == HTTP_PORT {
        field.fail(
            "is 80, which the app's address reserves for HTTP: add another for it, such as port = 8080",
        );
        return None;
    }
    Some(target)
}

fn read_public_port(field: &Field<'_>) -> Option<u16> {
    let port = u16::try_from(field.integer(1..=65_535, 5432)?).ok()?;
    // An app that held one of these after a reboot could lock operators or nodes out.
    let reserved_for = match port {
        22 => "the host's SSH server",
        80 | 443 => "HTTP routes",
        7400..=7403 | 7422 => "nodectl itself",
        _ => return Some(port),
    };
    field.fail(format_args!("is {port}, which is reserved for {reserved_for}: choose another"));
    None
}

fn check(section: &Section<'_>, name: &ProcessName, processes: &BTreeMap<ProcessName, bool>) -> Option<()> {
    match processes.get(name) {
        Some(true) => return Some(()),
        Some(false) => section.fail(format!(
            "[[tcp]] targets process {name}, which has no port: add port = 5432 to [process.{name}]"
        )),
        None => {
            let names = || processes.keys().map(ProcessName::as_str);
            let hint = match nearest(name.as_str(), names()) {
                Some(suggestion) => format!("did you mean {suggestion:?}?"),
                None => format!("there is {}", names().collect::<Vec<_>>().join(", ")),
            };
            section.fail(format!("[[tcp]] targets process {name}, which is not defined: {hint}"));
        }
    }

    None
}

fn the_only_one(section: &Section<'_>, processes: &BTreeMap<ProcessName, bool>) -> Option<ProcessName> {
    let serving: Vec<&ProcessName> =
        processes.iter().filter(|(_, has_port)| **has_port).map(|(name, _)| name).collect();
    match &serving[..] {
        [only] => return Some((*only).clone()),
        [] => section.fail("no process has a port for this [[tcp]]: add port = 5432 to one".into()),
        several => {
            let names: Vec<&str> = several.iter().map(|name| name.as_str()).collect();
            section.fail(format!(
                "a [[tcp]] must specify its process: add process = {:?}; those with a port are {}",
                names[0],
                names.join(", ")
            ));
        }
    }

    None
}
