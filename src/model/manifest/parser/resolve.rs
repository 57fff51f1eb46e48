//! Completes a spec from its image: port, command and HEALTHCHECK. `image_volumes` has its VOLUME.

use super::reader::ManifestError;
use super::{Manifest, note_defaults};
use crate::app::{AppSpec, Check, Health, ProcessSpec};
use crate::ids::ProcessName;
use crate::project::main_process;

/// The image properties needed to complete a spec.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageFacts {
    /// TCP ports of EXPOSE, in order.
    pub tcp_ports: Vec<u16>,
    /// It has an entrypoint or a command.
    pub has_command: bool,
    /// It runs the built-in static file server.
    pub is_static_site: bool,
    /// Paths of VOLUME.
    pub volumes: Vec<String>,
    /// Its HEALTHCHECK.
    pub health: Option<Health>,
}

/// A complete spec, with notes on the defaults applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    pub spec: AppSpec,
    pub notes: Vec<String>,
}

/// The default port of a web process: the most common one in web framework images.
pub const DEFAULT_PORT: u16 = 8080;

/// Preferred in this order among several exposed ports.
const HTTP_PORTS: [u16; 8] = [DEFAULT_PORT, 80, 8000, 3000, 5000, 8025, 8123, 15672];

/// Well-known ports that do not speak plain HTTP.
const OTHER_PROTOCOLS: [(u16, &str); 17] = [
    (22, "SSH"),
    (25, "SMTP"),
    (53, "DNS"),
    (443, "TLS"),
    (1025, "SMTP"),
    (1433, "SQL Server"),
    (1883, "MQTT"),
    (3306, "MySQL"),
    (4222, "NATS"),
    (5432, "PostgreSQL"),
    (5672, "AMQP"),
    (6379, "Redis"),
    (8443, "TLS"),
    (9092, "Kafka"),
    (11211, "memcached"),
    (27017, "MongoDB"),
    (33060, "MySQL"),
];

impl Manifest {
    /// Fills in the values that come from the image.
    ///
    /// # Errors
    /// A process without a command in an image that has none.
    pub fn resolve(&self, image: &ImageFacts) -> Result<Resolved, Vec<ManifestError>> {
        let mut resolved = Resolved { spec: self.spec.clone(), notes: self.notes.clone() };
        if image.is_static_site {
            super::site::mount_at_prefixes(&mut resolved.spec);
        }

        let mut errors = Vec::new();
        for (name, process) in &mut resolved.spec.processes {
            if process.port.is_none() && name.as_str() == "web" {
                let (port, from) = port_of(image);
                process.port = Some(port);
                resolved.notes.push(format!("{name}: port {port} ({from})"));
            }

            if let Err((key, message)) = fit_to_image(name, process, image) {
                let line = self.lines.get(name).copied().unwrap_or(1);
                errors.push(ManifestError {
                    file: self.file.clone(),
                    line,
                    key: format!("process.{name}.{key}"),
                    message,
                });
            }
        }

        let has_port = resolved.spec.processes.values().any(|process| process.port.is_some());
        if !has_port && resolved.spec.network.project.is_none() && primary_process(&resolved.spec).is_some() {
            resolved.notes.push(
                "no process has a port, so the app has no URL: name one web, or add port = 8080".into(),
            );
        }

        resolved.notes.extend(advice(&resolved.spec, image));
        if errors.is_empty() { Ok(resolved) } else { Err(errors) }
    }
}

/// The app of `deploy --image`: one process, `web`, that runs the image's own command.
///
/// # Errors
/// The image has no command.
pub fn from_image(image: &ImageFacts, port: Option<u16>) -> Result<Resolved, String> {
    if !image.has_command {
        return Err("the image names no command to run: write a nodectl.toml with app, image and, \
                    below [process.web], command = [\"/path/to/program\"]"
            .into());
    }

    let (port, from) = port.map_or_else(|| port_of(image), |port| (port, "--port".into()));
    let process = ProcessSpec { port: Some(port), ..ProcessSpec::default() };
    let mut notes = Vec::new();
    let defaults = ["count 1", "cpu 100m", "memory 256 MB", "health tcp"].map(String::from);
    note_defaults(&mut notes, "web", &defaults);
    notes.push(format!("web: port {port} ({from})"));

    let web = ProcessName::new("web").expect("a DNS label");
    let spec = AppSpec { processes: [(web, process)].into(), ..AppSpec::default() };
    notes.extend(advice(&spec, image));
    Ok(Resolved { spec, notes })
}

