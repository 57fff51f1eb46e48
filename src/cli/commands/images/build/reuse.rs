//! Skips the build of an app whose source is unchanged, or that another app of the same deploy has just had.
//!
//! A build is not reproducible without its cache, so the server compares the hash of its inputs with the label of the
//! image that the app runs. An image from before 0.7 has the hash in a name instead: `APP:source-HASH`.

use super::{BuildOptions, Project, default_name, submit};
use crate::client::{Client, request};
use crate::commands::apps::task::{self, LimitArguments};
use crate::failure::{from_status, is_denied};
use crate::output::{Tone, say};
use nodectl_project::source::{ContentHashes, Context};
use nodectl_proto::UNBUILT_IMAGE;
use nodectl_proto::v1::{self, build_spec::Method};
use prost::Message;
use std::sync::OnceLock;

/// The build of several apps that have the same source and settings. The first app that needs an image builds it.
#[derive(Debug, Default)]
pub struct SharedBuild {
    /// In the order in which they are prepared.
    apps: Vec<String>,
    files: OnceLock<ContentHashes>,
    /// Only a new image is shared. The one that an app already runs may lack later security updates.
    image: OnceLock<String>,
}

impl SharedBuild {
    pub fn new(apps: Vec<String>) -> Self {
        Self { apps, ..Self::default() }
    }

    /// The names of the image that `app` builds: its own, and those of the apps after it.
    fn image_names(&self, app: &str) -> Vec<String> {
        let later = self.apps.iter().map(String::as_str).skip_while(|other| *other != app).skip(1);
        std::iter::once(app).chain(later).map(default_name).collect()
    }

    fn hash_files(&self, context: &Context) -> std::io::Result<ContentHashes> {
        if let Some(known) = self.files.get() {
            return Ok(*known);
        }
        let files = context.content_hashes()?;
        Ok(*self.files.get_or_init(|| files))
    }

    async fn build(
        &self,
        client: &Client,
        options: &BuildOptions,
        spec: v1::BuildSpec,
        context: Context,
        limits: LimitArguments,
    ) -> anyhow::Result<String> {
        if let Some(known) = self.image.get() {
            return Ok(known.clone());
        }
        if let Some(preflight) = &options.preflight {
            Box::pin(preflight.check()).await?;
        }
        let image = submit(client, spec, context, limits).await?.image;
        Ok(self.image.get_or_init(|| image).clone())
    }
}

/// Returns the digest of the image of the current source. With `reuse_unchanged`, builds it only if the app does not
/// run it already. For a plan that may not build it, the digest is [`UNBUILT_IMAGE`].
pub(crate) async fn for_deploy(
    client: &Client,
    project: &Project,
    options: &BuildOptions,
    app: &str,
    notes: &mut Vec<String>,
) -> anyhow::Result<String> {
    let shared = options.shared.clone().unwrap_or_default();
    let (mut spec, context) = project.request(options, &shared.image_names(app))?;
    let files = shared.hash_files(&context)?;
    let former_name = format!("{app}:source-{}", hash(files.exact, &settings(&spec)));
    spec.source_hash = hash(files.portable, &lasting(settings(&spec)));
    let limits = project.limits(LimitArguments::default());
    if !options.reuse_unchanged && !options.is_plan {
        return shared.build(client, options, spec, context, limits).await;
    }

    let message = v1::FindBuildRequest {
        tenant: String::new(),
        app: app.to_owned(),
        build: Some(v1::BuildSpec { secrets: Default::default(), ..spec.clone() }),
        former_name: former_name.clone(),
    };
    let found = match task::connect(client).await?.find_build(request(message)).await.map_err(from_status) {
        Err(error) if options.is_plan && is_denied(&error) => return Ok(UNBUILT_IMAGE.to_owned()),
        reply => reply?.into_inner(),
    };
    if !found.image.is_empty() && options.reuse_unchanged && !options.pull {
        return Ok(found.image);
    }
    if options.skips_build {
        return Ok(UNBUILT_IMAGE.to_owned());
    }
    if options.is_plan
        && let Some(reason) = plan_obstacle(&spec, &context, &found)?
    {
        let is_unchanged = !found.image.is_empty();
        let inputs = if is_unchanged { "its inputs are unchanged" } else { "the deploy will build it" };
        notes.push(format!("{app} was not built, because {reason}; {inputs}"));
        return Ok(if is_unchanged { found.image } else { UNBUILT_IMAGE.to_owned() });
    }

    let digest = shared.build(client, options, spec, context, limits).await?;
    if options.reuse_unchanged {
        remove_unused_names(client, app, &former_name).await?;
    }
    Ok(digest)
}

/// The server's reason not to build for a plan, or else one among the inputs that it has not seen.
fn plan_obstacle(
    spec: &v1::BuildSpec,
    context: &Context,
    found: &v1::FindBuildReply,
) -> anyhow::Result<Option<String>> {
    if !found.plan_obstacle().is_empty() {
        return Ok(found.plan_obstacle.clone());
    }

    let local = spec.secrets.keys().next().cloned().or(context.find_access()?);
    Ok(local.map(|name| format!("its build would get {name}")))
}

/// Leaves out the commit, the location of the directory, and the options of this one build.
fn settings(spec: &v1::BuildSpec) -> v1::BuildSpec {
    let mut spec = v1::BuildSpec {
        tags: Vec::new(),
        revision: String::new(),
        pull: false,
        no_cache: false,
        assumed_configs: Vec::new(),
        environment: None,
        is_plan: false,
        ignored_env_files: Vec::new(),
        ..spec.clone()
    };
    match &mut spec.method {
        Some(Method::Dockerfile(build)) => build.file_name.clear(),
        Some(Method::Buildpack(build)) => {
            build.manifest.iter_mut().for_each(|source| source.file_name.clear())
        }
        Some(Method::Stack(_)) | None => {}
    }
    spec
}

/// Leaves out the secrets, as the build cache does, and a setting that follows from the app's first deploy.
fn lasting(mut spec: v1::BuildSpec) -> v1::BuildSpec {
    spec.secrets.clear();
    if let Some(Method::Buildpack(build)) = &mut spec.method {
        build.is_site = false;
    }
    spec
}

fn hash(files: blake3::Hash, settings: &v1::BuildSpec) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(files.as_bytes());
    hasher.update(&settings.encode_to_vec());
    hasher.finalize().to_hex()[..32].to_owned()
}

async fn list_images(client: &Client) -> anyhow::Result<Vec<v1::NamedImage>> {
    let reply = client.images().await?.list(request(v1::ListImagesRequest::default())).await;
    Ok(reply.map_err(from_status)?.into_inner().images)
}

/// A name `APP:source-HASH` would keep its image from being collected.
async fn remove_unused_names(client: &Client, app: &str, current: &str) -> anyhow::Result<()> {
    let prefix = format!("{app}:source-");
    let mut unused = list_images(client).await?;
    unused
        .retain(|image| image.name.starts_with(&prefix) && image.name != current && image.used_by.is_empty());

    for old in unused {
        let message = v1::ImageRequest { image: old.name.clone(), ..v1::ImageRequest::default() };
        if let Err(status) = client.images().await?.remove(request(message)).await {
            say(Tone::Dim, &format!("could not remove the image name {}: {}", old.name, status.message()));
        }
    }
    Ok(())
}
