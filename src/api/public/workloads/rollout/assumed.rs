//! Tries requests on a private copy of the state, so that a plan can cover apps together with the databases, config
//! and quotas that they need. Nothing is proposed.

use super::{plan, viewer_plan};
use crate::public::databases::{self, NewDatabase};
use crate::public::tenants::parse_name;
use crate::public::workloads::configuration::passwords::ConfigUpdate;
use crate::public::workloads::configuration::{config, database_variables};
use crate::public::workloads::target;
use crate::{Api, Fault, auth, tenant};
use nodectl_controller::alert::receiver::Endpoint;
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::{SettingChange, SettingOp, SettingWrite};
use nodectl_model::command::Action;
use nodectl_model::database::Change;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1::{self, assumed_change::Kind};

/// As for the apps of a batch: each may cost a simulation of the cluster.
const CHANGES_MAX: usize = 1000;

impl Api {
    /// Applies the accepted changes to `state`, and returns a result for each change.
    pub(in crate::public::workloads) async fn assume_all(
        &self,
        state: &mut ClusterState,
        changes: Vec<v1::AssumedChange>,
    ) -> Result<Vec<v1::AssumedResult>, Fault> {
        check_count(changes.len())?;

        let mut results = Vec::new();
        for change in changes {
            let kind =
                change.kind.ok_or_else(|| Fault::Invalid("unknown change: upgrade the node".into()))?;
            results.push(match Box::pin(self.assume(state, kind)).await {
                Ok(result) => result,
                Err(fault @ (Fault::Unavailable(_) | Fault::Internal(_))) => return Err(fault),
                Err(fault) => v1::AssumedResult { problem: fault.to_string(), keeps_secret: false },
            });
        }
        Ok(results)
    }

    /// A copy of `state` with these changes of configs.
    pub(crate) fn with_configs(
        &self,
        state: &ClusterState,
        changes: &[v1::ChangeConfigRequest],
    ) -> Result<ClusterState, Fault> {
        check_count(changes.len())?;

        let mut state = state.clone();
        for change in changes {
            self.assume_config(&mut state, change.clone())?;
        }
        Ok(state)
    }

    fn assume_config(
        &self,
        state: &mut ClusterState,
        mut request: v1::ChangeConfigRequest,
    ) -> Result<(), Fault> {
        let key = config::key_of(request.key)?;
        if viewer_plan::is_active() {
            viewer_plan::hide_values(&mut request.set);
        }
        let users = key.app().map_or_else(|| config::touched(state, &key), |app| vec![app]);
        database_variables::protect(state, &users, &mut request.set, request.is_import)?;

        let values = config::wanted(state, &key, request.set, request.unset)?;
        let mut transaction = self.transaction(state);
        self.add_config_update(
            &mut transaction,
            &ConfigUpdate::sort(state, &key, values, request.is_import)?,
        )?;
        state.clone_from(transaction.state());
        Ok(())
    }

