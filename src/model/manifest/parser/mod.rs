//! Parses `nodectl.toml` strictly into a [`Manifest`], collecting all errors.
//!
//! ```text
//!   text ──parse──▶ Manifest ──resolve(image facts)──▶ Resolved { spec, notes }
//!                                                        ▲
//!   --image NAME ───────────from_image(image facts)──────┘
//! ```
//!
//! An unknown key is rejected with its line and the nearest known key; keys reserved for later versions are
//! rejected by name. `reader.rs` walks the tables; the other files define the keys.

mod alert;
mod build;
pub mod built;
mod cache;
mod config;
mod container;
pub(super) mod databases;
mod environment;
pub(super) mod health;
pub mod inherited;
pub(super) mod job;
mod key_list;
pub(super) mod networking;
pub(crate) mod outside_routes;
mod overrides;
pub(super) mod process;
pub(super) mod project;
mod reader;
pub(super) mod resolve;
pub(super) mod rollout;
pub(super) mod route;
mod scheduling;
mod secrets;
mod shell;
pub(super) mod sidecar;
pub(super) mod signal;
pub mod site;
pub(super) mod storage;

pub use build::SourceBuild;
pub use environment::{Environments, environments, flatten, merge as merge_tables};
pub use overrides::Overrides;
pub use process::COUNT_MAX;
pub use reader::ManifestError;
pub use resolve::{DEFAULT_PORT, ImageFacts, Resolved, from_image, with_new_image};
pub use rollout::pipeline::{Destination, parse_pipeline};
pub use shell::command_line_words;
pub(crate) use shell::shell_words;

use crate::app::config::Config;
use crate::app::{AppSpec, DeployPolicy};
use crate::ids::{AppName, ProcessName, SecretName};
use process::Process;
use reader::{Env, Keys, Reader, Section};
use route::Route;
use std::collections::BTreeMap;

/// A manifest longer than this is a mistake; the state store's entries have a limit too.
pub const TEXT_BYTES_MAX: usize = 512 * 1024;
const PROCESSES_MAX: usize = 50;
/// The process name of `release_command`.
pub const PROCESS_OF_RELEASE: &str = "release";
pub(super) const ROUTES_MAX: usize = 200;

/// A validated manifest. The spec is complete except for values that come from the image, which
/// [`Manifest::resolve`] fills in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub app: AppName,
    /// `None` if the image is built or specified separately.
    pub image: Option<String>,
    pub build: Option<Static>,
    pub source_build: Option<SourceBuild>,
    /// The private files that a static site publishes deliberately, as patterns.
    pub downloads: Vec<String>,
    pub spec: AppSpec,
    /// The defaults that were applied: `web: count 1, cpu 100m, memory 256 MB (defaults)`.
    pub notes: Vec<String>,
    pub variant: inherited::Variant,
    file: String,
    /// The line of the `config` key.
    config_line: usize,
    /// Each reference to a secret, with its line and key.
    mentions: Vec<(SecretName, usize, String)>,
    /// The line of each process, for errors found later.
    lines: BTreeMap<ProcessName, usize>,
    network_lines: networking::network::Lines,
}

/// `[build] static = "public"`: a directory with an index.html, relative to the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Static {
    pub folder: String,
}

pub(super) const TOP_KEYS: Keys = Keys {
    known: &[
        "app",
        "image",
        "build",
        "config",
        "env",
        "process",
        "route",
        "tcp",
        "deploy",
        "job",
        "alerts",
        "depends_on",
        "project",
        "stored_files",
        "databases",
        "network",
        "public",
        "publish",
        "environment",
        "pipeline",
    ],
    later: &[
        "secret", "volumes", "volume", "group", "groups", "tenant", "service", "cron", "domains", "include",
    ],
    elsewhere: &[
        (
            &[
                "command",
                "count",
                "cpu",
                "cpu_max",
                "memory",
                "pids",
                "port",
                "health",
                "stop",
                "userns",
                "read_only",
                "where",
                "max_per",
                "unique",
                "prefer",
                "near",
                "away",
                "per_zone",
                "everywhere",
                "exclusive",
                "pool",
                "reschedule",
                "standby",
                "secrets",
            ],
            "[process.web]",
        ),
        (container::KEYS, "[process.web]"),
        (&["host", "path"], "[[route]]"),
        (&["callers", "egress"], "[network]"),
        (rollout::deploy::DEPLOY_KEYS.known, "[deploy]"),
        (&["static", "dockerfile", "buildpack"], "[build]"),
    ],
};

