//! Skips the build of an app whose source is unchanged.
//!
//! A build is not reproducible without its cache, so the image is found by a name that contains a
//! hash of the build's inputs: `APP:source-HASH`.

use super::{BuildOptions, Project, default_name, submit};
use crate::client::{Client, request};
use crate::commands::apps::task::LimitArguments;
use crate::failure::from_status;
use crate::output::{Tone, say};
use nodectl_proto::v1::{self, build_spec::Method};
use prost::Message;

/// Returns the digest of the image of the current source, and builds it if there is none.
pub(super) async fn find_or_build(
    client: &Client,
    project: &Project,
    options: &BuildOptions,
    app: &str,
) -> anyhow::Result<String> {
    let prefix = format!("{app}:source-");
    let name = format!("{prefix}{}", source_hash(project, options)?);
    let mut images = client.images().await?;
    let listed =
        images.list(request(v1::ListImagesRequest::default())).await.map_err(from_status)?.into_inner();

    let built = listed.images.iter().find(|image| image.name == name).and_then(|image| image.image.as_ref());
    if let Some(image) = built.filter(|_| !options.pull) {
        return Ok(image.digest.clone());
    }

    let tags = [default_name(app), name.clone()];
    let digest = submit(client, project, options, &tags, LimitArguments::default()).await?.image;

    // A name would keep its image from being collected. Deployed source keeps its name, so that a dry
    // run of a branch does not cause a rebuild.
    let others = listed.images.iter().filter(|image| image.name.starts_with(&prefix) && image.name != name);
    for old in others.filter(|image| image.used_by.is_empty()) {
        let message = v1::ImageRequest { image: old.name.clone(), ..v1::ImageRequest::default() };
        if let Err(status) = images.remove(request(message)).await {
            say(Tone::Dim, &format!("could not remove the image name {}: {}", old.name, status.message()));
        }
    }

    Ok(digest)
}

/// Covers the build's settings and files, but not the commit or the location of the directory.
fn source_hash(project: &Project, options: &BuildOptions) -> anyhow::Result<String> {
    let (mut spec, context) = project.request(options, &[])?;
    spec.revision.clear();
    spec.pull = false;
    spec.assumed_configs.clear();

    match &mut spec.method {
        Some(Method::Dockerfile(build)) => build.file_name.clear(),
        Some(Method::Buildpack(build)) => {
            build.manifest.iter_mut().for_each(|source| source.file_name.clear())
        }
        Some(Method::Stack(_)) | None => {}
    }

    let mut hasher = blake3::Hasher::new();
    hasher.update(context.content_hash()?.as_bytes());
    hasher.update(&spec.encode_to_vec());
    Ok(hasher.finalize().to_hex()[..32].to_owned())
}
