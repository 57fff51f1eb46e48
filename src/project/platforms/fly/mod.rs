//! Reads a `fly.toml`: one app, with a process for each process group. `services.rs` has its ports and checks,
//! `machines.rs` its volumes and sizes, and `statics.rs` its static files.
//!
//! It follows <https://fly.io/docs/reference/configuration/>.

mod machines;
mod services;
mod statics;

use super::deployment::{App, Deployment};
use super::document::{Document, Node};
use super::{Error, Input, SERVICES_MAX, has_project, host_variables, join, relative};
use crate::compose::{Outcome, app_label};
use crate::listing::split;
use machines::{files, machine_size, machines, mounts, restarts};
use serde_json::{Value, json};

/// The process group of an app without `[processes]`.
const DEFAULT_GROUP: &str = "app";
const HOST_VARIABLES: [&str; 2] = ["FLY_APP_NAME", "FLY_PRIVATE_IP"];

struct Group<'a> {
    name: &'a str,
    command: Node<'a>,
    /// The name of its process in the manifest.
    process: String,
}

impl Group<'_> {
    /// A key of its process's table.
    fn key(&self, name: &str) -> String {
        format!("process.{}.{name}", self.process)
    }
}

pub(super) fn read(input: &Input<'_>) -> Result<Deployment, Error> {
    let document = Document::toml(input.path, input.text)?;
    let top = document.root();
    let mut app = app(&top, input);
    let mut groups = groups(&top);
    services::name_web_group(&top, &mut groups);

    build(&mut app, &top.get("build"), input);
    for group in &groups {
        process(&mut app, group, &top);
    }
    services::read(&mut app, &top, &groups);
    variables(&mut app, &top);
    deploy(&mut app, &top.get("deploy"));
    mounts(&mut app, &top.get("mounts").or(top.get("mount")), &groups);
    machine_size(&mut app, &top, &groups.iter().collect::<Vec<_>>());
    machines(&mut app, &top.get("vm").or(top.get("compute")), &groups);
    restarts(&mut app, &top.get("restart"), &groups);
    files(&mut app, &top.get("files"), &groups, input);
    statics::read(&mut app, &top.get("statics"), input.source);
    without_equivalent(&top);
    report_host_variables(&app, &top.get("app"), input);

    Ok(Deployment { apps: vec![app], keys: document.keys(), ..Deployment::default() })
}

fn app(top: &Node<'_>, input: &Input<'_>) -> App {
    let node = top.get("app");
    let written = node.string();
    let name = input
        .name
        .map_or_else(|| app_label(written.as_deref().unwrap_or(input.directory_name)), str::to_owned);
    if written.is_some_and(|written| written != name) {
        node.change(format!("the app is named {name}"));
    }

    node.remark(Outcome::Changed(
        "the file has no secrets and no database: add them with `nodectl secret set` and `nodectl db add`; \
         the FLY_ variables are not set"
            .into(),
    ));
    if input.source.paths().any(|path| path.ends_with("litefs.yml")) {
        node.remark(Outcome::Unsupported(
            "litefs.yml needs FUSE, which containers lack; keep the SQLite database in the volume".into(),
        ));
    }
    App::new(&name, &node)
}

fn groups<'a>(top: &Node<'a>) -> Vec<Group<'a>> {
    let table = top.get("processes");
    let mut entries = table.entries();
    if entries.len() > SERVICES_MAX {
        table.refuse(format!("has more than {SERVICES_MAX} groups"));
        entries.truncate(SERVICES_MAX);
    }
    if entries.is_empty() {
        entries.push((DEFAULT_GROUP, table.get(DEFAULT_GROUP)));
    }

    let mut groups = Vec::<Group<'a>>::new();
    for (name, command) in entries {
        let mut process = app_label(name);
        // These names have a meaning in a manifest.
        if ["web", "release"].contains(&process.as_str()) {
            process += "-process";
        }
        if groups.iter().any(|group| group.process == process) {
            command.refuse(format!("another group also becomes the process {process}; rename one"));
        }
        groups.push(Group { name, command, process });
    }
    groups
}