/// The key lists that are joined from parts, for the test that compares keys with the manual.
pub const JOINED_KEY_LISTS: [&[&str]; 2] = [process::PROCESS_KEYS.known, job::JOB_KEYS.known];

/// Reads a manifest. `file_name` is for messages only.
///
/// # Errors
/// Every error, in file order.
pub fn parse(file_name: &str, text: &str) -> Result<Manifest, Vec<ManifestError>> {
    parse_environment(file_name, text, None)
}

/// Reads a manifest with the overrides of an environment. The other environments are checked too.
pub fn parse_environment(
    file_name: &str,
    text: &str,
    environment: Option<&str>,
) -> Result<Manifest, Vec<ManifestError>> {
    let Environments { base, mut named } = parse_document(file_name, text, environment)?;
    Ok(environment.and_then(|name| named.remove(name)).unwrap_or(base))
}

/// Reads a manifest in all its environments, at the cost of reading it in one.
pub fn parse_environments(file_name: &str, text: &str) -> Result<Environments, Vec<ManifestError>> {
    parse_document(file_name, text, None)
}

fn parse_document(
    file_name: &str,
    text: &str,
    environment: Option<&str>,
) -> Result<Environments, Vec<ManifestError>> {
    let reader = Reader::new(file_name, text);
    if text.len() > TEXT_BYTES_MAX {
        reader.error(1, "", || {
            format!("is {} bytes long; a manifest has at most {TEXT_BYTES_MAX}", text.len())
        });
        return Err(reader.into_errors());
    }

    let Some(document) = reader.parse_toml() else { return Err(reader.into_errors()) };
    environment::read(file_name, text, &document, environment)
}

/// Returns `None`, after recording an error, if a required part is missing.
fn read(top: &Section<'_>, file: &str) -> Option<Manifest> {
    top.check_keys(&TOP_KEYS);
    let app = read_app(top);
    let image = top.get("image").and_then(|field| {
        let name = field.string("an image name", "\"shop:1.4\"")?;
        check_image_name(name).map_err(|problem| field.fail(problem)).ok()
    });
    let (build, source_build) = build::read(top);
    let downloads = build::read_downloads(top).unwrap_or_default();
    if let Some(field) = top.get("build").filter(|_| top.get("image").is_some()) {
        field.fail("cannot be combined with \"image\": an app is either built or given as an image");
    }
    let env = top.get("env").and_then(|field| field.env("in [env]".into())).unwrap_or_default();
    let sets = top.get("config");
    let config_line = sets.as_ref().map_or(1, |field| field.line);
    let sets = sets.map(|field| config::read(&field)).unwrap_or_default();
    let mut notes = Vec::new();
    let mut processes = read_processes(top, &mut notes);
    let routes = read_routes(top, &processes, &mut notes);
    let tcp = read_tcp(top, &processes, &mut notes);
    let deploy = read_deploy(top, &mut notes);
    check_port_variable(top, &env, &processes);
    if let Some(app) = &app {
        check_together(top, app, &processes);
    }
    rollout::release::add(top, &mut processes, &mut notes);

    let lines = processes.iter().map(|(name, process)| (name.clone(), process.line)).collect();
    let processes = processes.into_iter().map(|(name, process)| (name, process.spec)).collect();
    // `ClusterState::configure` merges the config sets later, when their values are known.
    let manifest_secrets = env.secrets.iter().map(|(name, secret)| (name.clone(), secret.name.clone()));
    let config = (!sets.is_empty()).then(|| Config {
        sets,
        manifest: env.values.clone(),
        manifest_secrets: manifest_secrets.collect(),
        ..Config::default()
    });
    let (network, network_lines) = networking::network::read(top, app.as_ref());
    let mut spec = AppSpec {
        processes,
        routes,
        env: env.values,
        secrets: env.secrets,
        config,
        deploy,
        images: Default::default(),
        stored_files: None,
        provenance: None,
        tcp,
        jobs: Vec::new(),
        alerts: alert::read(top),
        network,
        takes_routes_from: Vec::new(),
        baselines: Default::default(),
        basis: None,
        metadata: Default::default(),
    };
    job::read(top, &mut spec, &mut notes);
    spec.stored_files = storage::files::read_stored(top, &spec);
    site::read_spa(top, &mut spec);
    networking::public::read(top, &mut spec, &mut notes);
    networking::udp::check(top, &spec);
    let mentions = top.reader.mentions();
    Some(Manifest {
        app: app?,
        image,
        build,
        source_build,
        downloads,
        spec,
        notes,
        variant: inherited::Variant::default(),
        file: file.to_owned(),
        config_line,
        mentions,
        lines,
        network_lines,
    })
}

