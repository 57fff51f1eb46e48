//! The names, networks and ports of a service.
//!
//! Within the project every port is reachable, so `ports` decides only what the outside reaches:
//! one HTTP port through the proxy, and others as public TCP or UDP ports. Databases stay inside.

use super::Outcome::{self, Changed, Kept, Refused, Unsupported};
use super::development::{is_backing, is_supporting};
use super::service::Service;
use super::values::{image_name, words};
use super::yaml::{entries, is_true, items, strings};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Images that are commonly used without `ports`. None of them speaks HTTP on this port.
const BACKENDS: [(&[&str], u16); 7] = [
    (&["postgres", "postgresql", "postgis", "pgvector", "timescaledb"], 5432),
    (&["mysql", "mariadb"], 3306),
    (&["redis", "valkey"], 6379),
    (&["mongo", "mongodb"], 27017),
    (&["memcached"], 11211),
    (&["rabbitmq"], 5672),
    (&["nats"], 4222),
];
const SERVER_PROGRAMS: [&str; 7] =
    ["postgres", "mysqld", "mariadbd", "redis-server", "valkey-server", "mongod", "memcached"];
/// Databases, brokers and debuggers. A file publishes them for a developer's machine, not for the internet.
const PRIVATE_PORTS: [u16; 18] = [
    1433, 1521, 2181, 2345, 3306, 4222, 5005, 5432, 5672, 6379, 7687, 9042, 9092, 9229, 9230, 9300, 11211,
    27017,
];
const JAVA_DEBUGGER_PORT: u16 = 5005;
const TLS_PORTS: [u16; 3] = [443, 8443, 9443];
/// Other protocols than plain HTTP.
const TCP_PORTS: [u16; 22] = [
    21, 22, 25, 53, 110, 143, 389, 465, 514, 587, 636, 993, 995, 1025, 1883, 2222, 5044, 5222, 6881, 8883,
    22000, 25565,
];
const NAMES_MAX: usize = 32;
const PUBLIC_PORTS_MAX: usize = 100;
/// The manifest refuses it in `public_udp`.
const DHCP_CLIENT_PORT: u16 = 68;

/// An entry of `ports` or `expose`.
struct Ports {
    target: RangeInclusive<u16>,
    /// The first port on the host. `None` lets Docker choose.
    published: Option<u16>,
    is_tcp: bool,
    is_udp: bool,
    /// It is bound to one address of the host, usually loopback, and so not meant for everyone.
    is_local: bool,
}

