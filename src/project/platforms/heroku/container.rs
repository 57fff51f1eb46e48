//! Reads the `heroku.yml` of an app whose stack is `container`.
//!
//! It follows <https://devcenter.heroku.com/articles/build-docker-images-heroku-yml>.

use super::{Processes, add_ons};
use crate::compose::Outcome;
use crate::listing::split;
use crate::platforms::deployment::{App, Deployment};
use crate::platforms::document::{Document, Node};
use crate::platforms::{Error, Input, join};
use crate::procfile::process_name;
use serde_json::json;

const FILE: &str = "heroku.yml";

pub(super) fn read(
    app: &mut App,
    manifest: &Node<'_>,
    input: &Input<'_>,
    deployment: &mut Deployment,
) -> Result<Processes, Error> {
    manifest.get("buildpacks").change("the stack `container` builds a Dockerfile");
    app.set("build.unused", json!([input.path, FILE, "Procfile"]), manifest);
    if !input.source.has(FILE) {
        manifest.get("stack").change(format!("there is no {FILE}, so the Dockerfile's own command runs"));
        let names = manifest.get("formation").value.as_object().into_iter().flat_map(|table| table.keys());
        return Ok(names.map(|name| (process_name(name), None)).collect());
    }

    let text = input.source.read(FILE);
    let document = Document::yaml(FILE, &text).map_err(|error| Error::Yaml(format!("{FILE}: {error}")))?;
    let top = document.root();
    let mut processes = build(app, &top.get("build"));

    for (name, entry) in top.get("run").entries() {
        let command = command(&entry);
        processes.insert(process_name(name), command);
    }
    let release = top.get("release");
    if let Some(command) = command(&release) {
        app.set("deploy.release_command", command, &release);
    } else if processes.contains_key("release") || release.is_set() {
        release.remark(Outcome::Refused("needs a command, because the app has one image".into()));
    }
    processes.remove("release");

    // Heroku reads `setup` only for an app that is created without app.json.
    let setup = top.get("setup");
    for (name, node) in setup.get("config").entries() {
        if let Some(value) = node.text().filter(|_| !app.variables.contains(name) && name != "PORT") {
            app.set_variable(name, &value, &node);
        }
    }
    match manifest.get("addons").is_empty() {
        true => add_ons(app, &setup.get("addons"), deployment),
        false => setup.get("addons").change("the add-ons of app.json are used"),
    }

    deployment.keys.extend(document.keys());
    Ok(processes)
}

/// Returns the processes that have an image.
fn build(app: &mut App, table: &Node<'_>) -> Processes {
    let mut processes = Processes::new();
    let mut first = None;
    for (name, entry) in table.get("docker").entries() {
        let file = entry.short_or("dockerfile").required().and_then(|file| join("", &file));
        let Some(file) = file else {
            entry.refuse("must be a file inside the app's directory");
            continue;
        };
        let target = if entry.value.is_object() { entry.get("target").string() } else { None };
        processes.insert(process_name(name), None);

        let image = (file, target);
        if *first.get_or_insert_with(|| image.clone()) != image {
            entry.refuse("an app has one image; deploy this Dockerfile or stage as another app");
            continue;
        }
        // Heroku builds a Dockerfile in its own directory.
        let (directory, name) = split(&image.0);
        app.set("build.dockerfile", name, &entry);
        if !directory.is_empty() {
            app.set("build.context", directory.trim_end_matches('/'), &entry);
        }
        if let Some(target) = &image.1 {
            app.set("build.target", target.as_str(), &entry);
        }
    }

    for (name, node) in table.get("config").entries() {
        app.set_build_argument(name, &node);
    }
    processes
}

fn command(entry: &Node<'_>) -> Option<String> {
    if entry.value.is_object() {
        entry.get("image").keep();
    }
    Some(entry.short_or("command").strings().join(" ")).filter(|command| !command.trim().is_empty())
}