fn read_app(top: &Section<'_>) -> Option<AppName> {
    let Some(field) = top.get("app") else {
        // A common mistake: a key below a table header belongs to that table.
        let strayed = ["env", "build", "deploy"].into_iter().find_map(|table| {
            let section = top.get(table).filter(|field| field.is_table())?.section(String::new(), "")?;
            section.get("app").map(|field| (table, field.line))
        });
        top.fail(match strayed {
            Some((table, line)) => {
                format!("\"app\" is missing: line {line} sets it inside [{table}]; move it above the first [table]")
            }
            None => "\"app\" is missing: add app = \"NAME\" as the first line".into(),
        });

        return None;
    };

    let name = field.string("a name", "\"shop\"")?;
    AppName::new(name).map_err(|error| field.fail(format_args!("is invalid: {error}"))).ok()
}

/// Checks only the syntax of an image name; the cluster resolves it.
fn check_image_name(name: &str) -> Result<String, String> {
    if name.is_empty() || name.len() > 512 || name.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err(format!("must be an image name, such as \"shop:1.4\"; it is {name:?}"));
    }
    Ok(name.to_owned())
}

fn read_processes(top: &Section<'_>, notes: &mut Vec<String>) -> BTreeMap<ProcessName, Process> {
    let mut processes = BTreeMap::new();
    let table = top.get("process").and_then(|field| {
        let section = field.section("in [process]".into(), "[process.web]")?;
        Some((field, section))
    });
    if let Some((field, table)) = table {
        let fields = table.fields();
        if fields.len() > PROCESSES_MAX {
            field.fail(format_args!("has {} processes; an app has at most {PROCESSES_MAX}", fields.len()));
            return processes;
        }

        for field in fields {
            if !field.is_table() && process::PROCESS_KEYS.known.contains(&field.key) {
                field.fail(format_args!("belongs to a process: put it under [process.web]"));
                continue;
            }
            let location = format!("in [process.{}]", field.key);
            let Some(section) = field.section(location, "[process.web]") else { continue };

            match ProcessName::new(field.key) {
                Ok(name) => {
                    let read = process::read(&name, &section);
                    if let Some(check) = read.checks_port.filter(|_| !serves(&name, &read)) {
                        section.fail(format!(
                            "[process.{name}] has a health check by {check} but no port: add port = 8080"
                        ));
                    }
                    note_defaults(notes, name.as_str(), &read.defaults);
                    processes.insert(name, read);
                }
                Err(error) => field.fail(format_args!("is not a valid process: {error}")),
            }
        }
    }

    if processes.is_empty() && !top.reader.has_errors() {
        let web = ProcessName::new("web").expect("a DNS label");
        notes.push("one process, web, that runs the image's own command (no [process.NAME])".into());
        let process = Process {
            spec: Default::default(),
            defaults: ["count 1", "cpu 100m", "memory 256 MB", "health tcp"].map(String::from).into(),
            checks_port: None,
            line: 1,
        };
        note_defaults(notes, web.as_str(), &process.defaults);
        processes.insert(web, process);
    }

    processes
}

