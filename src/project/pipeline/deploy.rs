//! One deploy step: its manifest, the place of its app, and its progress.

use nodectl_model::manifest::{self, Destination, Environments, Manifest};

pub struct Deploy {
    pub name: String,
    pub destination: Destination,
    /// With the step's environment applied.
    pub manifest: Manifest,
    pub file_name: String,
    /// The whole manifest as written.
    pub text: String,
}

impl Deploy {
    pub(super) fn new(
        name: String,
        destination: Destination,
        file_name: &str,
        text: &str,
        environments: &Environments,
    ) -> Self {
        let manifest = environments.get(destination.environment.as_deref()).clone();
        Self { name, destination, manifest, file_name: file_name.to_owned(), text: text.to_owned() }
    }

    pub fn app(&self) -> &str {
        self.manifest.app.as_str()
    }

    pub fn image_name(&self, tag: &str) -> String {
        format!("{}:{tag}", self.app())
    }

    /// The step's manifest without comments, other environments or the pipeline.
    pub fn flat_manifest(&self) -> String {
        manifest::flatten(&self.text, self.destination.environment.as_deref())
    }
}

/// The cluster and the tenant that a step's context leads to.
pub struct Location {
    pub cluster: String,
    /// `None` for a member's default, which only the server knows.
    pub tenant: Option<String>,
}

impl Location {
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        let tenants = self.tenant.as_ref().zip(other.tenant.as_ref());
        self.cluster == other.cluster && tenants.is_none_or(|(one, other)| one == other)
    }
}

/// The releases of an app in its cluster. The default is an app that does not exist.
#[derive(Clone, Copy, Debug, Default)]
pub struct Releases {
    pub serving: Option<u64>,
    pub target: Option<u64>,
    /// The deployment in progress.
    pub deployment: Option<u64>,
}

/// The state of a step in relation to one image and manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Current,
    /// An earlier run started this deployment.
    Deploying(u64),
    Pending,
}

impl Progress {
    /// `reused` is the existing release that a deploy of the step would use; `None` if it needs a new one.
    pub fn of(reused: Option<u64>, app: Releases) -> Self {
        if reused.is_none() || app.target != reused {
            return Progress::Pending;
        }
        match app.deployment {
            Some(deployment) => Progress::Deploying(deployment),
            None if app.serving == app.target => Progress::Current,
            None => Progress::Pending,
        }
    }
}
