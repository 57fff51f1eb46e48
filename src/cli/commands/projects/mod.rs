//! Compose projects: `deploy -f compose.yaml`, `project convert` and `project`.
//!
//! `check.rs` builds and plans a project with the steps of `step.rs`, and `deploy.rs` submits that plan to the leader.
//! `planned.rs` does the same for `apply`. `values.rs` supplies the values that a checkout lacks, and `way.rs` keeps
//! the project's way to deploy.
//! `checkout.rs` finds the project of a commit, and `template.rs` has a server deploy one.

mod backups;
mod check;
mod checkout;
mod data;
pub(crate) mod deploy;
mod development;
pub(crate) mod import;
pub(crate) mod manage;
mod operation;
pub(crate) mod planned;
mod record;
mod removal;
pub(crate) mod report;
pub(crate) mod secrets;
pub(crate) mod step;
pub(crate) mod template;
pub(crate) mod values;
mod way;

use super::deployments::deploy::SourceArguments;
use super::deployments::deploy_source::check_dir;
use crate::client::Client;
use crate::failure::Failure;
use clap::{Args, ValueHint};
use nodectl_project::compose::{self, Options, Source};
use nodectl_project::platforms::Conversion;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(crate) const HEADING: &str = "Compose options";

#[derive(Args, Clone, Debug, Default)]
pub struct ComposeOptions {
    /// Name of the project [default: the file's name key, else its directory]
    #[arg(short, long, value_name = "NAME", help_heading = HEADING)]
    pub(crate) project_name: Option<String>,
    /// Include the services of this profile (repeatable)
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    pub(crate) profile: Vec<String>,
    /// Read the Compose file's variables from this file instead of .env (repeatable)
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = HEADING)]
    pub(crate) env_file: Vec<PathBuf>,
    /// Set if a server deploys a commit that may be an app or a project.
    #[arg(skip)]
    pub(crate) detects_project: bool,
    /// The command has `--remove-orphans`.
    #[arg(skip)]
    pub(crate) removes_orphans: bool,
}

impl ComposeOptions {
    pub(crate) fn has_flag(&self) -> bool {
        self.project_name.is_some() || !self.profile.is_empty() || !self.env_file.is_empty()
    }

    /// Whether a flag makes sense only for a project.
    pub(crate) fn selects_project(&self) -> bool {
        self.has_flag() || self.removes_orphans
    }

    /// The project that the arguments select, or `None` for one app. `--repo` must be cloned already.
    pub(crate) async fn select(
        &self,
        what: &SourceArguments,
        has_other_flag: bool,
        client: &Client,
    ) -> anyhow::Result<Option<Source>> {
        let has_flag = has_other_flag || self.has_flag();
        let is_guessed = what.file.is_empty() && !has_flag;
        if what.image.is_some() || !what.build.is_checkout() {
            let source = match self.find(what, has_flag)? {
                Some(options) => Some(Box::pin(values::load(options, &BTreeMap::new(), client)).await?),
                None => None,
            };
            development::check(source.as_ref().filter(|_| is_guessed), client).await?;
            return Ok(source);
        }

        let root = what.cloned.as_ref().map(|clone| clone.root.as_path());
        let source = checkout::find(self, what, root, has_flag, client).await?;
        development::check(source.as_ref().filter(|_| is_guessed), client).await?;
        Ok(source)
    }

    /// Finds the Compose project that the arguments select, if they select one. Without `-f` or a Compose
    /// flag, that is only in a directory that has nothing else to deploy.
    pub(crate) fn find(&self, what: &SourceArguments, has_flag: bool) -> anyhow::Result<Option<Options>> {
        let options = self.options(what.file.clone(), what.dir.clone().unwrap_or_default());

        let is_compose = match what.file.first() {
            _ if what.image.is_some() => false,
            Some(file) => !Conversion::accepts(file) && compose::is_compose_file(file),
            None if has_flag => true,
            None => {
                let dir = what.dir.as_deref().unwrap_or(Path::new("."));
                !what.build.selects_method()
                    && dir.is_dir()
                    && check_dir(dir, "").is_err()
                    && options.has_default_file()
            }
        };
        if !is_compose && has_flag {
            let message = "--project-name, --profile, --env-file and --remove-orphans are for a Compose file";
            return Err(Failure::usage(message).hint("for an image's port, use --port").into());
        }
        if !is_compose {
            return Ok(None);
        }

        check_flags(what)?;
        Ok(Some(options))
    }

    fn options(&self, files: Vec<PathBuf>, dir: PathBuf) -> Options {
        Options {
            files,
            dir,
            name: self.project_name.clone(),
            profiles: self.profile.clone(),
            env_files: self.env_file.clone(),
            ..Options::from_shell()
        }
    }
}

fn check_flags(what: &SourceArguments) -> Result<(), Failure> {
    let for_one_app = [
        ("--name", what.name.is_some()),
        ("--environment", what.environment.is_some()),
        ("--port", what.port.is_some()),
        ("--static", what.is_static),
        ("--env", !what.env.is_empty()),
        ("--volume", !what.volume.is_empty()),
        ("a Dockerfile, target or buildpack", what.build.selects_method()),
    ];
    match for_one_app.into_iter().find(|(_, is_given)| *is_given) {
        Some((flag, _)) => Err(Failure::usage(format!("{flag} is for one app, not for a Compose project"))
            .hint("name the project with --project-name; change a service in a second -f file")),
        None => Ok(()),
    }
}
