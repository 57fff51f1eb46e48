//! Applies the defaults of a recognized framework to a build whose Procfile has no `web`.

use super::{Plan, procfile};
use crate::dockerfile::{Image, Options, Workspace};
use crate::executor::Result;
use crate::layer::{Attributes, Writer};
use nodectl_project::frameworks::{Framework, Runtime};
use nodectl_project::package::{self, Package};
use serde_json::{Value, json};
use std::path::Path;

/// The default of the PHP buildpack, which publishes the project's root.
const PHP_DEFAULT: &str = "heroku-php-apache2";

/// Adds the framework's files and build variables. Returns false if the app keeps running as before.
pub(super) fn prepare(
    workspace: Workspace<'_>,
    framework: &Framework,
    plan: &mut Plan,
    options: &Options,
) -> Result<bool> {
    let name = framework.name;
    let serves_root = plan.is_serving && plan.current_web == Some(procfile::command(PHP_DEFAULT));
    if framework.runtime == Runtime::Php && serves_root {
        workspace.executor.log(&format!(
            " !     This {name} app keeps publishing its root, with its logs and settings; put `web: {}` into a Procfile",
            framework.starts[0].1
        ));
        return Ok(false);
    }
    let runs_start_script =
        plan.current_web.as_ref().is_some_and(|web| package::is_start_command(&web.join(" ")));
    if plan.is_serving && runs_start_script && framework.replaces.is_some() {
        return Ok(false);
    }
    // Cloud Native Buildpacks have other web servers for PHP.
    if plan.is_site
        || plan.site_directory.is_some()
        || (framework.runtime == Runtime::Php && !plan.builder.is_empty())
    {
        return Ok(false);
    }

    if let Some(directory) = framework.site.filter(|_| !plan.has_commands) {
        plan.site_directory = Some(directory.to_owned());
    }

    let mut writer = Writer::new(workspace.context.to_owned(), &[], options.disk_bytes)?;
    if let Some(script) = framework.build_script
        && let Some(text) = with_build_script(&writer.tree.read_text(package::FILE)?, script)
    {
        workspace.executor.log(&format!("-----> Default build script for {name}: {script}"));
        writer.file(Path::new(package::FILE), text.as_bytes(), &Attributes::file(0o644))?;
    }
    for &(path, text) in framework.files {
        if writer.tree.get(path)?.is_none() {
            workspace.executor.log(&format!("-----> Adding {path} for {name}"));
            writer.file(Path::new(path), text.as_bytes(), &Attributes::file(0o644))?;
        }
    }

    for &(variable, value) in framework.build_env {
        plan.env.entry(variable.to_owned()).or_insert_with(|| value.to_owned());
    }
    for &variable in framework.secrets {
        if !plan.env.contains_key(variable) && !options.secrets.contains_key(variable) {
            workspace
                .executor
                .log(&format!(" !     {name} needs {variable}: run `nodectl secret set {variable} -a APP`"));
        }
    }
    Ok(true)
}

/// `None` if the `package.json` has such a script, or is invalid, which the package manager reports.
fn with_build_script(text: &str, script: &str) -> Option<String> {
    if Package::parse(text, false).has_build() {
        return None;
    }
    let mut document: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).ok()?;
    let scripts = document.as_object_mut()?.entry("scripts").or_insert_with(|| json!({}));
    scripts.as_object_mut()?.insert("build".to_owned(), script.into());
    Some(document.to_string())
}

/// Returns the command of `web` if the build left a server in `directory`, and gives the image its variables.
pub(super) fn start(
    workspace: Workspace<'_>,
    plan: &Plan,
    image: &mut Image,
    directory: &str,
) -> Result<Option<&'static str>> {
    let Some(framework) = plan.framework else { return Ok(None) };
    let files = image.tree()?;
    for &(file, command) in framework.starts {
        if files.get(Path::new(directory).join(file))?.is_none() {
            continue;
        }

        announce(workspace, framework.name, command);
        for &(variable, value) in framework.env {
            workspace.executor.log(&format!("       {variable} defaults to {value}"));
            image.config.set_env(variable, value);
        }
        return Ok(Some(command));
    }
    Ok(None)
}

pub(super) fn announce(workspace: Workspace<'_>, name: &str, command: &str) {
    workspace.executor.log(&format!("-----> Default start command for {name}: {command}"));
    workspace.executor.log("       To change it, put `web: COMMAND` into a Procfile");
}
