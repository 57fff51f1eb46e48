//! Reads a `render.yaml`: an app for each service, and its databases, also those in the environments of projects.
//! `build.rs` decides how a service is built, and `variables.rs` resolves the references between services.
//!
//! It follows <https://render.com/docs/blueprint-spec>.

mod build;
mod dockerfile;
mod steps;
mod variables;
mod versions;

use super::deployment::{App, Database, Deployment};
use super::document::{Document, Node};
use super::{Error, Input, SERVICES_MAX, host_variables, port};
use crate::compose::{Outcome, app_label};
use nodectl_model::database::Engine;
use serde_json::json;
use std::collections::BTreeSet;

/// The directory of the source in Render's own runtimes. It is `/app` here.
const SOURCE_DIRECTORY: &str = "/opt/render/project/src";
const DEFAULT_PORT: u16 = 10_000;
const HOST_VARIABLES: [&str; 2] = ["RENDER_EXTERNAL_HOSTNAME", "RENDER_EXTERNAL_URL"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Web,
    Private,
    Worker,
    Cron,
    Site,
    KeyValue,
    Postgres,
}

/// A service or database of the file.
struct Resource<'a> {
    node: Node<'a>,
    kind: Kind,
    /// Its name in the file.
    written: String,
    /// The name of its app or database.
    name: String,
}

struct Blueprint<'a> {
    resources: Vec<Resource<'a>>,
    groups: Vec<Node<'a>>,
    /// Those that the source reads, each with its file.
    host_variables: Vec<(&'a str, &'a str)>,
    input: &'a Input<'a>,
}

pub(super) fn read(input: &Input<'_>) -> Result<Deployment, Error> {
    let document = Document::yaml(input.path, input.text)?;
    let blueprint = Blueprint::read(&document.root(), input);
    let mut deployment = Deployment { generates_base64: true, ..Deployment::default() };
    for resource in &blueprint.resources {
        match resource.kind {
            Kind::Postgres | Kind::KeyValue => deployment.databases.push(database(resource)),
            _ => deployment.apps.push(blueprint.app(resource)),
        }
        resource.node.get("region").change("it runs on your nodes");
        for key in ["previews", "previewPlan", "previewDiskSizeGB", "pullRequestPreviewsEnabled"] {
            resource.node.get(key).change(NO_PREVIEWS);
        }
    }

    variables::link_services(&blueprint, &mut deployment.apps);
    deployment.keys = document.keys();
    Ok(deployment)
}

const NO_PREVIEWS: &str = "previews are a setting of `nodectl git repo add`";

impl<'a> Blueprint<'a> {
    fn read(top: &Node<'a>, input: &'a Input<'a>) -> Self {
        let mut scopes = vec![top.clone(), top.get("ungrouped")];
        for project in top.get("projects").items() {
            project.get("name").keep();
            for environment in project.get("environments").items() {
                environment.get("name").change("all environments are deployed to one tenant");
                environment
                    .get("networking")
                    .lose("apps can call each other, unless their [network] says otherwise");
                environment.get("permissions").change("the roles of the tenant apply");
                scopes.push(environment);
            }
            scopes.push(project);
        }
        top.get("version").keep();
        for key in ["previews", "previewsEnabled", "previewsExpireAfterDays"] {
            top.get(key).change(NO_PREVIEWS);
        }

        let all = |key: &str| scopes.iter().flat_map(|scope| scope.get(key).items()).collect::<Vec<_>>();
        let services = all("services").into_iter().filter_map(|node| Some((kind(&node)?, node)));
        let databases = all("databases").into_iter().map(|node| (Kind::Postgres, node));
        let mut resources = Vec::new();
        for (kind, node) in services.chain(databases) {
            if resources.len() == SERVICES_MAX {
                node.refuse(format!("a file can have {SERVICES_MAX} services and databases"));
                break;
            }
            let written = node.get("name").required().unwrap_or_else(|| "unnamed".to_owned());
            resources.push(Resource { node, kind, name: app_label(&written), written });
        }
        if resources.is_empty() && top.get("services").is_empty() {
            top.get("services").refuse("the file has no service and no database");
        }

        assign_names(&mut resources, input.name);
        let host_variables = host_variables::find(&HOST_VARIABLES, input.source);
        Self { resources, groups: all("envVarGroups"), host_variables, input }
    }

