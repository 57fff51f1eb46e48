//! Commands that change tenants and their members. The commands for members are applied in
//! `users.rs`.

use super::quota::Quota;
use super::rights::Role;
use super::self_service::{Account, name_reuse};
use super::{PREFIX, Tenant};
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_2;
use crate::cluster::records::TENANT;
use crate::cluster::settings::SettingChange;
use crate::command::{Action, Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppName, TenantName};
use crate::sign_in::External;
use crate::time::Timestamp;

/// Tenants share the limit on settings with everything else.
const TENANTS_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TenantChange {
    Create {
        tenant: TenantName,
        quota: Quota,
    },
    /// Creates a tenant under the self-service policy, with the login `user` as its owner.
    CreateOwn {
        tenant: TenantName,
        user: u128,
    },
    SetQuota {
        tenant: TenantName,
        quota: Quota,
    },
    Remove {
        tenant: TenantName,
    },
    /// Creates the last removed tenant of this name again, with its trash and its backups.
    Undelete {
        tenant: TenantName,
        quota: Quota,
    },
    /// Deletes the trash and the backups of the removed tenant with this [`ClusterState::tenant_data_since`].
    Purge {
        tenant: TenantName,
        created_at: Timestamp,
    },
    /// Adds the grant of an invitation to a login.
    Join {
        user: u128,
        token: String,
        secret_hash: [u8; 32],
    },
    /// Changes a user's only role in the tenant. `SetGrant` replaces it at level 8.
    SetRole {
        user: u128,
        tenant: TenantName,
        role: Role,
    },
    /// Adds, changes or removes one of a member's roles.
    SetGrant {
        user: u128,
        tenant: TenantName,
        /// `None` is the whole tenant.
        app: Option<AppName>,
        /// `None` removes the role.
        role: Option<Role>,
    },
    RemoveUser {
        user: u128,
        /// `None` removes the whole login.
        tenant: Option<TenantName>,
    },
    /// As [`Action::RevokeToken`], for use in `KeepingOwner`.
    RevokeToken {
        id: String,
    },
    /// Records a sign-in at the identity provider. `new_id` is for a user who has no login.
    SignIn {
        new_id: u128,
        external: Box<External>,
    },
    /// Ends one browser session of a login.
    EndSession {
        user: u128,
        expires_at_ms: u64,
    },
    /// Ends one browser session of an operator token.
    EndTokenSession {
        token: String,
        expires_at_ms: u64,
    },
    /// Gives a token new owners, so that it outlasts the user who created it.
    TakeOverToken {
        id: String,
        owners: Vec<u128>,
    },
    /// The change, unless a tenant would lose its last owner. Two owners may step down at the same time,
    /// so the check cannot be left to the API.
    KeepingOwner(Box<TenantChange>),
}

