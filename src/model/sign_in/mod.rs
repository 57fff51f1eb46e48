//! Sign-in through an OpenID Connect provider: its settings, and the identities that it vouches for.
//!
//! `logins.rs` turns an identity into a login with roles. `edge.rs` has the part that proxies receive,
//! and `signed.rs` the format of cookies and tickets.

pub mod edge;
mod logins;
pub mod signed;

use crate::ClusterState;
use crate::cluster::records::{ADMINISTRATOR_GROUPS, GROUP_ROLES, IDENTITY_PROVIDER};
use crate::ids::{AppName, TenantName};
use crate::tenant::rights::Role;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The setting with the [`Provider`], whose secret is the client secret. Proxies follow this area.
pub const PROVIDER: &str = "ingress/sign-in";
/// The setting with the groups whose members are administrators.
pub const ADMINISTRATORS: &str = "sign-in/administrators";
/// Followed by `TENANT` or `TENANT/APP`: its [`GroupRoles`].
pub const ROLES: &str = "sign-in/role/";
/// Stands in for the token of a role that comes from a group. Real token ids have eight characters.
pub const GROUP_TOKEN: &str = "oidc";
/// Followed by a verified address: a group of one, for providers that have no groups.
pub const EMAIL_GROUP: &str = "email:";
/// The group of everyone who can sign in.
pub const EVERYONE: &str = "*";

const GROUP_BYTES_MAX: usize = 256;

pub type GroupRoles = BTreeMap<String, Role>;
/// A whole tenant, or one of its apps.
pub type RoleScope = (TenantName, Option<AppName>);

/// The cluster's identity provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Provider {
    /// Exactly as the provider spells it in its tokens.
    pub issuer: String,
    pub client_id: String,
    /// Extra root certificates.
    pub ca_pem: String,
    pub scopes: Vec<String>,
    /// The name of a claim, or a path of names with dots.
    pub groups_claim: String,
    /// Lower case. Unless empty, users need a verified address in one of these.
    pub email_domains: Vec<String>,
    /// The time for which one sign-in is valid.
    pub session_seconds: u64,
}

impl Provider {
    /// Whether the user may sign in at all.
    pub fn admits(&self, profile: &Profile) -> bool {
        let domain = profile.email.as_deref().and_then(|email| email.rsplit_once('@')).map(|parts| parts.1);
        profile.issuer == self.issuer
            && (self.email_domains.is_empty()
                || self.email_domains.iter().any(|allowed| Some(allowed.as_str()) == domain))
    }
}

/// A user as the provider describes it. Only the issuer and the subject identify the user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    pub issuer: String,
    pub subject: String,
    /// For display.
    pub name: String,
    /// Lower case, and present only if the provider has verified it.
    pub email: Option<String>,
    pub groups: BTreeSet<String>,
}

impl Profile {
    /// A provider's group named like an address proves nothing about the address.
    pub fn is_in(&self, group: &str) -> bool {
        match group.strip_prefix(EMAIL_GROUP) {
            Some(address) => self.email.as_deref() == Some(address),
            None => group == EVERYONE || self.groups.contains(group),
        }
    }
}

/// The reasons that a [`Profile`] has no address or no groups, to explain a refusal. Each may be empty.
/// They describe one sign-in, so they travel in its cookies and are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Omissions {
    pub email: String,
    pub groups: String,
}

/// The part of a login that comes from the provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct External {
    pub profile: Profile,
    /// The login has no rights from then until the user signs in again.
    pub expires_at: Timestamp,
}

/// Validates a group as typed, and returns the form to store.
pub fn parse_group(typed: &str) -> Result<String, String> {
    let group = typed.trim();
    if group.is_empty() || group.len() > GROUP_BYTES_MAX || group.contains(char::is_control) {
        return Err(format!("a group's name has 1 to {GROUP_BYTES_MAX} bytes, on one line"));
    }

    match group.strip_prefix(EMAIL_GROUP).map(str::trim) {
        Some(address) if address.contains('@') => {
            Ok(format!("{EMAIL_GROUP}{}", address.to_ascii_lowercase()))
        }
        Some(_) => Err(format!("{group:?} needs a whole address, such as {EMAIL_GROUP}ann@example.com")),
        None => Ok(group.to_owned()),
    }
}

impl ClusterState {
    pub fn identity_provider(&self) -> Option<Provider> {
        self.readable(&IDENTITY_PROVIDER, PROVIDER)
    }

    pub fn administrator_groups(&self) -> BTreeSet<String> {
        self.readable(&ADMINISTRATOR_GROUPS, ADMINISTRATORS).unwrap_or_default()
    }

    /// The mapped groups of each tenant and app that has any.
    pub fn group_roles(&self) -> BTreeMap<RoleScope, GroupRoles> {
        let all = self.settings_under(ROLES).filter_map(|(name, setting)| {
            let scope = match name.split_once('/') {
                Some((tenant, app)) => (TenantName::new(tenant).ok()?, Some(AppName::new(app).ok()?)),
                None => (TenantName::new(name).ok()?, None),
            };
            Some((scope, setting.readable(&GROUP_ROLES)?))
        });
        all.filter(|((tenant, _), _)| self.has_tenant(tenant)).collect()
    }
}
