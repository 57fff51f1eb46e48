//! Finds the Compose project of a commit. Its files may be anybody's, so they get no file or variable of this machine.

use super::{ComposeOptions, check_flags, manage, values};
use crate::client::Client;
use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::deployments::deploy_source::{DirectoryKind, check_dir};
use crate::failure::Failure;
use nodectl_project::compose::{self, Options, Source};
use nodectl_project::source::confine;
use std::path::{Path, PathBuf};

/// The owner of the name that a commit is pushed to.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Existing {
    Nothing,
    App,
    Project,
}

/// `None` if the commit is deployed as one app. `clone` is that of `--repo`.
pub async fn find(
    flags: &ComposeOptions,
    what: &SourceArguments,
    clone: Option<&Path>,
    has_flag: bool,
    client: &Client,
) -> anyhow::Result<Option<Source>> {
    // The deploy of an app reports what is missing.
    let dir = what.dir.as_deref().unwrap_or(Path::new("."));
    let (Ok(root), Ok(dir)) = (clone.unwrap_or(dir).canonicalize(), dir.canonicalize()) else {
        return Ok(None);
    };
    let absolute = |path: &Path| confine(&root, path);
    let is_compose = match what.file.first() {
        Some(file) => compose::is_compose_file(file),
        None if has_flag => true,
        None if what.build.selects_method() || what.is_static => false,
        None if flags.detects_project => {
            is_project(what.name.as_deref().unwrap_or_default(), &dir, client).await?
        }
        None => clone.is_some() && check_dir(&dir, "").is_err() && Options::default_file(&dir).is_some(),
    };
    if !is_compose {
        return Ok(None);
    }

    check_flags(&SourceArguments { name: None, env: Vec::new(), ..what.clone() })?;
    let all =
        |paths: &[PathBuf]| paths.iter().map(|path| absolute(path)).collect::<std::io::Result<Vec<_>>>();
    let mut options = Options {
        files: all(&what.file)?,
        env_files: all(&flags.env_file)?,
        name: flags.project_name.clone().or(what.name.clone()),
        profiles: flags.profile.clone(),
        root: Some(root.clone()),
        dir,
        ..Options::default()
    };
    if let Some(name) = &options.name {
        // A commit has no shell, and rarely a `.env`, so the config set with the project's name stands in.
        options.shell = values::config_set(name, client).await?.ok_or_else(|| {
            Failure::new(format!(
                "project {name} has apps of its own, so it needs a deployer of the whole tenant"
            ))
        })?;
        options.has_config_set = !options.shell.is_empty();
    }
    options.shell.extend(crate::commands::apps::exec::environment(&what.env)?);

    let mut source = Box::pin(values::load_commit(options.clone(), client)).await?;
    source.hide_passwords(&options.shell);
    Ok(Some(source))
}

async fn is_project(name: &str, dir: &Path, client: &Client) -> anyhow::Result<bool> {
    let (file, other) = (Options::default_file(dir), check_dir(dir, "").ok());
    let has_compose = file.is_some();

    let apps = manage::list_apps(client).await?.apps;
    let existing = if apps.iter().any(|status| manage::app_of(status) == name) {
        Existing::App
    } else if apps.iter().any(|status| manage::project_of(status) == Some(name)) {
        Existing::Project
    } else {
        Existing::Nothing
    };

    let file = file.as_ref().and_then(|file| file.file_name()?.to_str()).unwrap_or("compose.yaml");
    let is_project = decide(existing, has_compose, other).map_err(|problem| {
        let app_file = if other == Some(DirectoryKind::Manifest) { "nodectl.toml" } else { "Dockerfile" };
        Failure::new(format!("{name}: {problem}")).hint(format!(
            "nothing was changed; name the file to deploy, {file} for a project or {app_file} for one app:\n\
             `git push` to a URL that ends in /{name}.git/{file}, or `nodectl git repo set --dir {file} -a {name}`"
        ))
    })?;
    Ok(is_project)
}

/// Whether the commit is a project. A name never changes between an app and a project by itself.
/// `other` is what the directory would be without its Compose file.
fn decide(existing: Existing, has_compose: bool, other: Option<DirectoryKind>) -> Result<bool, &'static str> {
    use DirectoryKind::Manifest;
    match (existing, has_compose, other) {
        (Existing::Project, false, Some(Manifest)) => Ok(false),
        (Existing::Project, false, _) => Err("this is a project, but the commit has no Compose file"),
        (Existing::Project, _, Some(Manifest)) => {
            Err("this is a project, but the commit also has a nodectl.toml")
        }
        (Existing::Project, ..) => Ok(true),
        (_, false, _) | (_, _, Some(Manifest)) => Ok(false),
        (Existing::App, _, None) => Err("this is an app, but the commit has only a Compose file"),
        (Existing::Nothing, _, None) => Ok(true),
        // `deployments::choice` has found that the file is not the way to deploy this source.
        (_, _, Some(_)) => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use super::DirectoryKind::{Code, Manifest};
    use super::Existing::{App, Nothing, Project};
    use super::decide;

    #[test]
    fn a_name_never_changes_between_an_app_and_a_project_by_itself() {
        for (existing, has_compose, other, is_project) in [
            (Nothing, true, None, Some(true)),
            (Nothing, true, Some(Code), Some(false)),
            (Nothing, true, Some(Manifest), Some(false)),
            (App, true, Some(Code), Some(false)),
            (App, true, None, None),
            (Project, true, Some(Code), Some(true)),
            (Project, true, Some(Manifest), None),
            (Project, false, Some(Code), None),
        ] {
            assert_eq!(
                decide(existing, has_compose, other).ok(),
                is_project,
                "{existing:?} {has_compose} {other:?}"
            );
        }
    }
}
