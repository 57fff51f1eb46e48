//! The main function of a server's child process: deploys the source of one [`Request`], and reports [`Event`]s.

use crate::client::Client;
use crate::commands::deployments::deploy::{self, DeployArguments};
use crate::commands::deployments::plan::PlanArguments;
use crate::commands::projects;
use crate::failure;
use crate::output::{Format, Out};
use crate::{advice, json_failure};
use nodectl_driver::DryRun;
use nodectl_driver::child::{Commit, Event, EventFile, Mode, Options, Part, Request, Source};
use nodectl_model::finding::code;
use nodectl_project::compose::template;
use std::io;
use std::process::ExitCode;
use std::sync::OnceLock;

pub use nodectl_driver::child::VERB;

/// Set only in a child. It is global, as the streams are that the events accompany.
static EVENTS: OnceLock<EventFile> = OnceLock::new();

pub fn main() -> ExitCode {
    let Request { address, tenant, scratch, source, options } = match Request::read(io::stdin().lock()) {
        Ok(request) => request,
        Err(error) => {
            return failure::report(&anyhow::Error::new(error).context("could not read the request"));
        }
    };
    EVENTS.get_or_init(|| EventFile::in_directory(&scratch));

    let client = Client::selecting(Some(address), None, Some(tenant));
    advice::select_tenant(&client);
    if options.prints_json {
        json_failure::enable();
    }

    crate::run_to_exit(Box::pin(async move {
        let result = match source {
            Source::Commit(commit) => Box::pin(deploy_commit(commit, options, client)).await,
            Source::Project(project) => Box::pin(deploy_project(*project, options, client)).await,
        };
        if let Err(error) = &result {
            // Without the event, the server still reports a failure.
            let _ = report(Event::Failed(failure::with_hint(error)));
        }
        result
    }))
}

/// Passes an event to the server. Does nothing in any other process.
pub(crate) fn report(event: Event) -> io::Result<()> {
    let Some(file) = EVENTS.get() else { return Ok(()) };
    file.append(match event {
        Event::Warning(text) => Event::Warning(advice::qualify(&text)),
        Event::Failed(text) => Event::Failed(advice::qualify(&text)),
        Event::DryRun(_) => event,
    })
}

async fn deploy_commit(commit: Commit, options: Options, client: Client) -> anyhow::Result<ExitCode> {
    let mut args = arguments(options);
    args.remove_deleted_services = true;
    args.compose.detects_project = commit.may_be_project;
    if let Some(dry_run) = &mut args.server_dry_run {
        dry_run.heading = Some(format!("Deploys commit {:.12}: {}", commit.id, commit.subject));
    }

    let what = &mut args.what;
    // An environment may name another app than the top level of the manifest does.
    what.name = Some(commit.name);
    what.build.revision = Some(commit.id);
    what.build.commit_subject = Some(commit.subject);
    what.commit_dir = Some(commit.directory);
    what.checkout.warnings = commit.warnings;
    match commit.part {
        Part::Directory => what.dir = Some(".".into()),
        Part::ComposeFile(file) => what.file = vec![file.into()],
        Part::File(file) => {
            what.dir = Some(".".into());
            what.choose = Some(file);
        }
    }
    deploy::run(args, client, true).await
}

async fn deploy_project(
    project: template::Request,
    options: Options,
    client: Client,
) -> anyhow::Result<ExitCode> {
    let files = tempfile::tempdir()?;
    let source = project.instantiate(files.path())?.source;
    let mut args = arguments(options);
    // As for a commit, this confines the uploads.
    args.what.build.revision = Some(project.record.template.clone());

    if args.dry_run {
        let mut args = PlanArguments { what: args.what, output: args.output, ..PlanArguments::default() };
        args.what.build.is_plan = true;
        args.what.build.deploy_environment.replace = true;
        let out = Out::new(args.output);
        Box::pin(projects::deploy::preview(source, Some(project), &args, &client, &out)).await?;
        return Ok(ExitCode::SUCCESS);
    }

    args.what.build.deploy_environment.replace = args.answers().may_accept(code::REPLACED_ENVIRONMENT);
    Box::pin(projects::deploy::run(source, Some(project), args, client)).await
}

fn arguments(options: Options) -> DeployArguments {
    let mut args = DeployArguments {
        yes: options.yes,
        accept: options.accepted,
        consent_way: options.consent_way.map(Box::new),
        force: options.force,
        detach: options.detach,
        remove_orphans: options.remove_orphans,
        ..DeployArguments::default()
    };
    match options.mode {
        Mode::Deploy => {}
        Mode::Plan => args.dry_run = true,
        Mode::DryRun { after_rollouts } => args.server_dry_run = Some(DryRun::new(after_rollouts)),
    }
    if options.prints_json {
        args.output.format = Format::Json;
    }

    let what = &mut args.what;
    what.way.original = options.original_way;
    what.environment = options.environment;
    what.port = options.port.map(u16::from);
    what.env = options.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    what.reset_scale = options.reset_scale;
    what.discard_edits = options.discard_edits;
    what.build.pull = options.pull;
    if let Some(origin) = options.origin {
        what.checkout.url = origin.url;
        what.checkout.reference = origin.reference;
        what.checkout.directory = origin.directory;
    }
    args
}
