//! The ways to deploy a source: its plain build, its deployment files and its Dockerfiles. Start at [`Ways::find`].
//!
//! ```text
//!   Compose, Fly, Render, Heroku ── their real readers ──┐
//!   Kamal, Railway and others ───── foreign.rs ──────────┼──▶ Ways ──▶ choice.rs: apply one, ask, or refuse
//!   Dockerfiles ─────────────────── crate::dockerfile ───┘      └────▶ command.rs: the text of each choice
//! ```
//!
//! `survey.rs` finds and reads the files. `record.rs` has the form in which an app remembers its way, and `volumes.rs`
//! keeps the app's volumes when that changes.

mod choice;
mod command;
mod foreign;
mod record;
mod survey;
#[cfg(test)]
pub(crate) mod tests;
mod volumes;

pub use choice::Decision;
pub use command::{Caller, buildpack_flags};
pub use record::{Recipe, Record};
pub use survey::{Survey, is_for_development, is_named_from_top, is_skipped};
pub use volumes::{Mounted, MountedNow};

use crate::label::label_from;
use std::fmt;
use std::path::{Path, PathBuf};

/// The working directory of an app that buildpacks have built.
pub(crate) const BUILDPACK_DIRECTORY: &str = "/app";

#[derive(Default)]
pub struct Ways {
    /// The way of a deploy that chooses none. `None` if the top directory has nothing to deploy.
    pub plain: Option<Way>,
    /// Those for production come first, and among equals deployment files come before Dockerfiles.
    pub others: Vec<Way>,
}

#[derive(Clone, Debug)]
pub struct Way {
    /// From the top of the source. Empty for buildpacks and for a site.
    pub file: String,
    pub kind: Kind,
    /// It deploys a project in a subdirectory, and not the whole source.
    pub is_partial: bool,
    pub outline: Outline,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    /// With the names that are detected, if any.
    Buildpacks(Vec<String>),
    Site,
    /// `context` is empty or ends with a slash.
    Dockerfile {
        context: String,
    },
    /// `base` is the file that it overrides, and `project` replaces the name that Compose would choose.
    Compose {
        base: Option<String>,
        project: Option<String>,
    },
    /// A `fly.toml`, `render.yaml` or `app.json`. `name` replaces the names in it.
    Platform {
        name: Option<String>,
        has_resources: bool,
    },
    /// A file that no reader deploys. Its volumes can be given to a build of this Dockerfile, or else of buildpacks.
    Foreign {
        dockerfile: Option<String>,
    },
    /// With the reader's error.
    Unreadable(String),
}

/// The result of a way, as its reader reports it.
#[derive(Clone, Debug, Default)]
pub struct Outline {
    pub apps: Vec<String>,
    pub volumes: Vec<Volume>,
    pub steps: Vec<Step>,
    pub is_for_development: bool,
    /// The reason that it cannot be deployed as it is.
    pub refusal: Option<String>,
    /// The reader's error, if the user has to supply variables or an env file first.
    pub missing_values: Option<String>,
    /// The name of a Compose project.
    pub project: Option<String>,
    /// It runs the source's own code for certain, and not only tools beside it.
    pub runs_source: bool,
    /// It mounts a host path, or leaves variables to the user.
    pub(crate) needs_review: bool,
    /// It is the Dockerfile of a proxy, a database or another container beside the app.
    pub(crate) is_side_container: bool,
    /// It is a Dockerfile that copies files from outside its own directory.
    pub(crate) copies_source: bool,
    /// The survey derives `volumes` from them.
    pub(crate) services: Vec<Service>,
}

