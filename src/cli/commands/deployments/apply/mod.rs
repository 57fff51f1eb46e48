//! `nodectl apply`: deploys a directory of manifests in dependency order.
//!
//! `directory.rs` finds the files, `order.rs` validates and orders them, and `step.rs` plans and
//! deploys them. The server plans all apps together before the first is deployed, and may reorder them.

pub(super) mod directory;
pub(super) mod order;
pub(crate) mod step;

use super::deploy_plan;
use super::deploy_watch::INTERRUPTED;
use crate::client::Client;
use crate::failure::{self, Failure};
use crate::output::{Out, OutputArguments, Table, plain};
use clap::ValueHint;
use directory::Directory;
use order::ManifestFile;
use serde::Serialize;
use std::path::PathBuf;
use std::process::ExitCode;
use step::{Action, Step};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  nodectl app apply deploy --dry-run\n  nodectl app apply deploy --environment staging"
)]
pub struct ApplyArguments {
    /// A directory with NAME.toml manifests, or with subdirectories that have a nodectl.toml
    #[arg(value_hint = ValueHint::DirPath, default_value = ".")]
    dir: PathBuf,
    /// Use this environment's overrides in the manifests that define it
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    /// Show the plans without deploying
    #[arg(long)]
    dry_run: bool,
    /// Pull images again, and build apps whose source is unchanged
    #[arg(long)]
    pull: bool,
    /// Reset counts set by `scale` to those in the manifests
    #[arg(long)]
    reset_scale: bool,
    /// Drop the changes made with `app set` and `domain`, which otherwise outlast a deploy
    #[arg(long)]
    discard_edits: bool,
    /// Supersede rollouts in progress
    #[arg(long)]
    force: bool,
    /// Deploy even if it removes a process, route or volume, or instances cannot be placed yet
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArguments,
}

/// The last line of `-o json`.
#[derive(Serialize)]
#[serde(tag = "type", rename = "summary")]
struct Summary<'a> {
    apps: &'a [AppResult],
}

#[derive(Serialize)]
struct AppResult {
    app: String,
    file: String,
    /// `unchanged`, `stopped`, `deployed`, `failed`, `interrupted` or `skipped`; in a dry run also `pending` or `may-change`.
    result: &'static str,
}

pub async fn run(args: ApplyArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let tenant = client.tenant()?.unwrap_or_else(|| "default".to_owned());
    let files = load(&args, &tenant, &out)?;
    let mut steps = step::plan_all(&files, &tenant, &args, &client, &out).await?;

    let mut results = Vec::<AppResult>::new();
    for step in &steps {
        let is_pending =
            |app: &&str| results.iter().any(|other| other.app == *app && other.result == "pending");
        let deployed_first: Vec<&str> =
            step.file.local_dependencies(Some(&tenant)).into_iter().filter(is_pending).collect();
        step.show(&out)?;
        if !deployed_first.is_empty() && !step.is_stopped {
            out.note(format!("{} is planned again after {}", step.file.app(), deployed_first.join(", ")));
        }

        let result = match step.action {
            Action::Stopped => "stopped",
            Action::Keep if deployed_first.is_empty() || step.is_stopped => "unchanged",
            Action::Keep => "may-change",
            Action::Deploy if !deployed_first.is_empty() && step.changes_only_dependency_variables() => {
                "may-change"
            }
            Action::Deploy | Action::Follow { .. } => "pending",
        };
        results.push(AppResult {
            app: step.file.app().to_owned(),
            file: step.file.path.display().to_string(),
            result,
        });
    }

    let to_confirm = steps.iter().filter(|step| step.action == Action::Deploy && !args.yes);
    if args.dry_run {
        show_summary(&out, &results)?;
        let unplaced: Vec<&str> =
            to_confirm.flat_map(|step| &step.plan.unplaced).map(String::as_str).collect();
        if unplaced.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }

        return Err(Failure::new(format!("would not be deployed: {}", plain(&unplaced.join("; "))))
            .hint("add capacity, or use --yes to deploy anyway and wait for it")
            .into());
    }

    for step in to_confirm {
        deploy_plan::confirm(&out, &step.plan).map_err(|error| error.context(step.plan.app.clone()))?;
    }
    let code = deploy_in_order(&mut steps, &mut results, args.yes, &client, &out).await;

    show_summary(&out, &results)?;
    Ok(code)
}

/// The directory's manifests in the chosen environment, dependencies first.
fn load(args: &ApplyArguments, tenant: &str, out: &Out) -> Result<Vec<ManifestFile>, Failure> {
    if args.dir.is_file() {
        let file = args.dir.display();
        return Err(
            Failure::usage(format!("{file} is a file")).hint(format!("use `nodectl deploy -f {file}`"))
        );
    }

    let directory = Directory::scan(&args.dir)?;
    if let Some(note) = directory.note() {
        out.note(plain(&note));
    }

    let environment = args.environment.as_deref();
    let read = |path: &PathBuf| ManifestFile::read(path).map(|file| file.in_environment(environment));
    let (files, errors) = order::partition(directory.manifests.iter().map(read));
    if !errors.is_empty() {
        return Err(Failure::of_manifest(errors));
    }
    if let Some(name) = environment.filter(|_| files.iter().all(|file| file.environment.is_none())) {
        return Err(Failure::usage(format!(
            "no manifest in {} has [environment.{name}]",
            args.dir.display()
        )));
    }

    order::by_dependencies(files, Some(tenant)).map_err(Failure::of_manifest)
}

/// Stops at the first app that fails, and returns its exit status.
async fn deploy_in_order(
    steps: &mut [Step],
    results: &mut [AppResult],
    accepts_unplaced: bool,
    client: &Client,
    out: &Out,
) -> ExitCode {
    let (mut code, mut has_deployed) = (ExitCode::SUCCESS, false);
    // The first rollout installs a handler for Ctrl-C, which would swallow it between rollouts.
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    for (step, entry) in steps.iter_mut().zip(results) {
        if code != ExitCode::SUCCESS {
            entry.result = match step.action {
                Action::Keep => "unchanged",
                Action::Stopped => "stopped",
                Action::Deploy | Action::Follow { .. } => "skipped",
            };
            continue;
        }

        let deploy = async {
            // The app may also have been stopped during a build or a prompt.
            if has_deployed || step.action == Action::Deploy {
                let before = step.plan.differences.clone();
                step.refresh(accepts_unplaced, client).await?;
                if step.plan.differences != before {
                    deploy_plan::show(out, &step.plan, &[])?;
                }
            }
            step.execute(client, out).await
        };

        code = tokio::select! {
            // A rollout that is being followed reports the interruption itself.
            biased;
            result = deploy => result.unwrap_or_else(|error| failure::report(&error.context(entry.app.clone()))),
            _ = &mut interrupt => ExitCode::from(INTERRUPTED),
        };

        entry.result = match step.action {
            _ if code == ExitCode::from(INTERRUPTED) => "interrupted",
            _ if code != ExitCode::SUCCESS => "failed",
            Action::Keep => "unchanged",
            Action::Stopped => "stopped",
            Action::Deploy | Action::Follow { .. } => "deployed",
        };
        has_deployed |= entry.result == "deployed";
    }

    code
}

fn show_summary(out: &Out, results: &[AppResult]) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json_line(&Summary { apps: results });
    }
    let mut table = Table::new(&["APP", "RESULT", "MANIFEST"]);
    for AppResult { app, file, result } in results {
        table.row(vec![app.as_str().into(), (*result).into(), file.as_str().into()]);
    }
    out.line("")?;
    out.table(&table)
}
