//! Finds or builds the pipeline's image in the first step's cluster.

use super::Pipeline;
use crate::commands::deployments::deploy_method::site_dir;
use crate::commands::deployments::deploy_request::build_site;
use crate::commands::deployments::frontend;
use crate::commands::deployments::site::Folder;
use crate::commands::images::build::{self, Project};
use crate::commands::images::image::short_digest;
use crate::commands::images::image_transfer::pull_for_deploy;
use crate::failure::Failure;
use crate::output::Out;
use crate::target::MANIFEST;
use nodectl_driver::Answers;
use nodectl_project::pipeline::fingerprint;
use nodectl_project::pipeline::tags::IMAGE_PREFIX;
use nodectl_proto::v1;
use prost::Message;
use std::path::PathBuf;

/// The image that every step deploys. Each cluster names it `APP:tag`.
pub struct Image {
    pub digest: String,
    pub tag: String,
    /// The error of a run that deploys nothing, if the registry of a named image did not answer.
    pub tag_refusal: String,
}

/// The origin of the image.
pub enum Source {
    Named(String),
    Site { dir: PathBuf, tag: String },
    Code { project: Box<Project>, tag: String },
}

impl Source {
    /// Reads every file of a build, but contacts no cluster.
    pub fn of(pipeline: &Pipeline) -> anyhow::Result<Self> {
        if pipeline.first().manifest.spec.file_mounts().next().is_some() {
            let failure = Failure::usage("a pipeline promotes one image, so its manifest cannot have files");
            return Err(failure
                .hint("copy them into the image, or run `nodectl deploy` in each context")
                .into());
        }
        if let Some(name) = &pipeline.image {
            return Ok(Source::Named(name.clone()));
        }

        let first = pipeline.first();
        let project = Project::new(&pipeline.dir).with_manifest(MANIFEST, &first.flat_manifest())?;
        if project.needs_build() || pipeline.build.selects_method() {
            let (spec, context) = project.request(&pipeline.build, &[])?;
            // A resumed run must find the image even if its credentials or cache flags differ.
            let (method, args) = (spec.method, spec.args);
            let settings = v1::BuildSpec { method, args, ..v1::BuildSpec::default() }.encode_to_vec();
            let hash = fingerprint::of_archive(&settings, |writer| context.write_tar(writer))?;
            return Ok(Source::Code { project: Box::new(project), tag: format!("{IMAGE_PREFIX}{hash}") });
        }
        if let Some(site) = &first.manifest.build {
            let dir = site_dir(MANIFEST, pipeline.dir.join(&site.folder))?;
            let files = Folder::scan(&dir, pipeline.build.site_files())?;
            let hash = fingerprint::of_archive(first.manifest.downloads.join("\n").as_bytes(), |writer| {
                files.write_tar(writer)
            })?;
            return Ok(Source::Site { dir, tag: format!("{IMAGE_PREFIX}{hash}") });
        }

        let name = first.manifest.image.clone().ok_or_else(|| {
            Failure::usage("the manifest names no image, and its directory has nothing to build")
                .hint("add image = \"NAME\" or [build] to the manifest, or use --image")
        })?;
        Ok(Source::Named(name))
    }

    /// The image, if the first cluster already has it.
    pub async fn find(&self, pipeline: &Pipeline) -> anyhow::Result<Option<Image>> {
        let first = pipeline.first();
        let name = match self {
            Source::Named(name) => name.clone(),
            Source::Site { tag, .. } | Source::Code { tag, .. } => first.image_name(tag),
        };
        Ok(first.find_image(&name).await?.map(|digest| self.image(digest)))
    }

    /// Pulls or builds the image unless the first cluster has it, and tags it there.
    pub async fn obtain(&self, pipeline: &Pipeline, rebuild: bool, out: &Out) -> anyhow::Result<Image> {
        let first = pipeline.first();
        let (client, mut notes) = (&first.client, Vec::new());
        // Each step asks for its own consents, when it is reached.
        let driver = frontend::driver(client, out, Answers::of_yes(true));
        let image = match (self, self.find(pipeline).await?.filter(|_| !rebuild)) {
            (Source::Named(name), _) => {
                let deploy = v1::DeployRequest { image_override: Some(name.clone()), ..Default::default() };
                notes = pull_for_deploy(&deploy, pipeline.build.pull, client, out).await?;
                let mut plan = v1::PlanReply::default();
                if !pipeline.build.pull && first.is_pulled_image(name).await? {
                    // A plan follows the tag.
                    let mut message = first.deploy_request(name, true);
                    message.set_tag_policy(v1::TagPolicy::Follow);
                    plan = driver.plan(message).await?;
                    notes.extend(Some(plan.tag_warning).filter(|warning| !warning.is_empty()));
                }
                let image = self.find(pipeline).await?;
                let image = image.ok_or_else(|| Failure::new(format!("there is no image {name}")))?;
                Image { tag_refusal: plan.tag_refusal, ..image }
            }
            (_, Some(image)) => {
                out.note("these files were built before; to build them again, add --rebuild");
                return Ok(image);
            }
            (Source::Site { dir, .. }, None) => {
                let choice = pipeline.build.site_files();
                let downloads = first.manifest.downloads.clone();
                self.image(build_site(client, out, dir, choice, downloads, first.app(), &mut notes).await?)
            }
            (Source::Code { project, .. }, None) => {
                let mut options = pipeline.build.clone();
                let manifest =
                    v1::ManifestSource { file_name: first.file_name.clone(), text: first.text.clone() };
                options.deploy_environment.manifest = Some(manifest);
                options.deploy_environment.name = first.destination.environment.clone().unwrap_or_default();
                let request = first.deploy_request(nodectl_proto::UNBUILT_IMAGE, true);
                options.preflight = Some(driver.preflight(request));
                self.image(build::for_deploy(client, project, &options, first.app(), &mut notes).await?)
            }
        };

        notes.iter().for_each(|note| out.note(note));
        if first.find_image(&first.image_name(&image.tag)).await?.as_ref() != Some(&image.digest) {
            first.tag(&image.digest, &image.tag).await?;
        }

        Ok(image)
    }

    fn image(&self, digest: String) -> Image {
        let tag = match self {
            Source::Named(_) => format!("{IMAGE_PREFIX}{}", short_digest(&digest)),
            Source::Site { tag, .. } | Source::Code { tag, .. } => tag.clone(),
        };
        Image { digest, tag, tag_refusal: String::new() }
    }
}
