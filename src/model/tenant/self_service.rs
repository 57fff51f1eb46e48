//! Lets users create their own tenants, within an administrator's [`Policy`].
//!
//! Logins are cheap: an owner can invite themselves any number of times. The limit therefore applies to an
//! [`Account`], which a login inherits from the member who created its token.

use super::PREFIX;
use super::quota::Quota;
use super::rights::{Grant, Membership, Role};
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_3;
use crate::cluster::members::{Operator, Token};
use crate::cluster::records::{REMOVED_TENANT, SELF_SERVICE, TENANT};
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::TenantName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The setting with the [`Policy`].
pub const POLICY: &str = "tenancy/self-service";
/// The setting with the destinations that tenants' alert receivers may have.
pub const ALERT_DESTINATIONS: &str = "alert/destinations";
/// Followed by `TENANT/NAME`: an alert receiver of a tenant.
pub const ALERT_RECEIVERS: &str = "alert/tenant-receiver/";
/// Followed by the name of a removed tenant: the account that had created it, or `null`.
pub(crate) const REMOVED: &str = "tenancy/removed/";

/// A user who creates and removes tenants in a loop displaces only their own records.
const REMOVED_PER_ACCOUNT_MAX: usize = 20;
const REMOVED_MAX: usize = 2000;

/// Their hosts, such as `login.admin.DOMAIN`, could pass for the cluster's own.
#[rustfmt::skip]
const RESERVED: &[&str] = &[
    "admin", "administrator", "api", "auth", "cluster", "dashboard", "default", "git", "internal", "localhost",
    "login", "nodectl", "registry", "root", "system", "tenant", "ui", "www",
];

/// The party that a limit per user applies to: a user of the identity provider, or everyone who got in through
/// one token of an administrator, directly or by further invitations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account(pub u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    pub is_on: bool,
    pub tenants_per_user: u32,
    /// The least role that a user must have in some tenant.
    pub role: Role,
    /// Of each new tenant.
    pub quota: Quota,
    /// Besides the built-in ones.
    pub reserved_names: BTreeSet<TenantName>,
}

impl Default for Policy {
    fn default() -> Self {
        const GB: u64 = 1_000_000_000;
        let quota = Quota {
            cpu_milli: Some(2000),
            memory_bytes: Some(2 * GB),
            instances: Some(10),
            builds: Some(1),
            image_bytes: Some(5 * GB),
            volumes: Some(5),
            volume_bytes: Some(10 * GB),
        };
        Self {
            is_on: false,
            tenants_per_user: 1,
            role: Role::Deployer,
            quota,
            reserved_names: BTreeSet::new(),
        }
    }
}

impl Account {
    fn derive(parts: &[&str]) -> Self {
        let hash = blake3::hash(parts.join("\0").as_bytes());
        Self(u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")))
    }
}

impl Token {
    pub fn account(&self) -> Account {
        self.sponsor.unwrap_or_else(|| Account::derive(&["token", self.id.as_str()]))
    }
}

impl Operator {
    pub fn account(&self) -> Account {
        match &self.external {
            Some(user) => {
                Account::derive(&["user", user.profile.issuer.as_str(), user.profile.subject.as_str()])
            }
            None => self.sponsor.unwrap_or_else(|| Account::derive(&["token", self.token.as_str()])),
        }
    }
}

impl ClusterState {
    pub fn self_service(&self) -> Policy {
        self.readable(&SELF_SERVICE, POLICY).unwrap_or_default()
    }

    /// Checks that a member may create another tenant, whatever its name.
    pub fn check_may_create_tenant(&self, user: &Operator) -> Result<(), Rejection> {
        let policy = self.self_service();
        if !policy.is_on {
            return Err(Rejection::Conflict(
                "creating tenants is only for cluster administrators, unless one runs `nodectl tenant self-service on`"
                    .into(),
            ));
        }

        // A role that expires must not turn into an ownership that does not.
        let qualifies = |held: &Membership| {
            held.grant.role >= policy.role && held.grant.app.is_none() && held.expires_at.is_none()
        };
        if !user.memberships.iter().flatten().any(qualifies) {
            return Err(Rejection::Conflict(format!(
                "creating a tenant needs at least the role {} in some tenant, not limited to one app and without \
                 an expiry: see `nodectl user whoami`",
                policy.role
            )));
        }

        let account = Some(user.account());
        let records = self.settings_under(PREFIX).filter_map(|(_, record)| record.readable(&TENANT));
        let created = records.filter(|tenant| tenant.creator == account).count();
        if created >= policy.tenants_per_user as usize {
            return Err(Rejection::Conflict(format!(
                "the limit of tenants per user is {}, with {created} in use; users share it with those they invite. \
                 Remove one with `nodectl tenant rm`, or ask an administrator",
                policy.tenants_per_user
            )));
        }

        Ok(())
    }

