//! The ports that a template would open on its host. Each stays closed unless the user publishes it.

use super::hosts::Exposure;
use crate::compose::Outcome::{Changed, Refused};
use crate::compose::app::push;
use crate::compose::yaml::{entries_mut, items, take};
use crate::compose::{Error, KeyReport, Source};
use std::collections::BTreeMap;

pub struct Port {
    pub service: String,
    /// A port or a range, with `/udp` unless it is TCP.
    pub target: String,
    pub public: String,
    pub is_published: bool,
}

impl Port {
    /// Its key in `Record::published`.
    pub fn key(&self) -> String {
        format!("{}:{}", self.service, self.target)
    }

    /// The argument of `--publish`.
    pub fn argument(&self) -> String {
        format!("{}:{}:{}", self.service, self.public, self.target)
    }

    /// Reads `[[SERVICE:]PUBLIC:]PORT[/udp]`, and returns the port's key and its public port.
    pub fn choose(ports: &[Port], argument: &str) -> Result<(String, String), Error> {
        let mut parts = argument.trim().trim_end_matches("/tcp").rsplitn(3, ':');
        let target = parts.next().unwrap_or_default();
        let public = parts.next();
        let service = parts.next();

        let is_meant =
            |port: &&Port| port.target == target && service.is_none_or(|name| name == port.service);
        let found: Vec<&Port> = ports.iter().filter(is_meant).collect();
        if let [port] = found[..] {
            return Ok((port.key(), public.unwrap_or(&port.public).to_owned()));
        }
        let known: Vec<String> = ports.iter().map(Port::argument).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(Error(format!("{argument:?} does not select one of the template's ports; it has {known}")))
    }
}

/// Turns `ports` into `expose`, and keeps only the `published` ones.
pub fn apply(source: &mut Source, exposures: &[Exposure], published: &BTreeMap<String, String>) -> Vec<Port> {
    let mut ports = Vec::new();
    for (name, service) in entries_mut(&mut source.document["services"]).filter(|(_, it)| it.is_object()) {
        for entry in items(&take(service, "ports")) {
            let field = |key: &str| entry[key].as_str().unwrap_or_default().to_owned();
            let mut target = field("target");
            if entry["protocol"] == "tcp" {
                push(service, "expose", target.as_str().into());
            } else {
                target = format!("{target}/{}", field("protocol"));
            }

            let has_url = exposures.iter().any(|it| {
                it.service == name && it.port.is_some_and(|port| target.parse::<u16>() == Ok(port))
            });
            let mut port =
                Port { service: name.to_owned(), target, public: field("published"), is_published: false };
            let is_known = ports.iter().any(|other: &Port| other.key() == port.key());
            if has_url || is_known || port.public.is_empty() || entry["host_ip"] != "0.0.0.0" {
                continue;
            }

            if let Some(public) = published.get(&port.key()) {
                let mut entry = entry.clone();
                entry["published"] = public.as_str().into();
                push(service, "ports", entry);
                port.public.clone_from(public);
                port.is_published = true;
            }
            ports.push(port);
        }
    }

    source.has_chosen_ports = true;
    let is_reachable = !exposures.is_empty() || ports.iter().any(|port| port.is_published);
    for port in ports.iter().filter(|port| !port.is_published) {
        let advice = format!("port {} stays closed without --publish {}", port.target, port.argument());
        let outcome =
            if is_reachable { Changed(advice) } else { Refused(format!("it has no URL, and {advice}")) };
        source.keys.push(KeyReport::new(format!("services.{}.ports", port.service), outcome));
    }
    ports
}