impl Service<'_> {
    /// Chooses the port and returns the name of the process. Only `web` gets a URL.
    pub fn connect(&mut self) -> Result<&'static str, String> {
        let source = self.source;
        let read = |key: &str| -> Result<Vec<Ports>, String> {
            let all = items(&source[key]).iter().map(|entry| parse(entry).ok_or_else(|| invalid(key, entry)));
            all.collect()
        };
        let (published, exposed) = (read("ports")?, read("expose")?);
        let candidates: &[Ports] = if self.context.source.has_chosen_ports { &[] } else { &published };
        let (port, is_web) = match self.context.source.http_ports.get(self.name) {
            _ if self.app.is_one_shot => (None, false),
            Some(port) => (port.or(choose(source, candidates, &exposed).0), true),
            None => choose(source, candidates, &exposed),
        };

        if let Some(port) = port {
            self.process["port"] = port.into();
            self.app.has_private_http_port = !is_web && may_be_http(source, port);
            // Port 80 of an app's internal address always leads to it, as HTTP. Without a [[tcp]], a process
            // with a port would be served publicly.
            if port != 80 || !is_web {
                self.manifest["tcp"] = json!([{ "port": if port == 80 { 8080 } else { port } }]);
            }
        }

        let is_beside_app = is_supporting(image_name(source));
        let runs_own_command = source["command"].is_null() && !self.app.is_one_shot;
        self.app.may_lack_port = port.is_none() && !is_web && runs_own_command && !is_beside_app;

        for (index, entry) in published.iter().enumerate() {
            let outcome = self.publish(entry, port, is_web);
            self.report(&format!("ports[{index}]"), outcome);
        }
        for (index, entry) in exposed.iter().enumerate() {
            self.report(&format!("expose[{index}]"), if entry.is_tcp { Kept } else { unproxied(entry) });
        }

        Ok(match port {
            _ if is_web => "web",
            Some(_) => "server",
            None => "worker",
        })
    }

    fn publish(&mut self, entry: &Ports, main: Option<u16>, is_web: bool) -> Outcome {
        let port = *entry.target.start();
        let inside = |reason: &str| {
            Changed(format!(
                "port {port} {reason}, so only other services and `nodectl app port-forward` reach it"
            ))
        };

        match entry.published {
            Some(first) if entry.is_udp && !entry.is_local && !self.app.is_one_shot => {
                self.publish_udp(entry, first, is_web)
            }
            _ if !entry.is_tcp => unproxied(entry),
            _ if main.is_none() => Changed("a service that runs to completion publishes no port".into()),
            Some(first) if self.context.source.has_chosen_ports => self.add_public_ports(entry, first, main),
            _ if is_web && main == Some(port) && entry.target.len() == 1 => {
                Changed(format!("port {port} is served by the HTTP proxy, at the app's URL"))
            }
            _ if entry.is_local => inside("was bound to one address of the host"),
            _ if is_private(self.source, port) => inside("belongs to a database or a debugger"),
            None => inside("has no fixed port on the host"),
            Some(443) if is_web => {
                Changed(format!("the proxy serves HTTPS itself, so port {port} is not published"))
            }
            Some(first) => self.add_public_ports(entry, first, main),
        }
    }

    fn publish_udp(&mut self, entry: &Ports, first: u16, is_web: bool) -> Outcome {
        let port = *entry.target.start();
        match first {
            _ if self.context.source.has_chosen_ports => self.add_public_udp(entry, first),
            _ if is_private(self.source, port) => unproxied(entry),
            // HTTP/3 would bypass the access restrictions of the routes.
            443 if is_web => {
                Changed(format!("the proxy serves HTTPS itself, so UDP port {port} is not published"))
            }
            _ => self.add_public_udp(entry, first),
        }
    }

    fn add_public_udp(&mut self, entry: &Ports, first: u16) -> Outcome {
        if self.context.source.is_copy {
            return Changed(format!("UDP port {first} stays with the original project"));
        }
        let mut ports = items(&self.process["public_udp"]).to_vec();
        if ports.len() + entry.target.len() > PUBLIC_PORTS_MAX {
            return Unsupported(format!("a service publishes at most {PUBLIC_PORTS_MAX} UDP ports"));
        }

        for (port, public) in entry.target.clone().zip(first..=u16::MAX) {
            let pair = Value::from(format!("{public}:{port}"));
            if ports.contains(&pair) {
                continue;
            }
            if public == DHCP_CLIENT_PORT {
                return Unsupported(format!("UDP port {public} is reserved for the host's DHCP client"));
            }
            let prefix = format!("{public}:");
            if ports.iter().filter_map(Value::as_str).any(|other| other.starts_with(&prefix)) {
                return Unsupported(format!("UDP port {public} is published twice"));
            }
            ports.push(pair);
        }
        self.process["public_udp"] = ports.into();

        Changed(format!("port {} is public as UDP port {first} of the service's node", entry.target.start()))
    }

    fn add_public_ports(&mut self, entry: &Ports, first: u16, main: Option<u16>) -> Outcome {
        if self.context.source.is_copy {
            return Changed(format!("port {first} stays with the original project"));
        }
        let mut services = items(&self.manifest["tcp"]).to_vec();
        let pairs = entry.target.clone().zip(first..=u16::MAX);
        if services.len() + entry.target.len() > PUBLIC_PORTS_MAX {
            return Unsupported(format!("a service publishes at most {PUBLIC_PORTS_MAX} ports"));
        }
        if let Some((port, public)) =
            pairs.clone().find(|(_, it)| matches!(it, 22 | 80 | 443 | 7400..=7403 | 7422))
        {
            return Unsupported(format!(
                "the nodes use port {public} themselves; publish port {port} on another"
            ));
        }

        for (port, public) in pairs {
            // The same port is often listed for both IPv4 and IPv6.
            if services.iter().any(|other| other["public_port"] == public) {
                continue;
            }

            let is_unpublished =
                |other: &Value| other.get("target_port").is_none() && other.get("public_port").is_none();
            if main == Some(port) && services.first().is_some_and(is_unpublished) {
                services[0]["public_port"] = public.into();
            } else {
                let is_free =
                    |inner: &u16| *inner != 80 && services.iter().all(|other| other["port"] != *inner);
                let inner = [port, public].into_iter().chain(10_000..u16::MAX).find(is_free);
                services.push(json!({ "target_port": port, "port": inner, "public_port": public }));
            }
        }
        self.manifest["tcp"] = services.into();

        Changed(format!("port {} is public as TCP port {first} of every node", entry.target.start()))
    }

    /// The names under which other services reach this one. The service's own comes first.
    pub fn names(&mut self) -> Vec<String> {
        let (source, project) = (self.source, self.context.source);
        let container = format!("{}-{}-1", project.own_name, self.name);
        let aliases = entries(&source["networks"]).flat_map(|(_, network)| strings(&network["aliases"]));
        let links = project.services().flat_map(|(_, other)| strings(&other["links"]));
        let links = links.filter_map(|link| link.split_once(':')).filter(|(name, _)| *name == self.name);
        let others = [
            source["container_name"].as_str().unwrap_or(&container),
            source["hostname"].as_str().unwrap_or("").trim_end_matches('.'),
        ];

        let mut seen: BTreeSet<String> = project.services().map(|(name, _)| name.to_lowercase()).collect();
        let mut names = vec![self.name.to_lowercase()];
        for name in others.into_iter().chain(aliases).chain(links.map(|(_, alias)| alias)) {
            let fits = name.split('.').all(|part| (1..=63).contains(&part.len()));
            if fits && seen.insert(name.to_lowercase()) {
                names.push(name.to_lowercase());
            }
        }

        if names.len() > NAMES_MAX {
            names.truncate(NAMES_MAX);
            self.report("networks", Unsupported(format!("a service has at most {NAMES_MAX} names")));
        }
        names
    }

    pub fn join_networks(&mut self, value: &Value) -> Outcome {
        let project = self.context.source;
        let defined = &project.document["networks"];
        if entries(value).next().is_some()
            && entries(value).all(|(name, _)| is_true(&defined[name]["internal"]))
        {
            self.manifest["network"]["egress"] = json!([]);
        }

        let is_apart = |other: &Value| {
            let has = |name: &str| {
                other["networks"].get(name).is_some() || (name == "default" && other["networks"].is_null())
            };
            !entries(value).any(|(name, _)| has(name))
        };
        let is_set = |key: &str| entries(value).any(|(_, network)| !network[key].is_null());
        let is_on_lan =
            |name: &str| defined[name]["driver"] == "macvlan" || defined[name]["driver"] == "ipvlan";
        if entries(value).any(|(name, _)| is_on_lan(name)) {
            Refused("a container cannot have an address on the node's network".into())
        } else if is_set("ipv4_address") || is_set("ipv6_address") {
            Unsupported("a service has no fixed address; use its name".into())
        } else if entries(value)
            .any(|(name, _)| defined[name]["external"].is_object() || is_true(&defined[name]["external"]))
        {
            Changed("apps outside the project are reached by their own names".into())
        } else if project.services().any(|(_, other)| is_apart(other)) {
            Changed("the project has one network, so services on different ones can reach each other".into())
        } else {
            Kept
        }
    }

    pub fn set_network_mode(&mut self, mode: &str) -> Outcome {
        match mode {
            "" | "bridge" | "default" => Kept,
            "host" => Refused("a container cannot use the host network; publish its ports instead".into()),
            "none" => {
                self.manifest["network"]["egress"] = json!([]);
                Changed("it reaches other apps, but nothing outside the cluster".into())
            }
            _ if mode.contains(':') => {
                Refused(
"services cannot share a network; use the service's name, or make this one a [[process.NAME.sidecar]] \
                 in a nodectl.toml".into())
            }
            _ => Changed("it is on the project's network".into()),
        }
    }

    pub fn add_hosts(&mut self, value: &Value) -> Outcome {
        let (gateways, lines): (Vec<&str>, Vec<&str>) =
            strings(value).partition(|line| line.ends_with("host-gateway"));
        if !lines.is_empty() {
            self.process["extra_hosts"] = lines.iter().map(|line| line.replace(['[', ']'], "")).collect();
        }
        if gateways.is_empty() {
            Kept
        } else {
            Unsupported("host-gateway: containers cannot reach the node's ports".into())
        }
    }
}

