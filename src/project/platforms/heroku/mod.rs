//! Reads Heroku's `app.json`, with Dokku's additions, and its Procfile. `container.rs` reads a `heroku.yml`.
//!
//! It follows <https://devcenter.heroku.com/articles/app-json-schema>.

mod container;

use super::deployment::{App, Database, Deployment};
use super::document::{Document, Key, Node};
use super::{Error, Input, SERVICES_MAX};
use crate::compose::{KeyReport, Outcome, app_label};
use crate::procfile;
use nodectl_model::database::Engine;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const KEYS: [&str; 7] = ["addons", "buildpacks", "cron", "env", "formation", "scripts", "stack"];
/// They describe the app on the page of the Deploy button.
const DESCRIPTIONS: [&str; 8] =
    ["$schema", "description", "keywords", "logo", "name", "repository", "success_url", "website"];
/// The add-ons that a managed database replaces, each with the start of its variable's name.
const DATABASES: [(&str, Engine, &str); 6] = [
    ("heroku-postgresql", Engine::Postgres, "DATABASE"),
    ("heroku-redis", Engine::Valkey, "REDIS"),
    ("heroku-key-value-store", Engine::Valkey, "REDIS"),
    ("openredis", Engine::Valkey, "OPENREDIS"),
    ("rediscloud", Engine::Valkey, "REDISCLOUD"),
    ("redistogo", Engine::Valkey, "REDISTOGO"),
];
const LOG_ADD_ONS: [&str; 6] = ["coralogix", "logdna", "logentries", "logtail", "papertrail", "sumologic"];

/// The processes by name, each with its command unless the build supplies that.
type Processes = BTreeMap<String, Option<String>>;

/// Expo and others have an `app.json` too. Null stands for an invalid file.
pub(super) fn may_be_manifest(document: &Value) -> bool {
    document.is_null() || KEYS.iter().any(|key| document.get(key).is_some())
}

pub(super) fn read(input: &Input<'_>) -> Result<Deployment, Error> {
    let document = Document::json(input.path, input.text)?;
    let top = document.root();
    let mut deployment = Deployment::default();
    let mut app = App::new(input.name.unwrap_or(input.directory_name), &top);
    if !may_be_manifest(top.value) && DESCRIPTIONS.iter().all(|key| !top.get(key).is_set()) {
        top.get("name").refuse("this is not Heroku's app.json, which has keys such as name, env and addons");
    }
    for key in ["expo", "displayName", "pages"] {
        top.get(key).refuse_if_set("this is the app.json of a mobile app, not Heroku's");
    }

    variables(&mut app, &top.get("env"));
    add_ons(&mut app, &top.get("addons"), &mut deployment);
    let processes = match top.get("stack").string().as_deref() {
        Some("container") => container::read(&mut app, &top, input, &mut deployment)?,
        _ => {
            buildpacks(&mut app, &top, input);
            read_processes(input, &mut deployment.keys)?
        }
    };
    formation(&mut app, &top.get("formation"), processes);
    scripts(&mut app, &top);

    DESCRIPTIONS.iter().for_each(|key| top.get(key).keep());
    top.get("image").change("Heroku does not use it either");
    top.get("environments").change("only Heroku's CI and review apps use it");
    deployment.keys.extend(document.keys());
    deployment.apps.push(app);
    Ok(deployment)
}

/// The build reads the Procfile's commands itself, so later changes to it apply.
fn read_processes(input: &Input<'_>, keys: &mut Vec<Key>) -> Result<Processes, Error> {
    let text = input.source.read("Procfile");
    let mut processes = Processes::new();
    for name in procfile::parse(&text)?.into_keys() {
        let defines =
            |line: &str| line.split_once(':').is_some_and(|(it, _)| procfile::process_name(it) == name);
        let line = 1 + text.lines().position(defines).unwrap_or(0);
        keys.push(Key { file: "Procfile".into(), line, report: KeyReport::new(&name, Outcome::Kept) });
        processes.insert(name, None);
        if processes.len() > SERVICES_MAX {
            break;
        }
    }
    processes.remove("release");
    Ok(processes)
}

