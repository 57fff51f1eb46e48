//! `nodectl app validate`: checks manifests without a cluster.

use super::apply::cluster::file::ClusterFile;
use super::apply::cluster::references::check_projects;
use super::apply::directory::{Directory, is_cluster_file};
use super::apply::order::{self, ManifestFile};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{Out, OutputArguments, plain};
use clap::ValueHint;
use nodectl_model::app::job::preview::Preview;
use nodectl_model::app::job::upstream::JobGraph;
use nodectl_model::app::schedule::Forecast;
use nodectl_model::ids::AppName;
use nodectl_model::manifest::ManifestError;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  nodectl app validate\n  nodectl app validate deploy shop/nodectl.toml")]
pub struct ValidateArguments {
    /// Manifests, Compose files, the files of Fly, Render and Heroku, or directories as for `apply`
    #[arg(value_name = "PATH", value_hint = ValueHint::AnyPath, default_value = ".")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct Report<'a> {
    valid: bool,
    files: Vec<String>,
    errors: Vec<ErrorView<'a>>,
    schedules: &'a [ScheduleView],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    scaling: &'a [ScalingView],
}

#[derive(Serialize)]
struct ScheduleView {
    file: String,
    /// Set if the job or its schedule is particular to this environment.
    environment: Option<String>,
    job: String,
    next: Vec<String>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct ScalingView {
    file: String,
    /// Set if the forecast is particular to this environment.
    environment: Option<String>,
    process: String,
    min: u32,
    max: u32,
    next: Vec<ScalingChange>,
    #[serde(skip)]
    text: String,
}

#[derive(Serialize)]
struct ScalingChange {
    at: String,
    min: u32,
    max: u32,
}

#[derive(Serialize)]
struct ErrorView<'a> {
    file: &'a str,
    line: usize,
    key: &'a str,
    message: &'a str,
}

pub async fn run(args: ValidateArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let tenant = client.given_tenant();
    let (directories, paths): (Vec<PathBuf>, Vec<PathBuf>) =
        args.paths.into_iter().partition(|path| path.is_dir());
    let (mut cluster_files, paths): (Vec<PathBuf>, Vec<PathBuf>) =
        paths.into_iter().partition(|path| is_cluster_file(path));
    let (deployment_files, paths): (Vec<PathBuf>, Vec<PathBuf>) =
        paths.into_iter().partition(|path| nodectl_project::platforms::Conversion::accepts(path));
    let (projects, mut paths): (Vec<PathBuf>, Vec<PathBuf>) =
        paths.into_iter().partition(|path| nodectl_project::compose::is_compose_file(path));
    let (mut files, mut errors) = order::partition(paths.iter().map(|path| ManifestFile::read(path)));
    let mut schedules: Vec<ScheduleView> = files.iter().flat_map(schedules_of).collect();
    let mut scaling: Vec<ScalingView> = files.iter().flat_map(scaling_of).collect();

    // Files that are named one by one may be alternatives for the same app.
    let mut apps = BTreeSet::new();
    files.retain(|file| apps.insert(file.app().to_owned()));
    errors.extend(check_together(&files, tenant));

    for directory in directories {
        let mut scanned = Directory::scan(&directory);
        if let Some(project) =
            crate::target::parent_project().filter(|_| scanned.is_err() && directory.as_os_str() == ".")
        {
            scanned = Directory::scan(&project);
        }
        let directory = scanned?;
        if let Some(note) = directory.note() {
            out.note(plain(&note));
        }
        let (files, own_errors) =
            order::partition(directory.manifests.iter().map(|path| ManifestFile::read(path)));
        errors.extend(own_errors);
        errors.extend(check_together(&files, tenant));
        schedules.extend(files.iter().flat_map(schedules_of));
        scaling.extend(files.iter().flat_map(scaling_of));
        paths.extend(directory.manifests);
        cluster_files.extend(directory.cluster_file);
    }

    for path in cluster_files {
        if let Err(more) = ClusterFile::read(&path).and_then(|file| check_projects(&file)) {
            errors.extend(more);
        }
        paths.push(path);
    }

    for file in projects {
        errors.extend(crate::commands::projects::report::validate(&file, &out));
        paths.push(file);
    }

    for file in deployment_files {
        errors.extend(super::platforms::validate(&file, &out));
        paths.push(file);
    }

    show(&out, &paths, &errors, &schedules, &scaling)
}

/// The file's schedules without overrides, followed by those that differ in an environment.
fn schedules_of(file: &ManifestFile) -> Vec<ScheduleView> {
    let now_ms = nodectl_base::clock::now().unix_ms;
    let mut views = Vec::new();
    for environment in std::iter::once(None).chain(file.environments().into_iter().map(Some)) {
        for job in &file.in_environment(environment.as_deref()).manifest().spec.jobs {
            let is_inherited = environment.is_some()
                && file.manifest().spec.jobs.iter().any(|base| {
                    base.name == job.name && base.schedule == job.schedule && base.timezone == job.timezone
                });
            if !is_inherited && let Some(Preview { next, warnings }) = Preview::of(job, now_ms) {
                let (file, job) = (file.path.display().to_string(), job.name.to_string());
                views.push(ScheduleView { file, environment: environment.clone(), job, next, warnings });
            }
        }
    }

    views
}

