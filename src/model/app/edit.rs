//! The settings that an app was given outside its manifest, and the source that it was deployed from.
//!
//! Each release records the edits that it contains. Those of the current release are the app's, and
//! `manifest::edit::merge` carries them into the next one. An edit whose rollout fails therefore ends with it.

use super::{App, AppSpec, DeploymentStatus, Release};
use crate::ClusterState;
use crate::ids::{Digest, ProcessName, ReleaseNumber};
use crate::manifest::edit::merge;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The keys of a release's edits, which is all that feature level 3 records of them.
pub type EditedKeys = BTreeSet<String>;

const IMAGE_KEY: &str = "image";
/// The values at or below these keys may be credentials.
const PRIVATE_KEYS: [&str; 6] = ["env", "publish", "route", "headers", "http", "files"];

/// The inputs of a release. They are not part of its hash, so a deploy that reuses the release replaces them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    pub edits: Vec<Edit>,
    pub source: Option<Source>,
    /// The warnings of its deploy, which may have been unattended.
    pub warnings: Vec<String>,
    /// The earlier release whose variables it has, if it is a copy that did not read the app's config.
    pub variables_of: Option<ReleaseNumber>,
    /// After a rollback, `edits` have the originals of the last manifest. These have those of the release's own.
    pub rebased_edits: Vec<Edit>,
    /// `None` if it was deployed below feature level 8.
    pub environment: Option<super::environment::Environment>,
    /// Neither the manifest nor the image of a new app declares the port of `web`.
    pub is_port_assumed: bool,
    /// Whether its release command, jobs and `run` mount its volumes. Set from feature level 8, if it has any.
    pub tasks_mount_volumes: bool,
    /// A task that cannot have those volumes does not start. Set from feature level 9; before, it gets a stand-in.
    pub requires_task_volumes: bool,
    /// Its rehearsal reaches only what the manifest grants. Set from feature level 9, if it has one.
    pub isolates_rehearsal: bool,
    /// Its restrictions protect pages, and not only routes: see `routes::pages`. Set from feature level 9.
    pub protects_pages: bool,
    /// Its public UDP ports that obey the host's firewall: those that were opened from feature level 9.
    pub guarded_udp: std::collections::BTreeSet<u16>,
    /// Replaces `deploy.restore_point_timeout` for this release's own deploy.
    pub restore_point_timeout: Option<Duration>,
    /// The variables whose values its manifest stated; see `secret::private_values`. Set from feature level 9.
    pub file_variables: BTreeSet<String>,
    /// The process that each job inherits from, if the manifest has volumes.
    pub job_processes: std::collections::BTreeMap<crate::ids::ProcessName, crate::ids::ProcessName>,
}

/// One key whose value differs from the manifest's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// Routes, services, jobs and volumes are addressed by name: `process`, `web`, `volumes`, `/data`.
    pub path: Vec<String>,
    /// The manifest's value, as TOML; `None` if it lacks the key. For `image`, it is the digest.
    pub original: Option<String>,
    /// `None` removes the key.
    pub value: Option<String>,
}

/// The origin of a release's image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// The image that the deploy named; empty if it was built.
    pub image: String,
    /// The repository, without credentials; empty for an upload or a push.
    pub url: String,
    pub reference: String,
    pub directory: String,
    /// The manifest's `[build]`, as an inline table; empty if it has none.
    pub build: String,
    /// The defects of the checkout, such as an empty submodule.
    pub warnings: Vec<String>,
    /// The first line of the commit message; empty if unknown.
    pub commit_subject: String,
    /// The way to deploy the source, as `nodectl_project::ways::Record` writes it; empty for a plain build.
    pub choice: String,
}

/// The release that a deploy's spec is derived from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Basis {
    /// The deploy is rejected if the app has moved on, so that concurrent changes do not lose each other.
    pub release: ReleaseNumber,
    /// The new release's entry in `App::edits`.
    pub edited: EditedKeys,
    /// Processes whose count from `scale` ends, because the edit sets their count.
    pub unscaled: Vec<ProcessName>,
    /// A stopped app gets the release without starting.
    pub keeps_stopped: bool,
    /// The spec is a manifest's, and has only its edits from the release.
    pub is_manifest: bool,
    /// The deploy is a rollback to this release, with other edits than it had.
    pub rollback_to: Option<ReleaseNumber>,
    /// The rollback runs the release command even if that release has served.
    pub runs_command: bool,
    /// The app's own secrets may get earlier values: in a rollback those of its release, and after a failed change of
    /// config those before it. Below feature level 8 they always do.
    pub restores_secrets: bool,
    /// The deploy returns to an earlier image, and does not run its release command.
    pub skips_command: bool,
    /// The deploy only replaces the routes of `release`, which must still have this hash, and starts no deployment.
    pub amended_hash: Option<String>,
}

impl Edit {
    pub fn key(&self) -> String {
        self.path.join(".")
    }

    pub fn is_image(&self) -> bool {
        self.path == [IMAGE_KEY]
    }

    /// Whether one of its values may be a credential.
    pub fn is_private(&self) -> bool {
        self.path.iter().any(|key| PRIVATE_KEYS.contains(&key.as_str()))
            || self.original.iter().chain(&self.value).any(|value| value.starts_with('{'))
    }