/// `deploy --image` for an existing app: its current spec, checked against the new image.
///
/// # Errors
/// The spec relies on a command or a HEALTHCHECK that the new image lacks.
pub fn with_new_image(current: &AppSpec, image: &ImageFacts, port: Option<u16>) -> Result<Resolved, String> {
    let mut spec = current.clone();
    let mut notes = vec!["keeping the app's processes, environment, volumes and routes".to_owned()];
    for (name, process) in &mut spec.processes {
        fit_to_image(name, process, image).map_err(|(_, message)| message)?;
        if Some(name) != primary_process(current) {
            continue;
        }

        if port.is_some() {
            process.port = port;
        } else if let Some(kept) = process.port
            && !image.tcp_ports.is_empty()
            && !image.tcp_ports.contains(&kept)
        {
            let (exposed, _) = port_of(image);
            notes.push(format!("{name}: keeping port {kept}; --port {exposed} uses the image's"));
        }
    }

    notes.extend(advice(&spec, image));
    Ok(Resolved { spec, notes })
}

/// The process that command-line flags apply to: the one that serves, else the first.
pub(crate) fn primary_process(spec: &AppSpec) -> Option<&ProcessName> {
    main_process(spec)
        .or_else(|| spec.processes.iter().find(|(_, process)| !process.once).map(|(name, _)| name))
}

/// Checks that there is a command and takes over the HEALTHCHECK. An error is a key and a message.
fn fit_to_image(
    name: &ProcessName,
    process: &mut ProcessSpec,
    image: &ImageFacts,
) -> Result<(), (&'static str, String)> {
    let (has_default, cause) = match &process.container.entrypoint {
        Some(words) => (!words.is_empty(), "an empty entrypoint discards the image's"),
        None => (image.has_command, "its image names none"),
    };
    if process.command.is_none() && !has_default {
        let fix = format!("add command = [\"/path/to/program\"] to [process.{name}]");
        return Err(("command", format!("process {name} has no command, and {cause}: {fix}")));
    }
    if process.container.image_health {
        let missing = || format!("process {name} has health = \"image\", but the image has no HEALTHCHECK");
        process.health = image.health.clone().ok_or_else(|| ("health", missing()))?;
    }

    Ok(())
}

/// Notes on features of the image that the spec leaves unused.
fn advice(spec: &AppSpec, image: &ImageFacts) -> Vec<String> {
    let mut notes = Vec::new();
    for (name, process) in &spec.processes {
        let is_primary = Some(name) == primary_process(spec);
        if is_primary && image.health.is_some() && process.health.check == Check::Tcp {
            notes.push(format!("{name}: the image's HEALTHCHECK is ignored; health = \"image\" uses it"));
        }

        if let Some(port) = process.port
            && let Some(protocol) = protocol_of(port)
            && !spec.tcp.iter().any(|service| service.process == *name)
            && spec.network.project.is_none()
        {
            notes.push(format!(
                "{name}: port {port} is usually {protocol}, not HTTP; to reach it from other apps, \
                 add [[tcp]] with process = \"{name}\" and port = {port} to the manifest"
            ));
        }
    }

    notes
}

pub(crate) fn protocol_of(port: u16) -> Option<&'static str> {
    OTHER_PROTOCOLS.iter().find(|(known, _)| *known == port).map(|(_, protocol)| *protocol)
}

/// The exposed port most likely to speak HTTP, else 8080; and the reason for the choice.
fn port_of(image: &ImageFacts) -> (u16, String) {
    match &image.tcp_ports[..] {
        [port] => (*port, "the image exposes it".into()),
        [] => (DEFAULT_PORT, "default: the image exposes none".into()),
        several @ [first, ..] => {
            let known = HTTP_PORTS.iter().find(|port| several.contains(port));
            let port =
                known.or_else(|| several.iter().find(|port| protocol_of(**port).is_none())).unwrap_or(first);
            let ports: Vec<String> = several.iter().map(u16::to_string).collect();
            (*port, format!("the image exposes {}; set port to choose another", ports.join(", ")))
        }
    }
}
