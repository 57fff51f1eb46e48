//! `config unset` for the variables that a release has from its manifest or from `deploy --env`.

use super::rollout::Change;
use crate::public::workloads::configuration::config_write;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use std::collections::BTreeMap;

/// Whether the manifest of the app's release sets the variable, for the app or for one of its processes.
pub(crate) fn is_in_manifest(state: &ClusterState, key: &AppKey, name: &str) -> bool {
    let Some(release) = state.app(key).and_then(|app| state.base_release(app)) else { return false };
    let spec = &release.spec;
    let mut processes = spec.all_processes().filter(|_| !name.starts_with("NODECTL_"));
    spec.manifest_env().contains_key(name)
        || spec.manifest_secrets().contains_key(name)
        || processes.any(|process| process.env.contains_key(name) || process.secrets.contains_key(name))
}

impl Api {
    /// Removes `names` from the manifest, and changes the config by `values`, in one release.
    pub(crate) async fn unset_in_manifest(
        &self,
        state: ClusterState,
        key: &AppKey,
        names: Vec<String>,
        values: BTreeMap<String, Option<String>>,
        roll: v1::RollRequest,
    ) -> Result<v1::ChangeConfigReply, Fault> {
        if !roll.deploy {
            return Err(Fault::Invalid(format!(
                "{} is part of the release of app {key}, so only a rollout removes it: leave out --no-deploy",
                names.join(", ")
            )));
        }

        // Both halves are checked before either is changed.
        let config = ConfigKey::of_app(key);
        let record = state.config(&config);
        let is_changed =
            |name: &&String| record.is_none_or(|record| record.difference(&values).contains_key(*name));
        let of_config = values.keys().filter(is_changed).filter(|name| !names.contains(*name));
        let changed_variables: Vec<String> = of_config.chain(&names).cloned().collect();
        let action = (!values.is_empty()).then(|| Action::SetConfig { key: config.clone(), values });
        let mut transaction = self.transaction(&state);
        if let Some(action) = action.clone() {
            transaction.add(action)?;
        }
        let change = Change::UnsetVariables(names, action.map(Box::new));
        let options = v1::EditOptions { dry_run: true, force: roll.force, ..Default::default() };
        let mut reply = self.edit_app(key, &change, options).await?.reply;

        let mut own = None;
        if !roll.dry_run {
            let commit = Box::pin(async {
                let edited = self.edit_app(key, &change, v1::EditOptions { dry_run: false, ..options }).await;
                edited.map(|edited| edited.reply)
            });
            (reply, own) = config_write::record(&config, commit).await?;
        }
        let after = own.map_or_else(|| self.store.view().state, |own| *own.after);

        Ok(v1::ChangeConfigReply {
            changed: true,
            changed_variables,
            apps: reply.rollout.into_iter().collect(),
            number: config_write::version(&after, &config),
            notes: reply.notes,
        })
    }
}