    fn app(&self, resource: &Resource<'a>) -> App {
        let node = &resource.node;
        let mut app = App::new(&resource.name, &node.get("name"));
        variables::read(&mut app, resource, self);
        let start = build::read(&mut app, resource, self);

        match resource.kind {
            Kind::Site => site(&mut app, node),
            Kind::Cron => job(&mut app, node, start),
            _ => process(&mut app, resource, start),
        }
        if resource.kind == Kind::Web || resource.kind == Kind::Site {
            domains(&mut app, node, self);
        }

        for key in ["branch", "autoDeploy", "autoDeployTrigger", "buildFilter"] {
            node.get(key).change("to deploy on each push, use `nodectl git repo add`");
        }
        app
    }
}

fn kind(service: &Node<'_>) -> Option<Kind> {
    let node = service.get("type");
    Some(match node.required()?.as_str() {
        "web" if build::runtime(service).as_deref() == Some("static") => Kind::Site,
        // Render has no such type, but people write it for a site.
        "static" | "static_site" => Kind::Site,
        "web" => Kind::Web,
        "pserv" => Kind::Private,
        "worker" => Kind::Worker,
        "cron" => Kind::Cron,
        "keyvalue" | "redis" => Kind::KeyValue,
        _ => {
            node.refuse("must be web, pserv, worker, cron or keyvalue; Postgres belongs under `databases`");
            service.keep();
            return None;
        }
    })
}