    pub(super) fn create_own_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        name: &TenantName,
        id: u128,
    ) -> Result<Reply, Rejection> {
        let (mut user, policy) = (self.user(id)?, self.self_service());
        self.check_may_create_tenant(&user)?;
        self.check_name_is_free(name, &policy, user.account())?;
        self.create_tenant(fx, name, policy.quota, Some(user.account()))?;

        // No token gave this role, so revoking one does not end it.
        let grant = Grant { tenant: name.clone(), role: Role::Owner, app: None };
        let membership = Membership {
            grant,
            token: format!("creator of {name}"),
            expires_at: None,
            adds_to_groups: false,
        };
        user.memberships.get_or_insert_default().push(membership);

        let message = format!("{} is the owner of tenant {name}, with {}", user.label(), policy.quota);
        fx.event(EventKind::AccessChanged, None, user.label(), message);
        fx.touched.members = true;
        self.operators.insert(id, Arc::new(user));

        Ok(Reply::Done)
    }

    /// Keeps the name of a tenant that is being removed from other users, because links and DNS records may
    /// still lead to its hosts.
    pub(super) fn retire_tenant_name(&mut self, name: &TenantName, creator: Option<Account>) {
        if self.feature_level < LEVEL_3 {
            return;
        }

        let mut retired: Vec<_> = self.settings_under(REMOVED).collect();
        retired.sort_by_key(|(_, record)| std::cmp::Reverse(record.updated_at));
        let is_own = |other: Option<Account>| creator.is_some() && other == creator;
        let own = retired.iter().filter(|(_, record)| is_own(record.readable(&REMOVED_TENANT).flatten()));
        let oldest = own.skip(REMOVED_PER_ACCOUNT_MAX - 1).chain(retired.iter().skip(REMOVED_MAX - 1));

        let mut changes: Vec<SettingChange> =
            oldest.take(1).map(|(old, _)| SettingChange::remove(format!("{REMOVED}{old}"))).collect();
        changes.push(REMOVED_TENANT.set(format!("{REMOVED}{name}"), &creator));
        // Removing a tenant must work even if the settings are full.
        let _ = self.change_settings(&changes);
    }

    /// The error does not tell which other tenant, app or host has the name.
    fn check_name_is_free(
        &self,
        name: &TenantName,
        policy: &Policy,
        account: Account,
    ) -> Result<(), Rejection> {
        let retired = self.setting(&format!("{REMOVED}{name}"));
        let problem = if RESERVED.contains(&name.as_str()) || policy.reserved_names.contains(name) {
            "is reserved"
        } else if self.has_tenant(name) {
            "is taken"
        } else if retired.is_some_and(|record| record.readable(&REMOVED_TENANT).flatten() != Some(account)) {
            "belonged to a removed tenant, and only an administrator can use it again"
        } else if self.is_subdomain_in_use(name) || self.is_depended_on(name) {
            "is in use by other apps or hosts"
        } else {
            return Ok(());
        };

        Err(Rejection::Conflict(format!("the tenant name {name} {problem}: choose another")))
    }

    /// Such an app would send its requests to the new tenant.
    fn is_depended_on(&self, name: &TenantName) -> bool {
        let releases = self.apps.values().flat_map(|app| self.current_releases(app));
        let mut dependencies = releases.flat_map(|release| &release.spec.network.depends_on);
        dependencies.any(|dependency| dependency.tenant.as_ref() == Some(name))
    }
}

/// The change that frees a retired name, for the tenant that takes it.
pub(super) fn name_reuse(name: &TenantName) -> SettingChange {
    SettingChange::remove(format!("{REMOVED}{name}"))
}