/// The groups that a table applies to: those of its `processes` key, or else all.
fn selected<'g, 'a>(table: &Node<'_>, groups: &'g [Group<'a>]) -> Vec<&'g Group<'a>> {
    let node = table.get("processes");
    let names = node.strings();
    if let Some(name) = names.iter().find(|name| groups.iter().all(|group| group.name != *name)) {
        node.refuse(format!("[processes] has no group {name:?}"));
    }
    groups.iter().filter(|group| names.is_empty() || names.iter().any(|name| name == group.name)).collect()
}

/// As [`selected`], but without `processes` only the default group: `app`, or else the first by name.
fn selected_or_default<'g, 'a>(table: &Node<'_>, groups: &'g [Group<'a>]) -> Vec<&'g Group<'a>> {
    let mut chosen = selected(table, groups);
    if table.get("processes").is_empty() && chosen.len() > 1 {
        chosen.sort_by_key(|group| (group.name != DEFAULT_GROUP, group.name));
        chosen.truncate(1);
        let detail =
            format!("without `processes`, it applies only to the group {}, as on Fly", chosen[0].name);
        table.remark(Outcome::Changed(detail));
    }
    chosen
}

fn build(app: &mut App, table: &Node<'_>, input: &Input<'_>) {
    if let Some(image) = table.get("image").string() {
        if image.starts_with("registry.fly.io/") {
            table.get("image").change("the cluster needs a login for Fly's registry, or a copy of the image");
        }
        for (_, node) in table.entries().iter().filter(|(key, _)| *key != "image") {
            node.change("the image is not built");
        }
        return app.set("image", image, &table.get("image"));
    }

    // In a directory such as `deploy`, the file describes the app at the top.
    let (directory, _) = split(input.path);
    let context = if has_project(&input.source.below(directory)) { directory } else { "" };
    if !context.is_empty() {
        app.set("build.context", context.trim_end_matches('/'), table);
    }
    app.set("build.unused", json!([relative(context, input.path)]), table);
    for (name, node) in table.get("args").entries() {
        app.set_build_argument(name, &node);
    }
    ignore_file(table);
    table.get("builtin").lose("nodectl detects how to build the source");
    table.get("settings").lose("they belong to Fly's builtin builders");
    table.get("compose").refuse_if_set("deploy the Compose file itself, with `nodectl deploy -f`");

    let node = table.get("dockerfile");
    if let Some(builder) = table.get("builder").string().filter(|_| !node.is_set()) {
        table.get("buildpacks").change("the builder detects its own buildpacks");
        return match builder.as_str() {
            "dockerfile" | "docker" => {}
            old if old.starts_with("heroku/buildpacks:") || old.starts_with("paketobuildpacks/builder:") => {
                table
                    .get("builder")
                    .change("this builder is discontinued, so Heroku's buildpacks build the app");
                app.set("build.buildpack", json!([]), table);
            }
            _ => app.set("build.builder", builder.clone(), &table.get("builder")),
        };
    }
    table.get("builder").change("the Dockerfile is built");

    if let Some(file) = node.string() {
        let beside = join(directory, &file).filter(|path| input.source.has(path));
        match beside.or_else(|| join(context, &file)).filter(|_| !file.contains("://")) {
            Some(path) => app.set("build.dockerfile", relative(context, &path), &node),
            None => node.refuse("must be a file inside the app's directory"),
        }
    }
    let node = table.get("build-target").or(table.get("build_target"));
    if let Some(target) = node.string() {
        app.set("build.target", target, &node);
    }
}

fn ignore_file(table: &Node<'_>) {
    let node = table.get("ignorefile");
    let Some(file) = node.string() else { return };
    let dockerfile = table.value["dockerfile"].as_str().unwrap_or("Dockerfile");
    let read_by_builds = [".dockerignore".to_owned(), format!("{dockerfile}.dockerignore")];
    if read_by_builds.iter().all(|path| join("", path) != join("", &file)) {
        node.lose("the build reads .dockerignore, or DOCKERFILE.dockerignore beside the Dockerfile");
    }
}

fn process(app: &mut App, group: &Group<'_>, top: &Node<'_>) {
    let experimental = top.get("experimental");
    // Fly's own program is PID 1, and forwards the signal.
    app.set(&group.key("init"), true, &group.command);

    let exec = experimental.get("exec");
    let command =
        [&group.command, &experimental.get("cmd")].into_iter().find_map(|it| Some((words(it)?, it.clone())));
    experimental.get("cmd").keep();
    if let Some((words, node)) = command.filter(|_| exec.is_empty()) {
        app.set(&group.key("command"), words, &node);
    }
    let entrypoint = if exec.is_empty() { experimental.get("entrypoint") } else { exec };
    if let Some(words) = words(&entrypoint) {
        if app.get(&group.key("command")).is_null() && experimental.get("exec").is_empty() {
            entrypoint.change("the image's CMD is not appended; if it is needed, set command");
        }
        app.set(&group.key("entrypoint"), words, &entrypoint);
    }

    let signal = top.get("kill_signal");
    let name = signal.string().unwrap_or_else(|| "INT".to_owned());
    app.set(&group.key("stop.signal"), name.to_uppercase().trim_start_matches("SIG"), &signal);
    let timeout = top.get("kill_timeout");
    if let Some(milliseconds) = duration_ms(&timeout, 1000) {
        app.set(&group.key("stop.grace"), duration_text(milliseconds), &timeout);
    }
}

/// Fly splits a command into words, and runs no shell.
fn words(node: &Node<'_>) -> Option<Vec<String>> {
    let words = match node.value {
        Value::Array(_) => node.strings(),
        _ => shlex::split(&node.string()?).or_else(|| node.refused("has an unclosed quote"))?,
    };
    if words.iter().any(|word| ["&&", "||", "|"].contains(&word.as_str()) || word == "$PORT") {
        node.change("as on Fly, no shell runs it; for shell syntax, write sh -c '…'");
    }
    Some(words).filter(|words| !words.is_empty())
}

fn variables(app: &mut App, top: &Node<'_>) {
    let ports = crate::compose::syntax::yaml::entries(app.get("process")).map(|(_, it)| &it["port"]);
    let ports: Vec<String> = ports.filter(|port| !port.is_null()).map(Value::to_string).collect();
    // Some files have `[[env]]`, which flyctl accepts.
    for (name, node) in top.get("env").items().iter().flat_map(Node::entries) {
        let Some(value) = node.text() else { continue };
        if name != "PORT" || ports.is_empty() {
            app.set_variable(name, &value, &node);
        } else if !ports.contains(&value) {
            node.change(format!("PORT is always the process's port, {}", ports.join(" or ")));
        }
    }

    let region = top.get("primary_region");
    if let Some(name) = region.string() {
        app.insert("env", "PRIMARY_REGION", name, &region);
        region.change("it only sets PRIMARY_REGION; the app runs on your nodes");
    }
}

/// No value would help, because such settings also expect Fly's domain or its IPv6 network.
fn report_host_variables(app: &App, node: &Node<'_>, input: &Input<'_>) {
    for (name, path) in host_variables::find(&HOST_VARIABLES, input.source) {
        if !app.variables.contains(name) {
            node.remark(Outcome::Unsupported(format!(
                "{path} reads {name}, which is not set; change that file"
            )));
        }
    }
}

fn deploy(app: &mut App, table: &Node<'_>) {
    let command = table.get("release_command");
    if let Some(words) = words(&command) {
        app.set("deploy.release_command", words, &command);
        command.change("it runs without the variable RELEASE_COMMAND");
    }

    let timeouts = [table.get("release_command_timeout"), table.get("wait_timeout")];
    let longest = timeouts.iter().filter_map(|node| duration_ms(node, 1000)).max();
    match longest {
        Some(milliseconds) if milliseconds > 300_000 => {
            app.set("deploy.deadline", duration_text(milliseconds), table)
        }
        _ => timeouts.iter().for_each(|node| node.change("each phase of a deploy may take 5 minutes")),
    }

    let strategy = table.get("strategy");
    match strategy.string().map(|name| name.to_lowercase()).as_deref() {
        None | Some("rolling") => {}
        Some("bluegreen") => app.set("deploy.strategy", "bluegreen", &strategy),
        Some("canary" | "immediate") => {
            strategy.change("the rollout is rolling, and checks each new instance")
        }
        Some(_) => strategy.refuse("must be rolling, immediate, canary or bluegreen"),
    }
    table
        .get("max_unavailable")
        .change("a new instance starts before an old one stops, unless it has a volume");
    table.get("release_command_vm").change("the release command has the limits of the main process");
    table.get("seed_command").lose("run it once with `nodectl run`");
}

fn without_equivalent(top: &Node<'_>) {
    top.get("metrics")
        .change("nothing collects them by itself; set metrics in the process, and run Prometheus");
    top.get("swap_size_mb").change("containers have no swap; raise memory if the app needs it");
    top.get("console_command").change("run it with `nodectl run`");
    top.get("host_dedication_id").change("the app runs on your nodes");
    for table in [top.clone(), top.get("experimental")] {
        table.get("machine_config").refuse_if_set("a machine with several containers needs a Compose file");
    }
    for key in
        ["allowed_public_ports", "auto_rollback", "enable_consul", "private_network", "lazy_load_images"]
    {
        top.get("experimental").get(key).change("only Fly uses it");
    }
}

/// A duration as Go writes it, such as `1m30s`. A number alone counts `unit_ms`.
fn duration_ms(node: &Node<'_>, unit_ms: u64) -> Option<u64> {
    let text = node.string()?;
    if let Ok(number) = text.parse::<u32>() {
        return Some(u64::from(number) * unit_ms);
    }
    let duration = nodectl_model::syntax::quantity::read_foreign_duration(&text);
    let milliseconds = duration.and_then(|it| u64::try_from(it.as_millis()).ok());
    milliseconds.or_else(|| node.refused("must be a duration, such as \"30s\""))
}

fn duration_text(milliseconds: u64) -> String {
    if milliseconds.is_multiple_of(1000) {
        format!("{}s", milliseconds / 1000)
    } else {
        format!("{milliseconds}ms")
    }
}