/// Render lets a database have the name of a service, and nodectl does not.
fn assign_names(resources: &mut [Resource<'_>], given: Option<&str>) {
    let is_database = |it: &Resource<'_>| matches!(it.kind, Kind::Postgres | Kind::KeyValue);
    let has_one_app = resources.iter().filter(|it| !is_database(it)).count() == 1;
    let mut taken = BTreeSet::new();
    for resource in resources {
        match given {
            Some(name) if has_one_app && !is_database(resource) => resource.name = name.to_owned(),
            Some(prefix) => resource.name = app_label(&format!("{prefix}-{}", resource.name)),
            None => {}
        }
        if resource.kind == Kind::Postgres && taken.contains(&resource.name) {
            resource.name = app_label(&format!("{}-postgres", resource.name));
        }

        let node = resource.node.get("name");
        if !taken.insert(resource.name.clone()) {
            node.refuse(format!("another service or database is also named {}", resource.name));
        } else if resource.name != resource.written {
            node.change(format!("it is named {}", resource.name));
        }
    }
}

fn database(resource: &Resource<'_>) -> Database {
    let node = &resource.node;
    let engine = if resource.kind == Kind::Postgres { Engine::Postgres } else { Engine::Valkey };
    let mut database = Database::new(&resource.name, engine);
    node.get("ipAllowList").change("only the cluster's apps can reach a database");

    // The newer plans end in their memory, as `basic-1gb` and `2c-8g` do.
    let plan = node.get("plan");
    let memory = plan.string().and_then(|name| mebibytes(name.rsplit('-').next()?));
    database.memory_bytes = memory.filter(|size| *size > 256).map(|size| size << 20);
    if database.memory_bytes.is_none() {
        plan.change("the database has the default size; see `nodectl db resize`");
    }

    if engine == Engine::Valkey {
        // Render's default evicts keys too.
        let policy = node.get("maxmemoryPolicy");
        if policy.string().as_deref() != Some("noeviction") {
            policy.remark(Outcome::Changed("Valkey evicts no keys, so writes fail when it is full".into()));
        }
        node.get("persistenceMode").change("Valkey stores every write on disk");
        return database;
    }

    node.get("name").change("the database starts empty; copy its data with `nodectl db import`");
    database.set_postgres_version(&node.get("postgresMajorVersion"));
    for key in ["databaseName", "user"] {
        node.get(key).change("the database and its user are both named app");
    }
    for key in ["diskSizeGB", "storageAutoscalingEnabled"] {
        node.get(key).change("the database can grow until the node's disk is nearly full");
    }
    for key in ["highAvailability", "readReplicas"] {
        node.get(key).change("on three nodes, the database has two standbys");
    }
    node.get("connectionPool").change("apps connect directly");
    database
}

fn process(app: &mut App, resource: &Resource<'_>, start: build::Start) {
    let node = &resource.node;
    let name = if resource.kind == Kind::Worker { "worker" } else { "web" };
    let key = |key: &str| format!("process.{name}.{key}");
    let (memory, cpu) = plan(&node.get("plan"));
    app.set(&key("memory"), memory, &node.get("plan"));
    app.set(&key("init"), true, node);
    let delay = node.get("maxShutdownDelaySeconds");
    app.set(&key("stop.grace"), format!("{}s", delay.number().unwrap_or(30)), &delay);
    if let Some(command) = &start.command {
        app.set(&key("command"), command.as_str(), node);
    }

    if resource.kind == Kind::Worker {
        node.get("healthCheckPath").change("a worker has no port to check");
    } else {
        listen(app, resource, &start);
    }

    let scaling = node.get("scaling");
    let count = node.get("numInstances");
    if let Some(max) = scaling.get("maxInstances").number() {
        let mut autoscale = json!({ "min": scaling.get("minInstances").number().unwrap_or(1), "max": max });
        for (target, written) in [("cpu", "targetCPUPercent"), ("memory", "targetMemoryPercent")] {
            if let Some(percent) = scaling.get(written).number() {
                autoscale[target] = format!("{percent}%").into();
            }
        }
        app.set(&key("autoscale"), autoscale, &scaling);
        // The target is a share of the reservation.
        app.set(&key("cpu"), cpu, &scaling);
        count.change("`scaling` takes precedence");
    } else if let Some(number) = count.number() {
        app.set(&key("count"), number, &count);
    }

    let disk = node.get("disk");
    if let Some(path) = disk.is_set().then(|| disk.get("mountPath").required()).flatten() {
        let name = disk.get("name").string().unwrap_or_else(|| "data".to_owned());
        let mut volume = json!({ "name": app_label(&name), "path": moved(&path) });
        if let Some(size) = disk.get("sizeGB").number() {
            volume["size"] = format!("{size}GB").into();
        }
        disk.get("mountPath").change(format!(
            "a new volume at {} starts empty; copy its data with `nodectl volume import`",
            moved(&path)
        ));
        app.push(&key("volumes"), volume, &disk);
    }
    app.add_setup(&node.get("initialDeployHook").or(node.get("afterFirstDeployCommand")));
}

/// Render sets `PORT`, but also finds any other port that the service opens.
fn listen(app: &mut App, resource: &Resource<'_>, start: &build::Start) {
    let node = &resource.node;
    let variable = port(app.get("env.PORT"));
    app.forget("PORT");
    if let Some(port) = start.fixed_port.or(variable).or(start.default_port) {
        app.set("process.web.port", port, node);
    }

    let names_port = start.command.as_ref().is_some_and(|command| command.contains("PORT"));
    if let Some(port) = start.fixed_port.filter(|fixed| variable.is_some_and(|port| port != *fixed)) {
        node.get("envVars")
            .remark(Outcome::Changed(format!("PORT is {port}, the port in the start command")));
    } else if start.fixed_port.or(variable).is_none()
        && start.default_port == Some(DEFAULT_PORT)
        && !names_port
    {
        node.get("type").change("the app must listen on $PORT; if it has a fixed port, set that as `port`");
    }

    let check = node.get("healthCheckPath");
    if let Some(path) = check.string() {
        let path = format!("/{}", path.trim_start_matches('/'));
        app.set("process.web.health", json!({ "http": path, "timeout": "5s", "grace": "5m" }), &check);
    }
    if resource.kind == Kind::Private {
        app.set("public", false, node);
        variables::open_port(app, node);
    }
}

fn job(app: &mut App, node: &Node<'_>, start: build::Start) {
    let Some(schedule) = node.get("schedule").required() else { return };
    let Some(command) = start.command.map(serde_json::Value::from).or(start.image_command) else {
        return node.get("type").refuse("a job needs a command: add startCommand or dockerCommand");
    };
    // Render delays a run while the previous one is active, and stops a run after 12 hours.
    let job = json!({
        "name": app.name, "schedule": schedule, "command": command, "memory": plan(&node.get("plan")).0,
        "overlap": "queue", "timeout": "12h",
    });
    app.push("job", job, &node.get("schedule"));
}

fn site(app: &mut App, node: &Node<'_>) {
    app.forget("PORT");
    node.get("plan").keep();
    node.get("headers").lose("set response_headers on a [[route]] with your domain");
    for route in node.get("routes").items() {
        let parts = ["type", "source", "destination"].map(|key| route.get(key).string().unwrap_or_default());
        if parts == ["rewrite", "/*", "/index.html"] || parts == ["rewrite", "/*", "/"] {
            app.set("build.spa", true, &route);
        } else {
            route.lose("add a [[route]] with your domain, and with redirect or rewrite");
        }
    }
}

fn domains(app: &mut App, node: &Node<'_>, blueprint: &Blueprint<'_>) {
    let is_declared = |host: &str| {
        let mut all = blueprint.resources.iter().flat_map(|resource| domains_of(&resource.node));
        all.any(|it| it.value.as_str().is_some_and(|other| other.trim().eq_ignore_ascii_case(host)))
    };
    for domain in domains_of(node) {
        let Some(host) = domain.string() else { continue };
        if host.ends_with(".onrender.com") {
            domain.change("this host stays with Render");
        } else if host.starts_with('*') {
            domain.lose("a wildcard needs its own certificate; add it with `nodectl domain add`");
        } else {
            domain.change("it gets a certificate once its DNS record points to the cluster");
            app.push("route", json!({ "host": host, "tls": "auto" }), &domain);
            if let Some(twin) = twin(&host).filter(|twin| !is_declared(twin)) {
                domain.change(format!("as on Render, {twin} redirects to it, and needs a DNS record too"));
                let route = json!({ "host": twin, "tls": "auto", "redirect": format!("https://{host}") });
                app.push("route", route, &domain);
            }
        }
    }
    node.get("renderSubdomainPolicy").change("the app also has a host under the cluster's domain");

    let allowed = node.get("ipAllowList");
    let is_everyone =
        |entry: &Node<'_>| entry.short_or("source").string().is_some_and(|it| it == "0.0.0.0/0");
    if allowed.is_set() && !allowed.items().iter().any(is_everyone) {
        allowed.refuse(
            "the app would be open to all; remove this key, and set `allow` on the manifest's routes",
        );
    }
    allowed.keep();

    let maintenance = node.get("maintenanceMode");
    match maintenance.get("enabled").flag() {
        Some(true) => maintenance.lose("the app serves; set maintenance on a [[route]]"),
        _ => maintenance.keep(),
    }
}

fn domains_of<'a>(service: &Node<'a>) -> Vec<Node<'a>> {
    [service.get("domains"), service.get("domain")].iter().flat_map(Node::items).collect()
}