/// One app of a way.
#[derive(Clone, Debug, Default)]
pub(crate) struct Service {
    pub name: String,
    /// The reader's guess that it runs the source's code.
    pub is_own: bool,
    /// It gets a URL or a public port.
    pub is_public: bool,
    /// Those of its volumes.
    pub paths: Vec<String>,
    pub build: Option<Build>,
    /// It builds what the plain way builds. Set by the survey.
    pub is_plain: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Volume {
    pub path: String,
    /// It belongs to the source's own code, and not to a database or a proxy beside it.
    pub is_own: bool,
    /// Its service builds what the plain way builds.
    pub is_plain: bool,
}

/// A part of a way besides its web process and its volumes.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub kind: StepKind,
    pub name: String,
    /// Set if the user has to copy it.
    pub command: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StepKind {
    Build,
    Start,
    Release,
    Process,
    Job,
    Service,
}

/// A build that a deployment file names. Its paths are absolute.
#[derive(Clone, Debug)]
pub(crate) struct Build {
    pub context: PathBuf,
    /// `None` for buildpacks, and for a Dockerfile that is no file of the source.
    pub dockerfile: Option<PathBuf>,
    pub target: Option<String>,
}

impl Ways {
    /// The plain way first.
    pub fn all(&self) -> impl Iterator<Item = &Way> {
        self.plain.iter().chain(&self.others)
    }
}

impl Way {
    /// Whether the user can choose it.
    pub fn is_offered(&self) -> bool {
        let is_deployable = match self.kind {
            Kind::Unreadable(_) => false,
            Kind::Foreign { .. } => !self.outline.volumes.is_empty(),
            _ => true,
        };
        let Outline { is_for_development, is_side_container, refusal, .. } = &self.outline;
        is_deployable && !is_for_development && !is_side_container && refusal.is_none()
    }

    /// Whether it has a volume, or a database or another service beside the app.
    pub fn has_data(&self) -> bool {
        !self.outline.volumes.is_empty()
            || self.outline.steps.iter().any(|step| step.kind == StepKind::Service)
    }

    /// The paths at which the source's own code keeps data.
    pub fn own_paths(&self) -> impl Iterator<Item = &str> {
        self.outline.volumes.iter().filter(|volume| volume.is_own).map(|volume| volume.path.as_str())
    }

    /// Those of [`Self::own_paths`] that an app with volumes at `kept` would lose.
    pub fn lost_paths(&self, kept: &[&str], is_from_dockerfile: bool) -> Vec<&str> {
        // A path belongs to one image. An app with another image may keep the same data elsewhere, and a volume at that
        // path would stay empty. A directory such as /data is part of no image's layout.
        let has_own_image = matches!(self.kind, Kind::Dockerfile { .. } | Kind::Compose { .. });
        let is_kept = |path: &Path| {
            let is_outside_app = !is_from_dockerfile && !path.starts_with(BUILDPACK_DIRECTORY);
            let may_be_elsewhere = is_outside_app || matches!(self.kind, Kind::Dockerfile { .. });
            let stays_empty = is_outside_app && has_own_image && path.parent() != Some(Path::new("/"));
            kept.iter().any(|it| if path.starts_with(it) { !stays_empty } else { may_be_elsewhere })
        };
        let applies = !self.is_partial && !self.outline.is_for_development;
        self.own_paths().filter(|path| applies && !is_kept(Path::new(path))).collect()
    }

    /// The values of `-v` for the volumes of a [`Kind::Foreign`].
    pub fn volume_flags(&self) -> Vec<String> {
        let flag = |path: &str| format!("{}:{path}", label_from(path).unwrap_or_else(|| "data".to_owned()));
        self.own_paths().map(flag).collect()
    }
}

impl Outline {
    /// The service that runs the source's Dockerfile. Among several, such as a server and its worker, it is the public one.
    pub fn main_service(&self) -> Option<&str> {
        self.main().map(|service| service.name.as_str())
    }

    fn main(&self) -> Option<&Service> {
        let mut built: Vec<&Service> =
            self.services.iter().filter(|it| it.builds_plain_dockerfile()).collect();
        if built.len() > 1 {
            built.retain(|service| service.is_public);
        }
        if let [only] = built[..] { Some(only) } else { None }
    }
}

impl Service {
    fn dockerfile(&self) -> Option<&Path> {
        self.build.as_ref()?.dockerfile.as_deref()
    }

    fn builds_plain_dockerfile(&self) -> bool {
        self.is_plain && self.dockerfile().is_some()
    }
}

impl Step {
    pub(crate) fn new(kind: StepKind, name: &str) -> Self {
        Self { kind, name: name.to_owned(), command: None }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            StepKind::Build => f.write_str("a build command"),
            StepKind::Start => f.write_str("a start command"),
            StepKind::Release => f.write_str("a release command"),
            StepKind::Process => write!(f, "the process {}", self.name),
            StepKind::Job => write!(f, "the job {}", self.name),
            StepKind::Service => write!(f, "the service {}", self.name),
        }
    }
}
