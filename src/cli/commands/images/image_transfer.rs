//! `nodectl image pull` and `nodectl image save`, and the pull that precedes a deploy.

use super::image::{short_digest, show_loaded};
use crate::client::Client;
use crate::client::upload::TransferBar;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, units};
use anyhow::Context;
use clap::{Args, ValueHint};
use nodectl_proto::v1::{self, deploy_request, pull_request};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use tonic::{Code, Streaming};

#[derive(Args, Debug)]
pub struct PullArguments {
    /// [REGISTRY/]NAME[:TAG][@DIGEST]; the defaults are docker.io and latest
    #[arg(value_name = "REF")]
    image: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct SaveArguments {
    /// Names or digests
    #[arg(value_name = "IMAGE", required = true)]
    images: Vec<String>,
    /// Write to this file [default: standard output]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    output: Option<PathBuf>,
}

pub async fn pull(args: PullArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message =
        v1::PullRequest { source: Some(pull_request::Source::Image(args.image)), ..Default::default() };
    let stream = client.registry().await?.pull(message).await.map_err(from_status)?;
    let done = watch_pull(stream.into_inner(), &out).await?;
    let image = done.image.ok_or_else(|| {
        Failure::usage("this image is already in the cluster, and its name refers to no other registry")
    })?;
    show_loaded(&out, &[image], done.notes)
}

/// Pulls the images of a deploy that the cluster lacks, or `always`, and returns notes. The deploy
/// call would pull a missing image too, but without showing progress.
pub async fn pull_for_deploy(
    deploy: &v1::DeployRequest,
    always: bool,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Vec<String>> {
    if deploy.is_unbuilt() {
        return Ok(Vec::new());
    }
    let own = match (&deploy.image_override, &deploy.source) {
        (Some(image), _) | (None, Some(deploy_request::Source::Image(v1::ImageSource { image, .. }))) => {
            pull_request::Source::Image(image.clone())
        }
        (None, Some(deploy_request::Source::Manifest(file))) => pull_request::Source::Manifest(file.clone()),
        (None, None) => return Ok(Vec::new()),
    };

    let mut notes = Vec::new();
    let of_sidecars = sidecar_images(deploy).into_iter().map(pull_request::Source::Image);
    for source in std::iter::once(own).chain(of_sidecars) {
        let message =
            v1::PullRequest { tenant: deploy.tenant.clone(), source: Some(source), if_missing: !always };
        notes.extend(pull_with_notes(message, client, out).await?);
    }
    Ok(notes)
}

/// The deploy reports a manifest that is invalid.
fn sidecar_images(deploy: &v1::DeployRequest) -> BTreeSet<String> {
    let Some(deploy_request::Source::Manifest(file)) = &deploy.source else { return BTreeSet::new() };
    let manifest = nodectl_model::manifest::parse(&file.file_name, &file.text);
    manifest.map(|manifest| manifest.spec.unpinned_sidecar_images()).unwrap_or_default()
}

async fn pull_with_notes(
    message: v1::PullRequest,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Vec<String>> {
    let is_optional = message.if_missing;
    let stream = match client.registry().await?.pull(message).await {
        // A caller who may not pull can still plan with an image that the cluster has.
        Err(status) if is_optional && status.code() == Code::PermissionDenied => {
            return Ok(Vec::new());
        }
        result => result.map_err(from_status)?,
    };
    let done = watch_pull(stream.into_inner(), out).await?;
    let pulled = done.image.map(|image| {
        format!(
            "pulled {} ({}, {})",
            image.names.join(", "),
            short_digest(&image.digest),
            units::bytes(image.size_bytes)
        )
    });
    Ok(pulled.into_iter().chain(done.notes).collect())
}

/// Shows a progress bar for each stage and returns the last message.
async fn watch_pull(mut stream: Streaming<v1::PullProgress>, out: &Out) -> anyhow::Result<v1::PullProgress> {
    let mut shown: Option<(String, TransferBar)> = None;
    loop {
        let message = stream.message().await;
        let stage = message.as_ref().ok().and_then(Option::as_ref).map(|progress| &progress.stage);
        if let Some((_, bar)) = shown.take_if(|(previous, _)| Some(&*previous) != stage) {
            bar.clear();
        }

        let progress = message.map_err(from_status)?;
        let progress =
            progress.ok_or_else(|| Failure::new("the node stopped during the pull").hint("try again"))?;
        if progress.stage == "done" {
            return Ok(progress);
        }

        let total_bytes = Some(progress.total_bytes).filter(|total| *total > 0);
        let (stage, bar) = shown.get_or_insert_with(|| (progress.stage, TransferBar::new(out, total_bytes)));
        bar.stage(stage);
        bar.set_position(progress.bytes);
    }
}

pub async fn save(args: SaveArguments, client: Client) -> anyhow::Result<()> {
    let path = args.output.filter(|path| path != Path::new("-"));
    if path.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write an archive to a terminal")
            .hint("add -o FILE, or redirect the output")
            .into());
    }

    let message = v1::SaveRequest { tenant: String::new(), images: args.images };
    let chunks = client.registry().await?.save(message).await.map_err(from_status)?.into_inner();
    match path {
        None => write_chunks(chunks, io::stdout()).await,
        Some(path) => {
            write_file(chunks, &path).await.with_context(|| format!("could not save to {}", path.display()))
        }
    }
}

/// Replaces a regular file only once the archive is complete.
async fn write_file(chunks: Streaming<v1::SaveChunk>, path: &Path) -> anyhow::Result<()> {
    if path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return write_chunks(chunks, File::create(path)?).await;
    }

    let path = std::path::absolute(path)?;
    let mut temporary = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    tokio::select! {
        written = write_chunks(chunks, &mut temporary) => written?,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
    }
    temporary.persist(&path)?;

    Ok(())
}

async fn write_chunks(mut chunks: Streaming<v1::SaveChunk>, mut output: impl Write) -> anyhow::Result<()> {
    while let Some(chunk) = chunks.message().await.map_err(from_status)? {
        output.write_all(&chunk.data)?;
    }
    Ok(output.flush()?)
}