/// `www.example.com` for `example.com`, and the reverse. Other hosts have none.
fn twin(host: &str) -> Option<String> {
    let host = host.to_ascii_lowercase();
    let root = host.strip_prefix("www.").unwrap_or(&host);
    let is_root = crate::domain::registered_domain(root) == root;
    is_root.then(|| if root == host { format!("www.{host}") } else { root.to_owned() })
}

/// The memory and the CPU of an instance type.
fn plan(node: &Node<'_>) -> (String, String) {
    // Today's names state both, as `0.5c-512mb` and `2c-4g` do.
    let stated = node.string().and_then(|name| {
        let (cpus, memory) = name.split_once("c-")?;
        let size = mebibytes(memory).filter(|_| cpus.parse::<f32>().is_ok())?;
        let memory =
            if size.is_multiple_of(1024) { format!("{}GiB", size / 1024) } else { format!("{size}MiB") };
        Some((memory, cpus.to_owned()))
    });
    if let Some(plan) = stated {
        return plan;
    }

    let (memory, cpu) =
        match node.string().map(|name| name.to_lowercase().replace(['_', '-'], " ")).as_deref() {
            Some("free") => ("512MiB", "100m"),
            None | Some("starter") => ("512MiB", "500m"),
            Some("starter plus") => ("1GiB", "1"),
            Some("standard") => ("2GiB", "1"),
            Some("standard plus") => ("3GiB", "1500m"),
            Some("pro") => ("4GiB", "2"),
            Some("pro plus") => ("8GiB", "4"),
            Some("pro max") => ("16GiB", "4"),
            Some("pro ultra") => ("32GiB", "8"),
            Some(_) => {
                node.lose("nodectl does not know this plan, so memory is 512MiB");
                ("512MiB", "500m")
            }
        };
    (memory.to_owned(), cpu.to_owned())
}

/// The size in a plan's name, such as `512mb` or `2g`.
fn mebibytes(text: &str) -> Option<u64> {
    let text = text.trim_end_matches('b');
    let gibibytes = text.strip_suffix('g').and_then(|size| size.parse::<u16>().ok());
    gibibytes
        .map(|size| u64::from(size) << 10)
        .or_else(|| text.strip_suffix('m')?.parse::<u16>().ok().map(u64::from))
}

/// The text with the paths that the source has here.
fn moved(text: &str) -> String {
    text.replace(SOURCE_DIRECTORY, "/app")
}