fn note_defaults(notes: &mut Vec<String>, description: &str, defaults: &[String]) {
    match defaults {
        [] => {}
        [one] => notes.push(format!("{description}: {one} (default)")),
        several => notes.push(format!("{description}: {} (defaults)", several.join(", "))),
    }
}

/// Whether the process will have a port: its own or, for `web`, the image's.
fn serves(name: &ProcessName, process: &Process) -> bool {
    process.spec.port.is_some() || name.as_str() == "web"
}

fn read_routes(
    top: &Section<'_>,
    processes: &BTreeMap<ProcessName, Process>,
    notes: &mut Vec<String>,
) -> Vec<crate::app::RouteSpec> {
    let Some(field) = top.get("route") else { return Vec::new() };
    let Some(sections) = field.sections("in [[route]]", "[[route]]") else { return Vec::new() };
    if sections.len() > ROUTES_MAX {
        field.fail(format_args!("has {} routes; an app has at most {ROUTES_MAX}", sections.len()));
        return Vec::new();
    }

    let main = main_process(processes);
    let mut seen: BTreeMap<String, Vec<Route>> = BTreeMap::new();
    let mut routes = Vec::new();
    for section in &sections {
        for route in route::read(section).unwrap_or_default() {
            let seen = seen.entry(route.name()).or_default();
            if let Some(earlier) = seen.iter().find(|earlier| route.duplicates(earlier)) {
                section.fail(format!(
                    "the route {} is already defined on line {}",
                    route.name(),
                    earlier.line
                ));
                continue;
            }

            seen.push(route.clone());
            if let Some(to) = target(section, &route, processes, main, notes) {
                routes.push(route.to(to));
            }
        }
    }

    routes
}

fn read_tcp(
    top: &Section<'_>,
    processes: &BTreeMap<ProcessName, Process>,
    notes: &mut Vec<String>,
) -> Vec<crate::app::TcpSpec> {
    let Some(field) = top.get("tcp") else { return Vec::new() };
    let Some(sections) = field.sections("in [[tcp]]", "[[tcp]]") else { return Vec::new() };
    let processes = processes.iter().map(|(name, p)| (name.clone(), serves(name, p))).collect();
    networking::tcp::read(&sections, &processes, notes)
}

/// `web`, else the first process that has a port: the rule of `project::main_process`.
fn main_process(processes: &BTreeMap<ProcessName, Process>) -> Option<&ProcessName> {
    let serving = || processes.iter().filter(|(name, process)| serves(name, process)).map(|(name, _)| name);
    serving().find(|name| name.as_str() == "web").or_else(|| serving().next())
}

fn target(
    section: &Section<'_>,
    route: &Route,
    processes: &BTreeMap<ProcessName, Process>,
    main: Option<&ProcessName>,
    notes: &mut Vec<String>,
) -> Option<ProcessName> {
    let Some(name) = &route.process else {
        let Some(main) = main else {
            section.fail("no process has a port for this route: add port = 8080 to one".into());
            return None;
        };
        if route.options.redirect.is_none() {
            notes.push(format!("route {} targets {main} (default)", route.name()));
        }
        return Some(main.clone());
    };

    match processes.get(name) {
        Some(process) if serves(name, process) => return Some(name.clone()),
        Some(_) => section.fail(format!(
            "the route {} targets process {name}, which has no port: add port = 8080 to [process.{name}]",
            route.name()
        )),
        None => {
            let names = || processes.keys().map(ProcessName::as_str);
            let hint = match crate::syntax::suggest::nearest(name.as_str(), names()) {
                Some(suggestion) => format!("did you mean {suggestion:?}?"),
                None => format!("there is {}", names().collect::<Vec<_>>().join(", ")),
            };
            section.fail(format!(
                "the route {} targets process {name}, which is not defined: {hint}",
                route.name()
            ));
        }
    }

    None
}

