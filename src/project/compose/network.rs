//! The port of a service. Compose lets services reach each other on any port, and a nodectl process
//! has one, so it is inferred where the file does not declare it.

use super::Outcome::{Changed, Kept, Unsupported};
use super::service::Service;
use super::yaml::{entries, items};
use serde_json::{Value, json};

pub(super) const ONE_NETWORK: &str = "every app can reach every other by its name; aliases are dropped";

/// Images that are commonly used without `ports`. None of them speaks HTTP.
const BACKENDS: [(&[&str], u16); 7] = [
    (&["postgres", "postgresql", "postgis", "pgvector", "timescaledb"], 5432),
    (&["mysql", "mariadb"], 3306),
    (&["redis", "valkey"], 6379),
    (&["mongo", "mongodb"], 27017),
    (&["memcached"], 11211),
    (&["rabbitmq"], 5672),
    (&["nats"], 4222),
];

impl Service<'_> {
    /// Chooses the port and returns the name of the process. Only `web` gets a URL.
    pub fn connect(&mut self) -> &'static str {
        let source = self.source;
        let declared =
            |key: &str| -> Vec<u16> { items(&source[key]).iter().filter_map(container_port).collect() };
        let (published, exposed) = (declared("ports"), declared("expose"));
        let backend = backend_port(source);
        let listed = [&published[..], &exposed[..]].concat();
        let port = backend
            .filter(|port| listed.contains(port))
            .or(listed.iter().copied().min_by_key(|port| [22, 443].contains(port)))
            .or_else(|| self.referenced_port())
            .or(backend);

        let mut public =
            items(&source["ports"]).iter().filter(|entry| !is_loopback(entry)).filter_map(container_port);
        let is_web = backend.is_none() && public.any(|public| Some(public) == port);
        self.report_ports(port, is_web);

        let Some(port) = port else { return "worker" };
        if listed.is_empty() {
            self.report("expose", Changed(format!("assuming that it listens on port {port}")));
        }
        self.process["port"] = port.into();
        if self.env.remove("PORT").is_some_and(|value| value != port.to_string()) {
            self.report("environment.PORT", Changed(format!("nodectl sets it to {port}")));
        }

        // Port 80 of an app's internal address always leads to it, as HTTP.
        if port != 80 {
            self.manifest["tcp"] = json!([{ "port": port }]);
        } else if !is_web {
            // Without a [[tcp]], a process with a port would be served publicly.
            self.manifest["tcp"] = json!([{ "port": 8080 }]);
        }

        if is_web { "web" } else { "server" }
    }

    fn report_ports(&mut self, chosen: Option<u16>, is_web: bool) {
        let source = self.source;
        for key in ["ports", "expose"] {
            for (index, entry) in items(&source[key]).iter().enumerate() {
                let outcome = match container_port(entry).filter(|port| Some(*port) == chosen) {
                    None => Unsupported(format!("{entry} is dropped: a process has one TCP port")),
                    Some(_) if key == "expose" => Kept,
                    Some(port) if is_web => Changed(format!(
                        "port {port} is served by the HTTP proxy; add a [[route]] for your domain"
                    )),
                    Some(port) if is_loopback(entry) => Changed(format!(
                        "port {port} was bound to loopback, so only other apps reach it; a [[route]] publishes it"
                    )),
                    Some(port) => Changed(format!("port {port} is reachable only from other apps")),
                };
                self.report(&format!("{key}[{index}]"), outcome);
            }
        }
    }

    /// The port in a mention such as `api:3000` or `http://api/` in any environment or command.
    fn referenced_port(&self) -> Option<u16> {
        let services = entries(&self.project.document["services"]);
        let settings: String = services
            .flat_map(|(_, other)| ["environment", "command"].map(|key| other[key].to_string()))
            .collect();

        let is_name_part = |c: char| c.is_alphanumeric() || "-_.".contains(c);
        settings.match_indices(self.name).find_map(|(at, name)| {
            let (before, after) = (&settings[..at], &settings[at + name.len()..]);
            if before.ends_with(is_name_part) || after.starts_with(is_name_part) {
                return None;
            }
            match after.strip_prefix(':') {
                // Keeping the @ rules out a user and password, as in postgres:1234@host.
                Some(rest) => rest.split(|c| !is_name_part(c) && c != '@').next()?.parse().ok(),
                None => before.ends_with("http://").then_some(80),
            }
        })
    }
}

/// `None` for UDP and for ranges.
fn container_port(entry: &Value) -> Option<u16> {
    let text = entry.get("target").unwrap_or(entry).as_str().filter(|_| entry["protocol"] != "udp")?;
    text.trim_end_matches("/tcp").rsplit(':').next()?.parse().ok()
}

fn is_loopback(entry: &Value) -> bool {
    let address = entry.get("host_ip").unwrap_or(entry).as_str().unwrap_or_default();
    ["127.", "::1", "[::1]"].iter().any(|prefix| address.starts_with(prefix))
}

fn backend_port(service: &Value) -> Option<u16> {
    let name = service["image"].as_str()?.rsplit('/').next()?.split([':', '@']).next()?;
    BACKENDS.iter().find(|(names, _)| names.contains(&name)).map(|(_, port)| *port)
}