/// The file's scaling schedules without overrides, followed by those that differ in an environment.
fn scaling_of(file: &ManifestFile) -> Vec<ScalingView> {
    let now_ms = nodectl_base::clock::now().unix_ms;
    let mut views = Vec::new();
    for environment in std::iter::once(None).chain(file.environments().into_iter().map(Some)) {
        for (name, process) in &file.in_environment(environment.as_deref()).manifest().spec.processes {
            let is_inherited = environment.is_some()
                && file.manifest().spec.processes.get(name).is_some_and(|base| {
                    base.schedule == process.schedule && base.limits_in(None) == process.limits_in(None)
                });
            if !is_inherited && let Some(forecast) = Forecast::of(process, now_ms) {
                let next = forecast.changes.iter();
                views.push(ScalingView {
                    file: file.path.display().to_string(),
                    environment: environment.clone(),
                    process: name.to_string(),
                    min: forecast.now.min,
                    max: forecast.now.max,
                    next: next
                        .map(|(at, to)| ScalingChange { at: at.clone(), min: to.min, max: to.max })
                        .collect(),
                    text: forecast.to_string(),
                });
            }
        }
    }

    views
}

/// Finds duplicate apps and cycles, without overrides and in each environment.
fn check_together(files: &[ManifestFile], tenant: Option<&str>) -> Vec<ManifestError> {
    let errors = check_set(files.to_vec(), tenant);
    if !errors.is_empty() {
        return errors;
    }

    let environments: BTreeSet<String> = files.iter().flat_map(ManifestFile::environments).collect();
    let in_environment = |name: &String| {
        let files = files.iter().map(|file| file.in_environment(Some(name.as_str()))).collect();
        let mut errors = check_set(files, tenant);
        errors.iter_mut().for_each(|error| error.message += &format!(" (in environment {name})"));
        errors
    };
    environments.iter().flat_map(in_environment).collect()
}

fn check_set(files: Vec<ManifestFile>, tenant: Option<&str>) -> Vec<ManifestError> {
    match order::by_dependencies(files, tenant) {
        Ok(files) => files.iter().filter_map(|file| check_jobs(file, &files)).collect(),
        Err(errors) => errors,
    }
}

/// Checks `after` among the apps of the set. The cluster checks the entries that name other apps.
fn check_jobs(file: &ManifestFile, files: &[ManifestFile]) -> Option<ManifestError> {
    let graph = JobGraph(|app: &AppName| {
        files
            .iter()
            .map(ManifestFile::manifest)
            .find(|other| other.app == *app)
            .map(|other| &other.spec.jobs[..])
    });

    let manifest = file.manifest();
    manifest.spec.jobs.iter().enumerate().find_map(|(index, job)| {
        let problem = graph.check(&manifest.app, job).err()?;
        Some(ManifestError {
            file: file.path.display().to_string(),
            line: 1,
            key: format!("job.{index}.after"),
            message: format!("\"after\" of job {} {problem}", job.name),
        })
    })
}

fn show(
    out: &Out,
    paths: &[PathBuf],
    errors: &[ManifestError],
    schedules: &[ScheduleView],
    scaling: &[ScalingView],
) -> anyhow::Result<ExitCode> {
    let files: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
    let valid = errors.is_empty();
    if out.is_json() {
        let errors = errors.iter().map(|ManifestError { file, line, key, message }| ErrorView {
            file,
            line: *line,
            key,
            message,
        });
        out.json(&Report { valid, files, errors: errors.collect(), schedules, scaling })?;
        return Ok(if valid { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }

    if !valid {
        return Err(Failure::of_manifest(errors.to_vec()).into());
    }
    for file in files {
        out.line(format!("{} is valid", plain(&file)))?;
        for view in scaling.iter().filter(|view| view.file == file) {
            let place = view.environment.as_ref().map(|name| format!(" in environment {name}"));
            out.line(format!("  process {}{} {}", view.process, place.unwrap_or_default(), view.text))?;
        }
        for schedule in schedules.iter().filter(|schedule| schedule.file == file) {
            let place = schedule.environment.as_ref().map(|name| format!(" in environment {name}"));
            let subject = format!("job {}{}", schedule.job, place.unwrap_or_default());
            out.line(format!("  {subject} is next due at {}", schedule.next.join(", ")))?;

            for warning in &schedule.warnings {
                out.note(plain(&format!("warning: {file}: {subject}: {warning}")));
            }
        }
    }

    Ok(ExitCode::SUCCESS)
}
