//! Edits: releases that are derived from the current one instead of a manifest. The app remembers the keys
//! that they changed, so that the deploy of a manifest can warn before it undoes them.

use super::describe::{Difference, describe, differences};
use super::{App, AppSpec, DeploymentStatus, Release};
use crate::ClusterState;
use crate::cluster::features::LEVEL_3;
use crate::ids::{Digest, ProcessName, ReleaseNumber};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Keys as `describe` spells them, and [`IMAGE_KEY`].
pub type EditedKeys = BTreeSet<String>;

pub const IMAGE_KEY: &str = "image";
/// Every retained release may have a copy of the keys.
const KEYS_MAX: usize = 200;

/// The release that a deploy's spec is derived from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Basis {
    /// The deploy is rejected if the app has moved on, so that concurrent changes do not lose each other.
    pub release: ReleaseNumber,
    /// The edits that the new release has, including the inherited ones.
    pub edited: EditedKeys,
    /// Processes whose count from `scale` ends, because the edit sets their count.
    pub unscaled: Vec<ProcessName>,
    /// A stopped app gets the release without starting.
    pub keeps_stopped: bool,
}

#[doc(hidden)]
impl ClusterState {
    /// The release that a change builds on: the one being deployed, else the serving one. After a failed first
    /// deploy it is the release that failed.
    pub fn base_release(&self, app: &App) -> Option<&Arc<Release>> {
        let deploying = app.target.filter(|_| app.deployment.is_some());
        let failed = || self.deployments_of(&app.key).last().map(|deployment| deployment.release);
        self.release(&app.key, deploying.or(app.serving).or(app.target).or_else(failed)?)
    }

    /// The basis of a release that keeps the edits of `release`. `None` while older servers would drop it.
    pub fn basis_of(&self, release: &Release) -> Option<Basis> {
        let basis = || Basis { release: release.number, edited: self.edits_of(release), ..Basis::default() };
        (self.feature_level >= LEVEL_3).then(basis)
    }

    /// The edits of a release that is derived from `base`. A key that is back at the manifest's value is no edit.
    pub fn edits_after(&self, base: &Release, image: &Digest, spec: &AppSpec) -> EditedKeys {
        let changed = differences(Some(&base.spec), spec).into_iter().map(|difference| difference.key);
        let mut changed: Vec<String> = changed.collect();
        changed.extend((base.image != *image).then(|| IMAGE_KEY.to_owned()));

        let (mut edited, lines) = (self.edits_of(base), describe(spec));
        for key in changed {
            let is_restored = |original: &Release| match key.as_str() {
                IMAGE_KEY => original.image == *image,
                key => {
                    describe(&original.spec).get(key).map(|line| &line.value)
                        == lines.get(key).map(|line| &line.value)
                }
            };
            if edited.contains(&key) && self.release_before_edit(base, &key).is_some_and(is_restored) {
                edited.remove(&key);
            } else if edited.len() < KEYS_MAX {
                edited.insert(key);
            }
        }

        edited
    }

    /// The edits of `base` that a deploy of `spec` would change.
    pub fn undone_edits(&self, base: &Release, spec: &AppSpec) -> Vec<Difference> {
        let edited = self.edits_of(base);
        if edited.is_empty() {
            return Vec::new();
        }

        // The app's own config is laid over every manifest, so a manifest cannot undo it.
        let own = super::config::Origin::App.to_string();
        let is_undone = |difference: &Difference| {
            let mut lines = difference.before.iter().chain(&difference.after);
            edited.contains(&difference.key) && !lines.any(|line| line.origin.as_ref() == Some(&own))
        };
        differences(Some(&base.spec), spec).into_iter().filter(is_undone).collect()
    }

    pub fn edits_of(&self, release: &Release) -> EditedKeys {
        self.app(&release.app).and_then(|app| app.edits.get(&release.number)).cloned().unwrap_or_default()
    }

    /// The last release that served without an edit of `key`.
    fn release_before_edit(&self, base: &Release, key: &str) -> Option<&Release> {
        let app = self.app(&base.app)?;
        let served = self.deployments_of(&app.key).filter(|it| it.status == DeploymentStatus::Done);
        let unedited = served.filter(|it| app.edits.get(&it.release).is_none_or(|keys| !keys.contains(key)));
        self.release(&app.key, unedited.last()?.release).map(Arc::as_ref)
    }
}