impl ClusterState {
    pub(crate) fn change_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        change: &TenantChange,
    ) -> Result<Reply, Rejection> {
        let left_tokens = self.tokens_left_after(change);
        let reply = match change {
            TenantChange::Create { tenant, quota } => self.create_tenant(fx, tenant, *quota, None),
            TenantChange::CreateOwn { tenant, user } => self.create_own_tenant(fx, tenant, *user),
            TenantChange::SetQuota { tenant, quota } => self.set_quota(fx, tenant, *quota),
            TenantChange::Remove { tenant } => self.remove_tenant(fx, tenant),
            TenantChange::Undelete { tenant, quota } => self.undelete_tenant(fx, tenant, *quota),
            TenantChange::Purge { tenant, created_at } => self.purge_removed_tenant(fx, tenant, *created_at),
            TenantChange::Join { user, token, secret_hash } => {
                self.join_tenant(fx, *user, token, secret_hash)
            }
            TenantChange::SetRole { user, tenant, role } => self.set_role(fx, *user, tenant, *role),
            TenantChange::SetGrant { user, tenant, app, role } => {
                self.set_grant(fx, *user, tenant, app.as_ref(), *role)
            }
            TenantChange::RemoveUser { user, tenant } => self.remove_user(fx, *user, tenant.as_ref()),
            TenantChange::RevokeToken { id } => self.revoke_token(fx, id),
            TenantChange::SignIn { new_id, external } => self.sign_in(fx, *new_id, external),
            TenantChange::EndSession { user, expires_at_ms } => Ok(self.end_session(*user, *expires_at_ms)),
            TenantChange::EndTokenSession { token, expires_at_ms } => {
                Ok(self.end_token_session(token, *expires_at_ms))
            }
            TenantChange::TakeOverToken { id, owners } => self.take_over_token(fx, id, owners),
            TenantChange::KeepingOwner(change) => {
                self.check_owner_remains(change, self.now)?;
                self.change_tenant(fx, change)
            }
        }?;

        self.withdraw_tokens(fx, &left_tokens);
        Ok(reply)
    }

    pub(crate) fn require_tenant(&self, tenant: &TenantName) -> Result<(), Rejection> {
        if self.has_tenant(tenant) {
            return Ok(());
        }
        Err(Rejection::NotFound(format!("there is no tenant {tenant}: see `nodectl tenant ls`")))
    }

    /// Refuses to create anything in a tenant that does not exist, so that no command races with
    /// the tenant's removal. Level 1 has no tenant records, and its logs replay as they were.
    pub(crate) fn check_tenant_exists(&self, action: &Action) -> Result<(), Rejection> {
        if self.feature_level < LEVEL_2 {
            return Ok(());
        }

        let tenant = match action {
            Action::ChangeSettings(changes) => return self.check_new_tasks(changes),
            Action::Deploy { app, .. } => Some(&app.tenant),
            Action::SetConfig { key, .. } => Some(&key.tenant),
            Action::SetSecret { id, .. } => Some(&id.tenant),
            Action::SetImage { tenant, .. } => Some(tenant),
            Action::CreateToken(token) => token.grant.as_ref().map(|grant| &grant.tenant),
            _ => None,
        };

        tenant.map_or(Ok(()), |tenant| self.require_tenant(tenant))
    }

    pub(super) fn create_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        name: &TenantName,
        quota: Quota,
        creator: Option<Account>,
    ) -> Result<Reply, Rejection> {
        self.add_tenant(fx, name, quota, creator, None)
    }

    pub(super) fn add_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        name: &TenantName,
        quota: Quota,
        creator: Option<Account>,
        data_since: Option<Timestamp>,
    ) -> Result<Reply, Rejection> {
        if self.has_tenant(name) {
            return Err(Rejection::Conflict(format!("tenant {name} exists already")));
        }
        if self.settings_under(PREFIX).count() >= TENANTS_MAX {
            return Err(Rejection::Conflict(format!(
                "cannot create tenant {name}: the limit is {TENANTS_MAX} tenants"
            )));
        }

        // A settings write that raced with the removal of an earlier tenant must not be inherited.
        let mut changes = self.tenant_setting_removals(name);
        changes.push(name_reuse(name));
        let created_at_ms = Some(fx.command.at.unix_ms);
        let data_since_ms = data_since.map(|at| at.unix_ms);
        changes.push(record(name, &Tenant { quota, created_at_ms, data_since_ms, creator }));
        self.change_settings(&changes)?;
        self.touch_setting_users(fx, &changes);
        fx.event(EventKind::AccessChanged, None, name.to_string(), format!("tenant {name} created"));

        Ok(Reply::Done)
    }

    fn set_quota(
        &mut self,
        fx: &mut Effects<'_>,
        name: &TenantName,
        quota: Quota,
    ) -> Result<Reply, Rejection> {
        self.require_tenant(name)?;
        let old = self.tenant(name);
        if old.quota == quota {
            return Ok(Reply::Unchanged);
        }
        self.change_settings(&[record(name, &Tenant { quota, ..old })])?;
        let message = format!("quota of tenant {name} set to {quota}");
        fx.event(EventKind::AccessChanged, None, name.to_string(), message);
        Ok(Reply::Done)
    }
}

fn record(name: &TenantName, tenant: &Tenant) -> SettingChange {
    TENANT.set(format!("{PREFIX}{name}"), tenant)
}
