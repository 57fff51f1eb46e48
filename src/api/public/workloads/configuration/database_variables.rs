//! Keeps a config change from replacing the URL of an attached database unnoticed.

use crate::Fault;
use crate::public::dry_runs::forecast;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::config::Origin;
use nodectl_model::ids::{AppKey, AppName};
use std::collections::BTreeMap;

/// Returns a warning for each of the `values` that an attached database provides to one of the `apps`. An import
/// loses those values, because a `.env` file usually names a developer's own database.
///
/// # Errors
/// Nothing is left to import.
pub(crate) fn protect<V>(
    state: &ClusterState,
    apps: &[AppKey],
    values: &mut BTreeMap<String, V>,
    is_import: bool,
) -> Result<Vec<String>, Fault> {
    let mut warnings = Vec::new();
    for app in apps {
        for (variable, database) in provided(state, app) {
            if is_import && values.remove(&variable).is_some() {
                let reason = format!(
                    "{app} gets it from database {database}; to replace it, run `nodectl secret set {variable} -a {app}`"
                );
                if values.is_empty() {
                    return Err(Fault::Conflict(format!("{variable} was not imported, because {reason}")));
                }
                forecast::skip_variable(&variable);
                warnings.push(format!("warning: skipping {variable}, because {reason}"));
            } else if values.contains_key(&variable) {
                warnings.push(format!(
                    "warning: this {variable} replaces that of database {database} in {app}; unset it to use \
                     {database} again"
                ));
            }
        }
    }
    Ok(warnings)
}

/// The databases whose URLs the app's next release gets, by variable.
fn provided(state: &ClusterState, key: &AppKey) -> BTreeMap<String, AppName> {
    let empty = AppSpec::default();
    let spec =
        state.app(key).and_then(|app| state.base_release(app)).map_or(&empty, |release| &*release.spec);
    // The rollout reports a missing secret or config set.
    let Ok(next) = state.configure(key, spec) else { return spec.network.attached.clone() };

    let mut attached = next.spec.network.attached.clone();
    attached.retain(|variable, _| matches!(next.spec.origin(variable), Origin::Dependency(_)));
    attached
}