fn variables(app: &mut App, table: &Node<'_>) {
    for (name, entry) in table.entries() {
        let node = entry.short_or("value");
        let value = node.text();
        let mut is_required = false;
        let mut generator = None;
        if entry.value.is_object() {
            entry.get("description").keep();
            is_required = entry.get("required").flag().unwrap_or(true);
            generator = entry.get("generator").string();
        }

        match (generator.as_deref(), value) {
            _ if name == "PORT" => entry.change("nodectl sets PORT, as Heroku does"),
            (Some("secret"), _) => app.generate_variable(name, &format!("{}-{name}", app.name), &entry),
            (Some(_), _) => entry.get("generator").refuse("must be \"secret\""),
            (None, Some(value)) if !value.is_empty() || !entry.value.is_object() => {
                app.set_variable(name, &value, &node);
            }
            (None, _) if is_required => app.require_variable(name, &entry),
            (None, _) => {
                entry.remark(Outcome::Changed("it is optional and has no value, so it is not set".into()))
            }
        }
    }
}

fn add_ons(app: &mut App, list: &Node<'_>, deployment: &mut Deployment) {
    for add_on in list.items() {
        let Some(plan) = add_on.short_or("plan").required() else { continue };
        let product = plan.split_once(':').map_or(plan.as_str(), |(name, _)| name);
        let Some(&(_, engine, prefix)) = DATABASES.iter().find(|(name, ..)| *name == product) else {
            if LOG_ADD_ONS.contains(&product) {
                add_on.change("output goes to `nodectl logs`, and to any `nodectl cluster log-sink`");
                continue;
            }
            if product == "scheduler" {
                add_on.change("the file lacks the scheduler's jobs; add each as a [[job]]");
            } else {
                add_on.lose(format!(
                    "nodectl has no {product}; run it as an app or keep its provider, and set its variables"
                ));
            }
            continue;
        };

        let table = Some(&add_on).filter(|add_on| add_on.value.is_object());
        let attachment = table.and_then(|table| table.get("as").string()).map(|name| name.to_uppercase());
        let attachment = attachment.unwrap_or_else(|| prefix.to_owned());
        let variable = format!("{attachment}_URL");
        if !app.get("databases")[&variable].is_null() {
            add_on.refuse(format!("another add-on also sets {variable}; name this one with \"as\""));
            continue;
        }

        let is_usual = ["DATABASE", "REDIS"].contains(&attachment.as_str());
        let suffix = if is_usual { engine.as_str() } else { attachment.as_str() };
        let mut database = Database::new(&app_label(&format!("{}-{suffix}", app.name)), engine);
        if let Some(table) = table.filter(|_| engine == Engine::Postgres) {
            database.set_postgres_version(&table.get("options").get("version"));
        }
        add_on
            .short_or("plan")
            .change(format!("it becomes the empty database {}, of the default size", database.name));
        app.attach(&variable, &database.name, &add_on);
        deployment.databases.push(database);
    }
}

fn buildpacks(app: &mut App, top: &Node<'_>, input: &Input<'_>) {
    let list = top.get("buildpacks");
    let names = list.items().into_iter().filter_map(|entry| entry.short_or("url").required());
    let mut names: Vec<String> =
        names.map(|name| name.trim_start_matches("urn:buildpack:").to_owned()).collect();
    if names.is_empty() {
        names.extend(app.get("env.BUILDPACK_URL").as_str().map(str::to_owned));
    }
    // Even an empty list selects buildpacks instead of a Dockerfile.
    app.set("build.buildpack", names, &list);
    app.set("build.unused", json!([input.path]), top);

    let stack = top.get("stack");
    match stack.string().as_deref().map(|name| name.strip_prefix("heroku-").unwrap_or(name)) {
        None => {}
        Some(version @ ("22" | "24" | "26")) => {
            app.set("build.stack", format!("heroku/heroku:{version}-build"), &stack)
        }
        Some(_) => stack.change(
            "the app is built on the default stack, because today's buildpacks do not support this stack",
        ),
    }
}

