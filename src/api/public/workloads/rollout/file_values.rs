//! The values that a deploy's manifest states, and those that it omits. See `model::app::secret::private_values`.

use crate::Fault;
use crate::public::edits::keep::SpecFrom;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::private_values::OMITTED;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The variables of the new release whose values came from a manifest. `spec` has no edits or flags yet.
pub(super) fn stated(
    state: &ClusterState,
    spec: &AppSpec,
    from: SpecFrom,
    current: Option<&Arc<Release>>,
    request: &v1::DeployRequest,
) -> BTreeSet<String> {
    // The manifest of a project's service is generated, with the values of its env files.
    if state.feature_level < LEVEL_9 || spec.project_name().is_some() {
        return BTreeSet::new();
    }

    let mut names = match from {
        SpecFrom::Manifest { .. } => spec.stated_variables(),
        SpecFrom::Release | SpecFrom::Edit => {
            current.map(|release| release.spec.metadata.file_variables.clone()).unwrap_or_default()
        }
    };
    names.retain(|name| !request.env.contains_key(name));
    names
}

/// Gives the variables that an export has omitted their present values.
pub(super) fn restore_omitted(
    app: &AppKey,
    spec: &mut AppSpec,
    current: Option<&Arc<Release>>,
) -> Result<(), Fault> {
    let missing = spec.restore_omitted_values(current.map(|release| &*release.spec));
    if missing.is_empty() {
        return Ok(());
    }
    Err(Fault::Invalid(format!(
        "the manifest has {OMITTED:?} for {}, but app {app} has no such value to keep: remove that from the manifest \
         and use `nodectl config set`, or export again with --with-values",
        Vec::from_iter(missing).join(", ")
    )))
}