/// The well-known port of a database image, unless the service runs something else or may have moved it.
pub fn backend_port(service: &Value) -> Option<u16> {
    let (command, _) = words(&service["command"]).ok()?;
    let is_server = command
        .first()
        .is_none_or(|first| first.starts_with('-') || SERVER_PROGRAMS.contains(&first.as_str()));
    let (_, port) = BACKENDS.iter().find(|(names, _)| names.contains(&image_name(service)))?;
    (is_server && service["entrypoint"].is_null()).then_some(*port)
}

/// The port that must be open for the service to be ready, and whether it is served as HTTP.
fn choose(service: &Value, published: &[Ports], exposed: &[Ports]) -> (Option<u16>, bool) {
    let first = |entry: &Ports| *entry.target.start();
    let is_http =
        |port: &u16| !is_private(service, *port) && !TCP_PORTS.contains(port) && !TLS_PORTS.contains(port);
    let public = published.iter().filter(|entry| entry.is_tcp && !entry.is_local && entry.target.len() == 1);
    // Both Python's debugger and web apps use 5678. It is the debugger if the health check calls another port.
    let check = service["healthcheck"]["test"].to_string();
    let is_debugger = |port: u16| {
        port == 5678
            && ["localhost:", "127.0.0.1:"].iter().any(|host| check.contains(host))
            && !check.contains(":5678")
    };
    if let Some(port) = public.map(first).filter(is_http).min_by_key(|port| (*port != 80, is_debugger(*port)))
    {
        return (Some(port), true);
    }

    let backend = backend_port(service);
    let listed = published.iter().chain(exposed).filter(|entry| entry.is_tcp).map(first);
    let port = listed.min_by_key(|port| (Some(*port) != backend, !is_http(port)));
    (port.or(backend.filter(|_| !may_move_port(service))), false)
}

