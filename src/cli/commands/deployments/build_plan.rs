//! `nodectl plan --no-build`: shows how source would be built, without a cluster.

use super::deploy::SourceArguments;
use super::deploy_method::{self, Method};
use super::deploy_source::{Source, find, select_environment};
use super::unused::Report;
use crate::commands::images::build::Project;
use crate::commands::projects::ComposeOptions;
use crate::output::Out;
use nodectl_project::build_plan::Summary;
use nodectl_project::compose::Options;
use nodectl_project::unused::Unused;
use serde::Serialize;
use std::path::Path;

/// The `-o json` output.
#[derive(Serialize)]
struct View {
    #[serde(flatten)]
    summary: Summary,
    unused: Vec<Unused>,
}

pub(super) async fn show(
    out: &Out,
    mut args: SourceArguments,
    compose: &ComposeOptions,
) -> anyhow::Result<()> {
    if let Some(options) = compose.find(&args, compose.has_flag())? {
        let file = options.files.last().cloned().or_else(|| Options::default_file(&options.dir));
        let dir = args.dir.as_deref().unwrap_or(Path::new("."));
        let from = file.map(|file| file.strip_prefix(dir).unwrap_or(&file).display().to_string());
        return print(out, &[], Summary { method: "compose", from, ..Summary::default() }, Report::default());
    }

    let mut notes = Vec::new();
    let source = find(&args, &mut notes).inspect_err(|_| Report::of_refused(&args).show(out))?;
    let (source, _) = select_environment(source, args.environment.as_deref(), &mut notes)?;
    if let Source::Manifest { file_name, text, dir } = &source {
        // No server will report its errors.
        Project::new(dir).with_manifest(file_name, text)?;
    }

    let method = deploy_method::choose(&args, &source, None, &mut notes).await;
    let method = method.inspect_err(|_| Report::of_refused(&args).show(out))?;
    let unused = Report::of(&args, &source, &method, None).await?;
    let summary = match method {
        Method::Image => Summary { method: "image", from: args.image, ..Summary::default() },
        Method::Site { dir, .. } => {
            Summary { method: "static", document_root: Some(dir.display().to_string()), ..Summary::default() }
        }
        Method::Build { project, is_site, .. } => {
            args.build.is_site = is_site;
            args.build.env = crate::commands::apps::exec::environment(&args.env)?;
            project.plan(&args.build).inspect_err(|_| unused.show(out))?
        }
    };
    print(out, &notes, summary, unused)
}

fn print(out: &Out, notes: &[String], summary: Summary, unused: Report) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&View { summary, unused: unused.files });
    }

    notes.iter().chain(&summary.notes).for_each(|note| out.note(note));
    summary.lines().into_iter().try_for_each(|line| out.line(line))?;
    unused.show(out);
    summary.warnings.iter().for_each(|warning| out.note(format!("warning: {warning}")));
    Ok(())
}