fn formation(app: &mut App, table: &Node<'_>, mut processes: Processes) {
    // An older form lists the processes.
    let listed = |entry: Node<'_>| entry.get("process").required();
    let entries: Vec<(String, Node<'_>)> = match table.value {
        Value::Array(_) => {
            table.items().into_iter().filter_map(|it| Some((listed(it.clone())?, it))).collect()
        }
        _ => table.entries().into_iter().map(|(name, entry)| (name.to_owned(), entry)).collect(),
    };
    let entries: BTreeMap<String, Node<'_>> =
        entries.into_iter().map(|(name, entry)| (procfile::process_name(&name), entry)).collect();

    let uses_buildpacks = !app.get("build.buildpack").is_null();
    let wants_web = entries.get("web").is_some_and(|entry| entry.get("quantity").number() != Some(0));
    if processes.is_empty() || (wants_web && uses_buildpacks) {
        processes.entry("web".to_owned()).or_default();
    }
    for (name, entry) in entries.iter().filter(|(name, _)| !processes.contains_key(*name)) {
        match entry.get("quantity").number() {
            Some(0) => entry.keep(),
            _ if name == "release" => entry.change("the release command has the limits of the main process"),
            _ => entry.lose(format!("no process {name} is defined; add `{name}: COMMAND` to the Procfile")),
        }
    }

    for (name, command) in processes {
        let key = |key: &str| format!("process.{name}.{key}");
        app.set(&key("memory"), "512MiB", table);
        app.set(&key("stop.grace"), "30s", table);
        if let Some(command) = command {
            app.set(&key("command"), command, table);
        }
        if !uses_buildpacks {
            app.set(&key("init"), true, table);
        }

        if let Some(entry) = entries.get(&name) {
            if let Some(count) = entry.get("quantity").number() {
                app.set(&key("count"), count, &entry.get("quantity"));
            }
            if let Some(memory) = dyno_memory(&entry.get("size")) {
                app.set(&key("memory"), memory, &entry.get("size"));
            }
        } else if ["console", "rake"].contains(&name.as_str()) {
            app.set(&key("count"), 0, table);
        } else if name != "web" {
            table.remark(Outcome::Changed(format!(
                "it lacks {name}, which Heroku would not start; here it has one instance, unless you set count = 0"
            )));
        }
    }
}

fn dyno_memory(node: &Node<'_>) -> Option<&'static str> {
    let size = node.string()?.to_lowercase();
    let memory = match size.split_once('-').map_or(size.as_str(), |(_, rest)| rest) {
        "free" | "eco" | "hobby" | "basic" | "1x" => "512MiB",
        "2x" | "s" => "1GiB",
        "m" => "2560MiB",
        "l" => "14GiB",
        "l-ram" => "30GiB",
        "xl" => "62GiB",
        "2xl" => "126GiB",
        _ => {
            node.lose("nodectl does not know this size, so memory is 512MiB");
            return None;
        }
    };
    Some(memory)
}

fn scripts(app: &mut App, top: &Node<'_>) {
    let scripts = top.get("scripts");
    let after_deploy = scripts.get("postdeploy");
    app.add_setup(&after_deploy.short_or("command"));
    if after_deploy.value.is_object() {
        after_deploy.get("size").change("the command has the limits of the main process");
    }
    for key in ["pr-predestroy", "test", "test-setup"] {
        scripts.get(key).change("only Heroku's CI and review apps use it");
    }

    // Authors copy these from package.json.
    for key in ["start", "build"] {
        scripts.get(key).change("Heroku does not run it either; it runs the script in package.json");
    }

    let before_deploy = scripts.get("dokku").get("predeploy");
    if let Some(command) = before_deploy.string() {
        before_deploy.change(
            "it becomes the release command, in place of the Procfile's; files that it writes are lost",
        );
        app.set("deploy.release_command", command, &before_deploy);
    }
    scripts
        .get("dokku")
        .get("postdeploy")
        .lose("nothing runs after each deploy; add it to the release command");
    top.get("healthchecks").lose("Dokku's checks are not converted; set health in the manifest");

    for (job, number) in top.get("cron").items().iter().zip(1..) {
        if let Some((schedule, command)) = job.get("schedule").required().zip(job.get("command").required()) {
            app.push(
                "job",
                json!({ "name": format!("cron-{number}"), "schedule": schedule, "command": command }),
                job,
            );
        }
    }
}