/// Apps also listen on the ports of debuggers.
fn may_be_http(service: &Value, port: u16) -> bool {
    let is_database =
        is_backing(image_name(service)) || (is_private(service, port) && port != JAVA_DEBUGGER_PORT);
    !is_database && !TCP_PORTS.contains(&port) && !TLS_PORTS.contains(&port)
}

fn may_move_port(service: &Value) -> bool {
    let command = service["command"].to_string();
    ["port", "-p ", "\"-p\"", "conf", "socket"].iter().any(|word| command.contains(word))
        || entries(&service["environment"]).any(|(name, _)| name.contains("PORT"))
        || items(&service["volumes"])
            .iter()
            .any(|mount| mount["target"].as_str().is_some_and(|path| path.starts_with("/etc/")))
        || !service["configs"].is_null()
}

fn is_private(service: &Value, port: u16) -> bool {
    // NATS and RabbitMQ have an HTTP console.
    let is_console = [8222, 15672].contains(&port);
    !is_console
        && (PRIVATE_PORTS.contains(&port)
            || BACKENDS.iter().any(|(names, _)| names.contains(&image_name(service))))
}

fn parse(entry: &Value) -> Option<Ports> {
    if let Some(short) = entry.as_str() {
        let (ports, protocol) = short.split_once('/').unwrap_or((short, "tcp"));
        let target = range(ports.rsplit(':').next()?)?;
        return Some(Ports {
            target,
            published: None,
            is_tcp: protocol == "tcp",
            is_udp: protocol == "udp",
            is_local: false,
        });
    }

    let published = match entry["published"].as_str()? {
        "" | "0" => None,
        written => Some(*range(written)?.start()),
    };
    let is_local = entry["host_ip"] != "0.0.0.0" && entry["host_ip"] != "::";
    Some(Ports {
        target: range(entry["target"].as_str()?)?,
        published,
        is_tcp: entry["protocol"] == "tcp",
        is_udp: entry["protocol"] == "udp",
        is_local,
    })
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.trim().parse::<u16>().ok()?, last.trim().parse::<u16>().ok()?);
    (1..=last).contains(&first).then_some(first..=last)
}

fn invalid(key: &str, entry: &Value) -> String {
    let parts: Vec<&str> =
        [entry, &entry["published"], &entry["target"]].into_iter().filter_map(Value::as_str).collect();
    format!("{key}: {:?} is not a port, or a range, from 1 to 65535", parts.join(":").trim_start_matches(':'))
}

/// The outcome for an unpublished port of another protocol than TCP.
fn unproxied(entry: &Ports) -> Outcome {
    let port = entry.target.start();
    match entry.is_udp {
        true => Changed(format!("UDP port {port} is reachable only by services that run on the same node")),
        false => Unsupported(format!("port {port} is unreachable: nodectl carries only TCP and UDP")),
    }
}