    async fn assume(&self, state: &mut ClusterState, kind: Kind) -> Result<v1::AssumedResult, Fault> {
        let planner = if viewer_plan::is_active() { Role::Viewer } else { Role::Deployer };
        let action = match kind {
            Kind::CreateTenant(request) => {
                check_administrator()?;
                let quota = request.quota.unwrap_or_default().into();
                Action::ChangeTenant(TenantChange::Create { tenant: parse_name(&request.name)?, quota })
            }
            Kind::SetQuota(request) => {
                check_administrator()?;
                let quota = request.quota.unwrap_or_default().into();
                Action::ChangeTenant(TenantChange::SetQuota { tenant: parse_name(&request.name)?, quota })
            }
            Kind::SetIngress(request) => {
                check_administrator()?;
                without_secrets(self.option_writes(state, request.values)?)
            }
            Kind::SetOutside(request) => {
                check_administrator()?;
                crate::public::outside::plan_set(state, request).await?
            }
            Kind::SetReceiver(request) => return self.assume_receiver(state, request),
            Kind::ChangeConfig(request) => {
                return self.assume_config(state, request).map(|()| v1::AssumedResult::default());
            }
            Kind::CreateDatabase(request) => {
                whole_tenant(&request.tenant, planner)?;
                let new = NewDatabase::of_request(request)?;
                let action = Box::pin(self.plan_creation(state, &new)).await?;
                return self.assume_rollout(state, &new.key, action).await;
            }
            Kind::UpdateDatabase(request) => {
                whole_tenant(&request.tenant, planner)?;
                let update = self.plan_update(state, request).await?;
                let Some(action) = update.action else { return Ok(v1::AssumedResult::default()) };
                return self.assume_rollout(state, &update.key, action).await;
            }
            Kind::AttachDatabase(request) => {
                let tenant = whole_tenant(&request.tenant, planner)?;
                let (name, own) = databases::own::split_name(&request.name)?;
                let server = databases::find(state, &tenant, name)?.key.clone();
                if let Some(own) = &own {
                    self.assume_own_database(state, &server, own)?;
                }
                let app = target::app_name(&request.app)?;
                Change::Attach { app, variable: request.variable, own }.of(&server, Vec::new())
            }
        };

        self.apply_to_copy(state, action)?;
        Ok(v1::AssumedResult::default())
    }

    fn assume_receiver(
        &self,
        state: &mut ClusterState,
        request: v1::SetAlertReceiverRequest,
    ) -> Result<v1::AssumedResult, Fault> {
        whole_tenant(request.name.split_once('/').map_or("", |(tenant, _)| tenant), Role::Owner)?;
        let (write, _) = Self::receiver_write(state, request)?;

        // A secret that cannot be opened is replaced.
        let stored = self.vault()?.open_setting(state, &write.key);
        if stored.as_ref().is_ok_and(Endpoint::has_password)
            && !write.secret().is_some_and(Endpoint::has_password)
        {
            return Err(Fault::Invalid(
                "this would remove the receiver's password: name its variable in password_env, or first run \
                 `nodectl alert receiver rm`"
                    .into(),
            ));
        }
        let keeps_secret =
            stored.is_ok_and(|old| write.secret().is_some_and(|new| new.expose() == old.expose()));

        self.apply_to_copy(state, without_secrets(vec![write]))?;
        Ok(v1::AssumedResult { problem: String::new(), keeps_secret })
    }

    /// Also places the instances, so that later plans see the capacity that is left.
    async fn assume_rollout(
        &self,
        state: &mut ClusterState,
        key: &AppKey,
        action: Action,
    ) -> Result<v1::AssumedResult, Fault> {
        self.apply_to_copy(&mut state.clone(), action.clone())?;
        *state = plan::foresee_state(state, key, action).await?.1;
        Ok(v1::AssumedResult::default())
    }
}

/// No plan reads these secrets, and the cluster may have no key to encrypt them yet.
fn without_secrets(writes: Vec<SettingWrite>) -> Action {
    let changes = writes.into_iter().filter_map(|write| match write.op {
        SettingOp::Set { value, .. } => Some(SettingChange::set(write.key, value)),
        SettingOp::Remove => Some(SettingChange::remove(write.key)),
        SettingOp::Reseal(_) => None,
    });
    Action::ChangeSettings(changes.collect())
}

fn check_count(count: usize) -> Result<(), Fault> {
    if count <= CHANGES_MAX {
        return Ok(());
    }
    Err(Fault::Invalid(format!("{count} changes cannot be planned together; the limit is {CHANGES_MAX}")))
}

fn check_administrator() -> Result<(), Fault> {
    if auth::is_administrator() {
        return Ok(());
    }
    Err(Fault::Denied("only a cluster administrator can change this".into()))
}

/// The named tenant, if the caller has `role` for all of it. The rule of a plan requires less.
fn whole_tenant(name: &str, role: Role) -> Result<TenantName, Fault> {
    let tenant = tenant(name)?;
    if auth::has_role(&tenant, None, role) {
        return Ok(tenant);
    }
    Err(Fault::Denied(format!("this change needs the role {role} for all of tenant {tenant}")))
}
