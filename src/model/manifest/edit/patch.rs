//! Compares manifests with a release, and applies the difference between two manifests to one. Start with [`apply`].

use super::Error;
use super::keyed::Keyed;
use super::merge::revert;
use crate::ClusterState;
use crate::app::edit::Edit;
use crate::app::{AppSpec, Release};

/// The manifest of `release`, with the keys in which `new` differs from any of `baselines`. It names no image.
///
/// # Errors
/// The release lacks the process or route that such a key belongs to.
pub fn apply(
    state: &ClusterState,
    release: &Release,
    baselines: &[AppSpec],
    new: &AppSpec,
) -> Result<String, Error> {
    let app = &release.app.app;
    let new = Keyed::new(app, new, true);
    let mut manifest = manifest_of(state, release);

    for change in baselines.iter().flat_map(|old| Keyed::new(app, old, true).differences(&new)) {
        if !manifest.put(&change.path, change.value.as_deref()) && change.value.is_some() {
            return Err(Error(format!(
                "{app} runs v{}, which has no place for {}: deploy or update the whole project",
                release.number,
                change.key()
            )));
        }
    }
    Ok(manifest.into_text())
}

/// The differences between the manifest of `release` and `new`. They include the defaults that only a release has.
pub fn differences(state: &ClusterState, release: &Release, new: &AppSpec) -> Vec<Edit> {
    manifest_of(state, release).differences(&Keyed::new(&release.app.app, new, true))
}

/// Whether two releases differ only in their config, edits or stack, which the next deploy keeps.
pub fn has_same_source(state: &ClusterState, one: &Release, other: &Release) -> bool {
    one.spec.source_image(&one.image) == other.spec.source_image(&other.image)
        && one.spec.stored_files == other.spec.stored_files
        && manifest_of(state, one).differences(&manifest_of(state, other)).is_empty()
}

/// The release as a manifest, without the app's edits.
fn manifest_of(state: &ClusterState, release: &Release) -> Keyed {
    revert(Keyed::new(&release.app.app, &release.spec, true), &state.edits_of(release))
}
