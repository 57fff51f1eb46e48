//! Restores an app's own variables when it returns to an earlier release. Otherwise the next release
//! would bring back the values that were rolled back.

use super::Effects;
use crate::app::config::{ConfigKey, Origin};
use crate::app::{App, AppSpec, Deployment};
use crate::cluster::features::LEVEL_3;
use crate::command::Reply;
use crate::state::ClusterState;
use std::collections::BTreeMap;

impl ClusterState {
    /// Resets the variables in which the releases that `app` leaves differ from `spec`. Others may hold a
    /// value that was saved with `--no-deploy`. Returns the number of the config change, if there is one.
    pub(crate) fn restore_config(&mut self, fx: &mut Effects<'_>, app: &App, spec: &AppSpec) -> Option<u64> {
        if self.feature_level < LEVEL_3 {
            return None;
        }

        // The last deployment may have been reverted, with its variables still in the config.
        let last = self.deployments_of(&app.key).last().map(|deployment| deployment.release);
        let left = [app.target, app.serving, last].into_iter().flatten();
        let restored = own_variables(spec);
        let mut wanted = BTreeMap::new();
        for release in left.filter_map(|number| self.release(&app.key, number)) {
            let own = own_variables(&release.spec);
            let differing =
                own.keys().chain(restored.keys()).filter(|name| own.get(*name) != restored.get(*name));
            wanted.extend(differing.map(|name| (name.clone(), restored.get(name).cloned())));
        }

        // A config that would become too large stays as it is; the API reports the remaining differences.
        let key = ConfigKey::of_app(&app.key);
        let has_changed = self.set_config(fx, &key, &wanted) == Ok(Reply::Done);
        self.config(&key).filter(|_| has_changed).map(|record| record.number)
    }

    /// Undoes the config change of a rollback that did not complete, except for variables changed since.
    pub(crate) fn undo_restore(&mut self, fx: &mut Effects<'_>, deployment: &Deployment) {
        let key = ConfigKey::of_app(&deployment.app);
        let Some(record) = self.config(&key).cloned() else { return };
        let change = record.history.iter().find(|change| Some(change.number) == deployment.config_change);
        let Some(change) = change else { return };

        let untouched = change
            .changes
            .iter()
            .filter(|(name, changed)| record.values.get(*name) == changed.after.as_ref());
        let wanted = untouched.map(|(name, changed)| (name.clone(), changed.before.clone())).collect();
        // As above, a config that would become too large stays as it is.
        let _ = self.set_config(fx, &key, &wanted);
    }
}

/// The variables that the release took from the app's own config.
fn own_variables(spec: &AppSpec) -> BTreeMap<String, String> {
    let own = spec.env.iter().filter(|(name, _)| spec.origin(name) == Origin::App);
    own.map(|(name, value)| (name.clone(), value.clone())).collect()
}
