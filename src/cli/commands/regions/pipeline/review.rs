//! Ties `--approve` to the image that an earlier run took through the steps before the approval.
//!
//! The check comes before anything is built or deployed. Otherwise a refused run would replace the
//! reviewed image, and repeating the command would approve the new one.

use super::approval::Approval;
use super::image::{Image, Source};
use super::run::NEEDS_APPROVAL;
use super::target::Target;
use super::{Pipeline, RunArguments};
use crate::commands::images::image::short_digest;
use crate::commands::regions::promptly;
use crate::failure::Failure;
use nodectl_project::pipeline::{Progress, Step};

/// Returns the image that the approval at `position` is for. `None` on the pipeline's very first run, which
/// has no reviewed image and nothing to replace.
///
/// # Errors
/// The image of the local files has not passed the earlier steps.
pub async fn reviewed_image(
    pipeline: &Pipeline,
    args: &RunArguments,
    source: &Source,
    position: usize,
) -> anyhow::Result<Option<Image>> {
    let (name, timeout) = (pipeline.steps[position].name(), args.cluster_timeout);
    let earlier: Vec<&Target> = pipeline.steps[..position].iter().filter_map(Step::target).collect();
    if is_first_run(pipeline, args, position).await? {
        return Ok(None);
    }

    let last = earlier[earlier.len() - 1];
    if args.rebuild {
        return Err(refusal(name, last, "--rebuild would build another image").await);
    }
    let Some(image) = pipeline.first().while_reachable(timeout, source.find(pipeline)).await? else {
        let cause = match source {
            Source::Named(image) => format!("the image {image} has not passed step {}", last.name),
            _ => format!("these files are not the ones that passed step {}", last.name),
        };
        return Err(refusal(name, last, &cause).await);
    };

    let approval = Approval::new(pipeline, position, &image);
    if approval.holder().while_reachable(timeout, approval.is_passed()).await? {
        return Ok(Some(image));
    }

    for target in earlier {
        if !target.while_reachable(timeout, has_passed(target, &image)).await? {
            let digest = short_digest(&image.digest);
            let cause =
                format!("image {digest} has not passed step {} with this manifest and config", target.name);
            return Err(refusal(name, last, &cause).await);
        }
    }

    Ok(Some(image))
}

/// The error for an approval that was not given, with the ways to continue. `last` is the deploy before it.
async fn refusal(name: &str, last: &Target, cause: &str) -> anyhow::Error {
    let mut hint =
        "nothing was deployed; run the pipeline without --approve, review the result, and then approve"
            .to_owned();
    if let Ok(Some(digest)) = promptly(serving_digest(last)).await {
        hint += &format!(
            "\nstep {} runs {}; to approve that image, use its manifest and --image {digest}",
            last.name,
            short_digest(&digest)
        );
    }

    let failure = Failure::new(format!("step {name} was not approved: {cause}")).hint(hint);
    Failure { code: NEEDS_APPROVAL, ..failure }.into()
}

/// Whether no app before the approval, or directly behind it, has a serving release.
async fn is_first_run(pipeline: &Pipeline, args: &RunArguments, position: usize) -> anyhow::Result<bool> {
    let reached = pipeline.steps.reached_with(&args.approve)?;
    let guarded = pipeline.steps.guarded_by(position);
    let earlier = pipeline.steps[..position].iter().filter_map(Step::target);
    let behind = reached.into_iter().filter(|target| guarded.contains(&target.name.as_str()));

    for target in earlier.chain(behind).collect::<Vec<_>>() {
        let status = target.while_reachable(args.cluster_timeout, target.status()).await?;
        if status.and_then(|status| status.app).is_some_and(|app| app.serving.is_some()) {
            return Ok(false);
        }
    }

    Ok(true)
}

async fn has_passed(target: &Target, image: &Image) -> anyhow::Result<bool> {
    // A plan needs the image, which the cluster of another release may lack.
    if serving_digest(target).await?.as_ref() != Some(&image.digest) {
        return Ok(false);
    }
    Ok(target.plan(&image.digest).await?.1 == Progress::Current)
}

/// `None` unless the app's newest release is fully rolled out.
async fn serving_digest(target: &Target) -> anyhow::Result<Option<String>> {
    let Some(status) = target.status().await? else { return Ok(None) };
    let is_rolled_out = status.app.is_some_and(|app| app.deployment.is_none() && app.serving == app.target);
    Ok(status.release.filter(|_| is_rolled_out).map(|release| release.image_digest))
}
