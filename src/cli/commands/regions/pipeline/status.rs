//! `nodectl pipeline show`: the release that each step runs, compared with the local files.

use super::approval::Approval;
use super::image::{Image, Source};
use super::target::Target;
use super::{Pipeline, StatusArguments};
use crate::commands::images::image::short_digest;
use crate::commands::regions::promptly;
use crate::output::{Cell, Out, Table, Tone, plain, say};
use futures_util::future::join_all;
use nodectl_project::pipeline::{Progress, Step};
use serde::Serialize;
use std::process::ExitCode;

#[derive(Serialize, Default)]
struct StepView {
    step: String,
    /// `current`, `deploying`, `approved`, `pending` or `unknown`.
    progress: &'static str,
    /// This and the following are null for an approval.
    context: Option<String>,
    environment: Option<String>,
    tenant: Option<String>,
    app: Option<String>,
    /// The release that runs or is being deployed.
    release: Option<u64>,
    digest: Option<String>,
    state: Option<String>,
    /// The reason why the progress is unknown.
    error: Option<String>,
}

pub async fn run(pipeline: &Pipeline, args: &StatusArguments) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let source = Source::of(pipeline)?;
    let found = promptly(source.find(pipeline)).await;
    let image = found.as_ref().ok().and_then(Option::as_ref);
    let mut steps =
        join_all((0..pipeline.steps.len()).map(|position| inspect(pipeline, position, image))).await;
    if let Err(error) = &found {
        steps.iter_mut().for_each(|step| step.progress = "unknown");
        steps[0].error.get_or_insert_with(|| format!("{error:#}"));
    }

    if out.is_json() {
        out.json(&serde_json::json!({ "digest": image.map(|image| &image.digest), "steps": steps }))?;
    } else {
        show(&out, &steps)?;
        if matches!(found, Ok(None)) {
            out.note("the first cluster does not have the image of these files yet");
        }
    }

    Ok(ExitCode::SUCCESS)
}

async fn inspect(pipeline: &Pipeline, position: usize, image: Option<&Image>) -> StepView {
    let step = &pipeline.steps[position];
    let mut view = StepView { step: step.name().to_owned(), ..StepView::default() };
    let progress = match (step, image) {
        (Step::Deploy(target), _) => promptly(inspect_deploy(target, image, &mut view)).await,
        (Step::Approval(_), Some(image)) => {
            let is_passed = promptly(Approval::new(pipeline, position, image).is_passed()).await;
            is_passed.map(|is_passed| if is_passed { "approved" } else { "pending" })
        }
        (Step::Approval(_), None) => Ok("pending"),
    };
    view.error = progress.as_ref().err().map(|error| format!("{error:#}"));
    view.progress = progress.unwrap_or("unknown");
    view
}

/// Fills in `view` as far as the cluster answers, and returns the progress.
async fn inspect_deploy(
    target: &Target,
    image: Option<&Image>,
    view: &mut StepView,
) -> anyhow::Result<&'static str> {
    view.context = Some(target.destination.context.clone());
    view.environment.clone_from(&target.destination.environment);
    view.app = Some(target.app().to_owned());
    view.state = Some("unavailable".to_owned());
    view.tenant = target.client.tenant()?;

    let Some(status) = target.status().await? else {
        view.state = Some("not deployed".to_owned());
        return Ok("pending");
    };

    view.state = Some(status.state_with_release());
    view.release = status.release.as_ref().map(|release| release.number);
    view.digest = status.release.map(|release| release.image_digest);

    let Some(image) = image.filter(|image| view.digest.as_ref() == Some(&image.digest)) else {
        return Ok("pending");
    };

    Ok(match target.plan(&image.digest).await?.1 {
        Progress::Current => "current",
        Progress::Deploying(_) => "deploying",
        Progress::Pending => "pending",
    })
}

fn show(out: &Out, steps: &[StepView]) -> anyhow::Result<()> {
    let mut table = Table::new(&[
        "STEP",
        "PROGRESS",
        "CONTEXT",
        "TENANT",
        "ENVIRONMENT",
        "APP",
        "RELEASE",
        "IMAGE",
        "STATE",
    ]);

    let cell = |text: &Option<String>| Cell::from(text.as_deref().unwrap_or_default());
    for step in steps {
        let tone = match step.progress {
            "current" | "approved" => Tone::Good,
            "unknown" => Tone::Bad,
            _ => Tone::Warn,
        };
        table.row(vec![
            Cell::toned(&step.step, Tone::Bold),
            Cell::toned(step.progress, tone),
            cell(&step.context),
            cell(&step.tenant),
            cell(&step.environment),
            cell(&step.app),
            cell(&step.release.map(|number| format!("v{number}"))),
            cell(&step.digest.as_deref().map(short_digest)),
            cell(&step.state),
        ]);
    }

    out.table(&table)?;
    for step in steps {
        if let Some(error) = &step.error {
            say(Tone::Warn, &plain(&format!("warning: step {}: {error}", step.step)));
        }
    }

    Ok(())
}