    /// Whether it only records that the manifest has taken over an added route or volume. A rollback to a release
    /// from before then must still keep that.
    pub fn is_adopted(&self) -> bool {
        self.value.is_some() && self.value == self.original
    }

    fn of_image(original: &Digest, name: &str) -> Self {
        let (original, value) = (Some(original.to_string()), Some(name.to_owned()));
        Self { path: vec![IMAGE_KEY.to_owned()], original, value }
    }
}

/// `process.web.memory = "1GB" (manifest: "512MB")`. It has no value that may be a credential.
impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_private = self.is_private();
        let key = self.key();
        match (&self.original, &self.value) {
            (_, None) => write!(f, "{key} (removed)"),
            (None, Some(_)) if is_private => write!(f, "{key} (added)"),
            (Some(_), Some(_)) if is_private => write!(f, "{key} (changed)"),
            (Some(original), Some(value)) if !self.is_image() => {
                write!(f, "{key} = {value} (manifest: {original})")
            }
            (_, Some(value)) => write!(f, "{key} = {value}"),
        }
    }
}

impl Metadata {
    /// The warnings about the source, then those of the deploy.
    pub fn all_warnings(&self) -> Vec<String> {
        self.source.iter().flat_map(|source| &source.warnings).chain(&self.warnings).cloned().collect()
    }

    /// Empty if it is unknown, or if an edit has replaced the commit's image.
    pub fn commit_subject(&self) -> &str {
        match &self.source {
            Some(source) if !self.edits.iter().any(Edit::is_image) => &source.commit_subject,
            _ => "",
        }
    }

    /// For a release that is derived from this one, and has a deploy of its own.
    pub fn inherited(&self) -> Arc<Self> {
        Arc::new(Self {
            warnings: Vec::new(),
            variables_of: None,
            restore_point_timeout: None,
            ..self.clone()
        })
    }
}

impl Release {
    /// The release that read these variables from the config. A secret of any later one replaces a plain value.
    pub fn variables_of(&self) -> ReleaseNumber {
        self.spec.metadata.variables_of.map_or(self.number, |original| original.min(self.number))
    }
}

impl ClusterState {
    /// The release that a change builds on: the one being deployed, else the serving one. After a failed first
    /// deploy it is the release that failed.
    pub fn base_release(&self, app: &App) -> Option<&Arc<Release>> {
        let deploying = app.target.filter(|_| app.deployment.is_some());
        let failed = || self.deployments_of(&app.key).last().map(|deployment| deployment.release);
        self.release(&app.key, deploying.or(app.serving).or(app.target).or_else(failed)?)
    }

    /// The metadata of a new release that copies the variables of `release`.
    pub fn metadata_for_copy(&self, release: &Release) -> Metadata {
        let variables_of = Some(release.variables_of());
        Metadata {
            warnings: Vec::new(),
            variables_of,
            restore_point_timeout: None,
            ..Metadata::clone(&release.spec.metadata)
        }
    }

    /// The release that is being deployed, else the serving one, else a held one that has failed.
    pub fn active_release(&self, app: &App) -> Option<&Arc<Release>> {
        let deploying = app.target.filter(|_| app.deployment.is_some());
        deploying.or(app.serving).or(app.target).and_then(|number| self.release(&app.key, number))
    }

    /// The basis of a release that keeps the edits of `release`.
    pub fn basis_of(&self, release: &Release) -> Basis {
        let edited = self.edited_keys(release).cloned().unwrap_or_default();
        Basis { release: release.number, edited, ..Basis::default() }
    }

    /// The edits that a release contains.
    pub fn edits_of(&self, release: &Release) -> Vec<Edit> {
        match self.edited_keys(release) {
            Some(keys) => self.edits_from_keys(release, keys),
            None => release.spec.metadata.edits.clone(),
        }
    }

    /// The edits of a release that an edit derives from `base`.
    pub fn edits_after(&self, base: &Release, image: (&str, &Digest), spec: &AppSpec) -> Vec<Edit> {
        let ((name, digest), before) = (image, self.edits_of(base));
        let mut edits = merge::edits_after(&base.app.app, &base.spec, &before, spec);

        let original = before.iter().find(|edit| edit.is_image());
        let original = original.and_then(|edit| Digest::new(edit.original.as_deref()?).ok());
        let original = original.as_ref().unwrap_or(&base.image);
        edits.extend((original != digest).then(|| Edit::of_image(original, name)));
        edits
    }

    fn edited_keys(&self, release: &Release) -> Option<&EditedKeys> {
        self.app(&release.app)?.edits.get(&release.number)
    }

    /// Recovers the edits of version 0.3, by comparing `release` with the last one that served without any.
    fn edits_from_keys(&self, release: &Release, keys: &EditedKeys) -> Vec<Edit> {
        let served = self.deployments_of(&release.app).filter(|it| it.status == DeploymentStatus::Done);
        let earlier = served.filter_map(|it| self.release(&release.app, it.release));
        let unedited =
            earlier.filter(|it| it.number < release.number && self.edited_keys(it).is_none()).last();

        let manifest = unedited.map(|it| &*it.spec);
        let mut edits = merge::edits_from_keys(&release.app.app, manifest, &release.spec, keys);
        let replaced = unedited.filter(|it| keys.contains(IMAGE_KEY) && it.image != release.image);
        edits.extend(replaced.map(|it| Edit::of_image(&it.image, &release.image_name)));
        edits
    }
}
