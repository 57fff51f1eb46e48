//! Applies several actions in one command, so that either all of them take effect or none.

use super::Effects;
use crate::app::config::ConfigKey;
use crate::cluster::features::LEVEL_8;
use crate::command::{Action, Command, Rejection, Reply, Touched};
use crate::ids::{SecretName, TenantName};
use crate::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};

impl ClusterState {
    pub(super) fn apply_transaction(
        &mut self,
        fx: &mut Effects<'_>,
        reads: &BTreeMap<ConfigKey, u64>,
        steps: &[Action],
    ) -> Result<Reply, Rejection> {
        if self.has_config_moved(reads) {
            return Err(Rejection::Conflict("the config was changed concurrently: try again".into()));
        }
        steps.iter().try_for_each(|step| self.check_spares_databases(step))?;

        let before = self.clone();
        let result = self.run_steps(fx, steps, Reply::Unchanged);
        if result.is_err() {
            *self = before;
            fx.touched = Touched::default();
        }
        result
    }

    /// Returns the reply of the last deploy, or else the first reply that reports a change. After an error, the
    /// caller must restore the state.
    pub(crate) fn run_steps(
        &mut self,
        fx: &mut Effects<'_>,
        steps: &[Action],
        mut reply: Reply,
    ) -> Result<Reply, Rejection> {
        let mut set_secrets = BTreeMap::<TenantName, BTreeSet<SecretName>>::new();
        for step in steps {
            let command = Command::new(fx.command.at, fx.command.by.clone(), step.clone());
            let mut inner = Effects {
                index: fx.index,
                command: &command,
                touched: Touched::default(),
                refused: 0,
                events: std::mem::take(&mut fx.events),
                filled: BTreeMap::new(),
            };
            let result = match step {
                Action::SetSecret { id, version, sealed } if self.feature_level >= LEVEL_8 => {
                    set_secrets.entry(id.tenant.clone()).or_default().insert(id.name.clone());
                    self.check_tenant_exists(step)
                        .and_then(|()| self.add_version(&mut inner, id, *version, sealed))
                }
                _ => self.within_quota(&mut inner, Self::act),
            };
            fx.events = inner.events;
            fx.touched.merge(inner.touched);
            fx.refused += inner.refused;

            let step_reply = result?;
            if reply == Reply::Unchanged || matches!(step_reply, Reply::Deployed { .. }) {
                reply = step_reply;
            }
        }

        for (tenant, names) in set_secrets {
            self.settle_secrets(&tenant, names)?;
        }
        Ok(reply)
    }
}
