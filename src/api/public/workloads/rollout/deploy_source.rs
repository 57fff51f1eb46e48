//! The manifest or image that a deploy request names.

use crate::Fault;
use crate::public::edits::keep::{self, SpecFrom};
use crate::public::workloads::target;
use nodectl_model::app::{AppSpec, edit};
use nodectl_model::ids::AppName;
use nodectl_model::manifest::edit::build_table;
use nodectl_model::manifest::{self, ImageFacts, Manifest, Resolved};
use nodectl_proto::v1;
use nodectl_proto::v1::deploy_request::Source;

/// A deploy request before its image is resolved.
pub(crate) struct DeploySource {
    pub app: AppName,
    pub image: String,
    pub by: By,
    pub from: SpecFrom,
    pub notes: Vec<String>,
}

pub(crate) enum By {
    Manifest(Box<Manifest>),
    Image { port: Option<u16> },
}

impl DeploySource {
    pub fn read(
        source: Source,
        image_override: Option<String>,
        environment: Option<&str>,
    ) -> Result<Self, Fault> {
        let from = SpecFrom::Manifest { keeps_image: false };
        match source {
            Source::Manifest(v1::ManifestSource { file_name, text }) => {
                let file = if file_name.is_empty() { "nodectl.toml" } else { &file_name };
                let manifest =
                    manifest::parse_environment(file, &text, environment).map_err(Fault::Manifest)?;

                let mut notes = Vec::new();
                let image = match (&image_override, &manifest.image, &manifest.build) {
                    (Some(given), own, _) => {
                        if let Some(own) = own.as_ref().filter(|own| *own != given) {
                            notes.push(format!("image {given} overrides the manifest's {own}"));
                        }
                        given.clone()
                    }
                    (None, Some(own), _) => own.clone(),
                    (None, None, Some(build)) => {
                        return Err(Fault::Invalid(format!(
                            "{file} builds its image from the directory {:?}: build it \
                             first and give its name; `nodectl deploy` does both",
                            build.folder
                        )));
                    }
                    (None, None, None) => {
                        return Err(Fault::Invalid(format!(
                            "{file} names no image: add image = \"NAME\", or [build] with static = \"FOLDER\""
                        )));
                    }
                };

                let app = manifest.app.clone();
                Ok(DeploySource { app, image, by: By::Manifest(Box::new(manifest)), from, notes })
            }
            Source::Image(_) if environment.is_some() => {
                Err(Fault::Invalid("an environment needs a manifest".into()))
            }
            Source::Image(v1::ImageSource { image, app, port }) => {
                let image = image_override.unwrap_or(image);
                if image.is_empty() {
                    return Err(Fault::Invalid("no image specified: see `nodectl image ls`".into()));
                }

                let port = match port {
                    Some(port) => {
                        Some(u16::try_from(port).ok().filter(|port| *port > 0).ok_or_else(|| {
                            Fault::Invalid(format!("the port must be from 1 to 65535; it is {port}"))
                        })?)
                    }
                    None => None,
                };

                let mut notes = Vec::new();
                let app = if app.is_empty() {
                    let app = app_of_image(&image)?;
                    notes.push(format!("app {app} (from the image's name)"));
                    app
                } else {
                    target::app_name(&app)?
                };
                Ok(DeploySource { app, image, by: By::Image { port }, from, notes })
            }
        }
    }

    /// The source that the release remembers.
    pub fn to_record(&self, request: &v1::DeployRequest) -> edit::Source {
        let build = match &self.by {
            By::Manifest(manifest) => build_table(manifest),
            By::Image { .. } => String::new(),
        };
        let mut source = keep::read_source(&request.checkout.clone().unwrap_or_default(), build);

        // A client of the API may omit `is_built`, and name the image that it built by its digest.
        let is_built = match &self.by {
            By::Manifest(manifest) => manifest.image.is_none() && self.image.starts_with("sha256:"),
            By::Image { .. } => false,
        };
        if !request.is_built && !is_built {
            source.image.clone_from(&self.image);
        }
        source
    }

    /// Whether the request, the image or an earlier command gives the port that `web` has in `spec`.
    pub fn declares_port(&self, facts: &ImageFacts, spec: &AppSpec) -> bool {
        let is_given = match &self.by {
            By::Manifest(manifest) => {
                manifest.spec.processes.iter().any(|(name, it)| name.as_str() == "web" && it.port.is_some())
            }
            By::Image { port } => port.is_some(),
        };
        let has_default = spec.processes.values().any(|process| process.port == Some(manifest::DEFAULT_PORT));
        is_given || !has_default || !facts.tcp_ports.is_empty() || facts.is_static_site
    }

    /// `current` is the spec of the app's release, if the app exists.
    pub fn resolve(&self, facts: &ImageFacts, current: Option<&AppSpec>) -> Result<Resolved, Fault> {
        let invalid = |problem: String| Fault::Invalid(format!("image {}: {problem}", self.image));
        match (&self.by, current) {
            (By::Manifest(manifest), _) => manifest.resolve(facts).map_err(Fault::Manifest),
            (By::Image { port }, Some(spec)) => manifest::with_new_image(spec, facts, *port).map_err(invalid),
            (By::Image { port }, None) => manifest::from_image(facts, *port).map_err(invalid),
        }
    }
}

/// `ghcr.io/acme/my_shop:1.4` → `my-shop`.
pub(crate) fn app_of_image(image: &str) -> Result<AppName, Fault> {
    let name = image.split('@').next().unwrap_or_default();
    let last = name.rsplit('/').next().unwrap_or_default();
    let last = last.split(':').next().unwrap_or_default();
    let label = last.to_ascii_lowercase().replace(['_', '.'], "-");
    AppName::new(&label).map_err(|_| {
        Fault::Invalid(format!("cannot derive an app name from image {image:?}: set one with --name"))
    })
}
