//! Builds a stack: runs its provisioning script as root on its base image. The build is a generated
//! Dockerfile, so it has the same isolation and limits as any other.

use crate::dockerfile::{self, Image, Options, Workspace};
use crate::executor::{PRIVATE_DIR, Result, fail};
use crate::layer::{Attributes, Tree, Writer};
use nodectl_model::stack::script;
use serde_json::json;
use std::path::Path;

const SCRIPT_NAME: &str = "provision";
const PROGRAM_DIRECTORIES: [&str; 3] = ["/bin", "/usr/bin", "/usr/local/bin"];

/// Builds the image, which has the settings of its base. The executor supplies the base under any name.
pub fn build(workspace: Workspace<'_>, text: &str, options: &Options) -> Result<Image> {
    let base = Image::load(workspace.store, workspace.executor.image("base")?)?;
    if text.trim().is_empty() {
        return Ok(base);
    }

    let path = format!("/{PRIVATE_DIR}/{SCRIPT_NAME}");
    let mut command = interpreter(text, &base.tree()?)?;
    workspace.executor.log(&format!("-----> Running the script with {}", command.join(" ")));
    command.push(path.clone());

    let mut writer = Writer::new(workspace.context.to_owned(), &[], options.disk_bytes)?;
    writer.file(Path::new(SCRIPT_NAME), text.as_bytes(), &Attributes::file(0o755))?;
    let steps = format!(
        "FROM base\nUSER 0:0\nENV HOME=/root DEBIAN_FRONTEND=noninteractive\n\
         RUN --mount=source={SCRIPT_NAME},target={path} {}\n",
        json!(command)
    );

    // The script must run even if nothing has changed, because it installs security updates.
    let options = Options { no_cache: true, is_generated: true, ..options.clone() };
    let mut image = dockerfile::build(workspace, "stack", &steps, &options)?;
    image.config = base.config;

    // The triggers have run in this build, and must not run again in those of the apps.
    image.config.remove("OnBuild");
    Ok(image)
}

/// The program that runs the script, with its arguments.
fn interpreter(text: &str, files: &Tree) -> Result<Vec<String>> {
    let exists = |path: &String| matches!(files.get(path), Ok(Some(_)));
    let find = |name: &str| {
        PROGRAM_DIRECTORIES.map(|directory| format!("{directory}/{name}")).into_iter().find(exists)
    };

    let mut words = script::interpreter(text);
    let Some(program) = words.first().cloned() else {
        // Many such scripts assume bash. Without -e, a failure in the middle would pass for success.
        let Some(shell) = find("bash").or_else(|| find("sh")) else {
            fail!("the base image has no /bin/sh: start the script with #! and one of its programs");
        };
        return Ok(vec![shell, "-e".to_owned()]);
    };

    // Images differ in the directories of their programs, and small ones have no /usr.
    if program.starts_with('/') && !exists(&program) {
        match program.rsplit('/').next().and_then(find) {
            Some(found) => words[0] = found,
            None => fail!("the script's first line asks for {program}, which the base image does not have"),
        }
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_runs_with_its_own_interpreter_or_the_best_shell() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("bin")).unwrap();
        let add = |name: &str| std::fs::write(root.path().join("bin").join(name), "").unwrap();
        let command = |text: &str| {
            let files = Tree::open(vec![root.path().to_owned()]).unwrap();
            interpreter(text, &files).map_or_else(|failure| failure.0, |words| words.join(" "))
        };

        assert!(command("true").starts_with("the base image has no /bin/sh"));
        add("sh");
        assert_eq!(command("true"), "/bin/sh -e");
        assert!(command("#!/bin/bash\ntrue").contains("asks for /bin/bash"));
        add("env");
        assert_eq!(command("#!/usr/bin/env sh\ntrue"), "/bin/env sh");
        add("bash");
        assert_eq!([command("true"), command("#!/bin/sh -x\ntrue")], ["/bin/bash -e", "/bin/sh -x"]);
    }
}
