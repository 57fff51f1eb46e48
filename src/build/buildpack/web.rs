//! Applies the plan's `web` command to a finished image ([`default_command`]), and checks that the image can run it
//! ([`check`]). Both build methods do so.

use super::programs;
use crate::dockerfile::{Image, Workspace};
use crate::executor::{Result, fail};
use nodectl_project::build_plan::{BuildPlan, Condition, Inputs, Mode, Start, without_launcher};
use nodectl_project::languages::package::{self, Package};
use nodectl_project::languages::php;
use nodectl_project::procfile;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::Path;

/// The results of the buildpacks.
pub(super) struct Offer<'a> {
    /// The app's directory in the image.
    pub directory: &'a str,
    pub procfile: &'a BTreeMap<String, String>,
    /// Their default for `web`.
    pub command: Option<Vec<String>>,
    /// Heroku's PHP buildpack ran, even if that default is another buildpack's.
    pub has_heroku_php: bool,
}

/// The command of `web`, unless the Procfile has one or the app runs none. Adds the framework's variables to the image.
pub(super) fn default_command(
    workspace: Workspace<'_>,
    inputs: &Inputs,
    plan: &BuildPlan,
    image: &mut Image,
    offer: Offer<'_>,
) -> Result<Option<Vec<String>>> {
    if offer.procfile.contains_key("web") {
        return Ok(None);
    }

    let start = applicable_start(plan, image, &offer)?;
    let command = start.map(|start| procfile::command(&start.line));
    let is_used = command.iter().chain(&offer.command).any(|it| inputs.uses_default_web(offer.procfile, it));
    if let Some(start) = start {
        if is_used {
            announce(workspace, start.name, &start.line);
        }
        // Workers need them too.
        for &(variable, value) in plan.framework.iter().flat_map(|framework| framework.env) {
            workspace.executor.log(&format!("       {variable} defaults to {value}"));
            image.config.set_env(variable, value);
        }
    }
    if !is_used {
        return Ok(None);
    }

    if let Some(root) = plan.document_root.as_ref().filter(|_| inputs.serves_with(php::serves_top_directory))
    {
        workspace.executor.log(&format!(
            " !     Earlier releases published the whole project, with its logs and settings. This one publishes \
             only {root}/. Change any passwords and keys in those files."
        ));
    }
    Ok(command.or(offer.command))
}

fn applicable_start<'a>(plan: &'a BuildPlan, image: &Image, offer: &Offer<'_>) -> Result<Option<&'a Start>> {
    let files = image.tree()?;
    let default = offer.command.as_deref().unwrap_or_default().join(" ");
    for start in plan.starts.iter().chain(&plan.outputs) {
        let holds = match &start.condition {
            Condition::Always => true,
            Condition::File(file) => files.get(Path::new(offer.directory).join(file))?.is_some(),
            Condition::HerokuPhp => offer.has_heroku_php || php::serves_top_directory(&default),
            Condition::Replaces(program) => default.split(' ').any(|word| word == *program),
            Condition::NoDefault => offer.command.is_none(),
        };
        if holds {
            return Ok(Some(start));
        }
    }
    Ok(None)
}

/// An image that is no static site, and its processes.
pub(super) struct Finished<'a> {
    pub image: &'a mut Image,
    /// The app's directory in the image.
    pub directory: &'a str,
    pub procfile: &'a procfile::Lines,
    pub processes: &'a mut BTreeMap<String, Vec<String>>,
}

/// Checks `web`, and exposes its port. Removes a default that has nothing to start: the image is then still good for
/// jobs, and a deploy that needs `web` is refused.
///
/// # Errors
/// The image lacks a program or file that the command needs.
pub(super) fn check(
    workspace: Workspace<'_>,
    inputs: &Inputs,
    plan: &BuildPlan,
    finished: Finished<'_>,
) -> Result<()> {
    let Finished { image, directory, procfile: listed, processes } = finished;
    let Some(command) = processes.get("web").filter(|_| !inputs.has_web_command) else { return Ok(()) };
    let line = match (listed.get("web"), without_launcher(command)) {
        (Some(line), _) => line.clone(),
        (None, [shell, option, line]) if shell == "bash" && option == "-c" => line.clone(),
        (None, words) => words.join(" "),
    };
    let files = image.tree()?;

    if !listed.contains_key("web") && package::is_start_command(&line) {
        let app = format!("{directory}/{}", plan.directory());
        let text = files.read_text(&format!("{app}{}", package::FILE))?;
        let package = Package::parse(&text, files.get(format!("{app}server.js"))?.is_some());
        let is_proven = package.script("start").is_some() && inputs.serves_with_start_script();
        if plan.skips_start_script || (!text.is_empty() && !package.has_server() && !is_proven) {
            workspace
                .executor
                .log(" !     No web process, because package.json has no start script for production");
            processes.remove("web");
            return Ok(());
        }
    }
    if let Some(port) = plan.port {
        image.config.insert("ExposedPorts", &format!("{port}/tcp"), json!({}));
    }

    // The app's profile may download or define anything.
    if files.get(format!("{directory}/.profile"))?.is_some() {
        return Ok(());
    }
    if let Some(program) =
        plan.required_programs.iter().find(|it| programs::is_missing(&files, directory, it))
    {
        fail!(
            "the start script runs {program}, which is not in the image: add its package to dependencies (not \
             devDependencies) in package.json, put `web: COMMAND` into a Procfile, or add a Dockerfile"
        );
    }
    if let Some((program, _)) = procfile::first_command(&line)
        && programs::is_missing(&files, directory, program)
    {
        fail!(
            "the web process runs {program}, which is not in the image: add it to the app's dependencies, or put \
             another `web: COMMAND` into a Procfile"
        );
    }

    // Buildpacks that the user named may move the app, and a deployed app may have the file on a volume.
    if let Some(file) = plan.entry_file.as_ref().filter(|_| plan.mode != Mode::All && !inputs.is_serving)
        && files.get(format!("{directory}/{file}"))?.is_none()
        && files.glob(&format!("{directory}/{file}.*"))?.is_empty()
    {
        fail!(
            "the web process starts {file}, which is not in the image: correct the path, or add a build script \
             that writes the file"
        );
    }
    Ok(())
}

pub(super) fn announce(workspace: Workspace<'_>, name: &str, command: &str) {
    workspace.executor.log(&format!("-----> Default start command for {name}: {command}"));
    workspace.executor.log("       To change it, put `web: COMMAND` into a Procfile");
}