fn read_deploy(top: &Section<'_>, notes: &mut Vec<String>) -> DeployPolicy {
    let Some(field) = top.get("deploy") else {
        notes.push("deploy: strategy rolling, deadline 5m (defaults)".into());
        return DeployPolicy::default();
    };
    let Some(section) = field.section("in [deploy]".into(), "[deploy]\ndeadline = \"5m\"") else {
        return DeployPolicy::default();
    };

    let (policy, defaults) = rollout::deploy::read(&section);
    note_defaults(notes, "deploy", &defaults);
    policy
}

/// Checks across processes: volume ownership, affinities and the deploy strategy.
fn check_together(top: &Section<'_>, app: &AppName, processes: &BTreeMap<ProcessName, Process>) {
    storage::volumes::check_owners(top, processes);
    rollout::release::check_one_runs_once(top, processes);

    let placements = processes.iter().map(|(name, p)| (name.clone(), &p.spec.placement)).collect();
    for (name, problem) in scheduling::placement::check_apart(app.as_str(), &placements) {
        let key = format!("process.{name}.near");
        top.reader.error(processes[&name].line, &key, || format!("process {name} {problem}"));
    }

    check_strategy(top, processes);
    let stops_first = |(_, process): (&ProcessName, &Process)| process.spec.stops_first();
    if processes.is_empty() || !processes.iter().all(stops_first) {
        return;
    }

    let deploy = top.get("deploy").filter(|field| field.is_table());
    let deploy = deploy.and_then(|field| field.section("in [deploy]".into(), ""));
    if let Some(field) = deploy.and_then(|section| section.get("max_surge")) {
        field.fail(
            "has no effect here: every process has a volume or is exclusive, so each \
             instance is stopped before its successor starts; remove it",
        );
    }
}

/// A strategy that runs releases side by side requires every process to tolerate a second copy.
fn check_strategy(top: &Section<'_>, processes: &BTreeMap<ProcessName, Process>) {
    let deploy = top.get("deploy").filter(|field| field.is_table());
    let deploy = deploy.and_then(|field| field.section("in [deploy]".into(), ""));
    let Some(field) = deploy.and_then(|section| section.get("strategy")) else { return };

    let strategy =
        ["bluegreen", "canary"].into_iter().find(|name| field.scalar_text().as_deref() == Some(name));
    let single = processes.iter().find(|(_, process)| process.spec.stops_first());
    let Some((strategy, (name, process))) = strategy.zip(single) else { return };

    let reason = match process.spec.volumes().next() {
        Some(volume) => format!("has the volume {volume:?}, which only one instance can use at a time"),
        None if process.spec.has_volumes() => {
            "has a shared volume, so it stops before it is replaced".to_owned()
        }
        None => "is exclusive".to_owned(),
    };
    field.fail(format_args!(
        "is {strategy:?}, which runs both releases side by side, and process {name} {reason}: \
         use \"rolling\" or \"recreate\", or move {name} to a separate app"
    ));
}

/// nodectl sets `PORT` for a process that has a port. Overriding it would make the app listen on a port that
/// receives no traffic.
fn check_port_variable(top: &Section<'_>, env: &Env, processes: &BTreeMap<ProcessName, Process>) {
    const WHY: &str = "is set by nodectl to the process's port: remove it, and write port = 8080 instead";

    // The apps of a project get no such variable.
    let Some(main) = main_process(processes).filter(|_| top.get("project").is_none()) else { return };
    let variable =
        |section: &Section<'_>| section.get("env")?.section(String::new(), "")?.get("PORT").map(|f| f.line);
    if (env.values.contains_key("PORT") || env.secrets.contains_key("PORT"))
        && let Some(line) = variable(top)
    {
        top.reader.error(line, "env.PORT", || format!("\"PORT\" in [env] {WHY} (process {main})"));
    }

    for (name, process) in processes {
        if serves(name, process)
            && (process.spec.env.contains_key("PORT") || process.spec.secrets.contains_key("PORT"))
        {
            let line = process.line;
            let key = format!("process.{name}.env.PORT");
            top.reader.error(line, &key, || format!("\"PORT\" in [process.{name}] env {WHY}"));
        }
    }
}
