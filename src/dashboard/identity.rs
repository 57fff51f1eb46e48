//! The viewer's rights in the open tenant. They decide what pages ask for and offer; the API enforces them.

use nodectl_proto::v1::{self, TenantRole};

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Identity {
    pub name: String,
    pub is_administrator: bool,
    /// The open tenant.
    pub tenant: String,
    pub grants: Vec<v1::Grant>,
}

/// The least that a viewer needs for an action.
#[derive(Clone, Copy)]
pub(super) enum Right {
    Viewer,
    /// Of the action's app, or else of any.
    AppDeployer,
    /// Of the whole tenant, as is [`Right::Owner`].
    Deployer,
    Owner,
    Administrator,
}

impl Identity {
    /// `app` is the subject of the action, if it has one.
    pub fn may(&self, right: Right, app: Option<&str>) -> bool {
        match right {
            Right::Viewer => true,
            Right::AppDeployer => {
                let mut deploying = self.own_grants().filter(|grant| grant.role() >= TenantRole::Deployer);
                self.deploys_in_whole_tenant()
                    || deploying.any(|it| app.is_none() || it.app.as_deref() == app)
            }
            Right::Deployer => self.deploys_in_whole_tenant(),
            Right::Owner => self.has_in_whole_tenant(TenantRole::Owner),
            Right::Administrator => self.is_administrator,
        }
    }

    /// Whether the viewer has `role` for at least one app.
    pub fn has(&self, role: TenantRole) -> bool {
        self.is_administrator || self.own_grants().any(|grant| grant.role() >= role)
    }

    pub fn has_in_whole_tenant(&self, role: TenantRole) -> bool {
        self.is_administrator || self.own_grants().any(|grant| grant.role() >= role && grant.app.is_none())
    }

    /// Databases and projects belong to the tenant, not to one app.
    pub fn deploys_in_whole_tenant(&self) -> bool {
        self.has_in_whole_tenant(TenantRole::Deployer)
    }

    /// Lists of users, tokens and audit entries then cover all tenants.
    pub fn sees_whole_cluster(&self) -> bool {
        self.is_administrator && self.tenant == "default"
    }

    /// Those in the open tenant.
    pub fn own_grants(&self) -> impl Iterator<Item = &v1::Grant> {
        self.grants.iter().filter(|grant| grant.tenant == self.tenant)
    }
}

impl From<v1::WhoAmIReply> for Identity {
    fn from(reply: v1::WhoAmIReply) -> Self {
        let user = reply.user.unwrap_or_default();
        Self {
            name: user.name,
            is_administrator: user.is_administrator,
            tenant: reply.tenant,
            grants: user.grants,
        }
    }
}

pub(super) fn role_name(role: TenantRole) -> &'static str {
    match role {
        TenantRole::Viewer => "viewer",
        TenantRole::Deployer => "deployer",
        TenantRole::Owner => "owner",
        TenantRole::Unknown => "unknown",
    }
}

/// Such as `viewer of billing, deployer of billing/shop`, or `administrator` without a grant.
pub(super) fn describe<'a>(grants: impl IntoIterator<Item = &'a v1::Grant>) -> String {
    let describe_one = |grant: &v1::Grant| {
        let app = grant.app.as_ref().map(|app| format!("/{app}")).unwrap_or_default();
        format!("{} of {}{app}", role_name(grant.role()), grant.tenant)
    };
    let all: Vec<String> = grants.into_iter().map(describe_one).collect();
    if all.is_empty() { "administrator".to_owned() } else { all.join(", ") }
}

/// A token's purpose, as a noun.
pub(super) fn token_purpose(token: &v1::Token) -> &'static str {
    match token.kind() {
        v1::TokenKind::Operator if token.trust.is_some() => "CI trust",
        v1::TokenKind::Operator if token.is_invitation() => "invitation",
        v1::TokenKind::Operator => "login token",
        v1::TokenKind::Push => "push token",
        v1::TokenKind::Metrics => "metrics token",
        v1::TokenKind::Server => "token for new servers",
        v1::TokenKind::Worker => "token for new workers",
        v1::TokenKind::Unknown => "token",
    }
}

/// The roles that a token gives.
pub(super) fn token_roles(token: &v1::Token) -> String {
    if token.grant.is_none() && token.kind() != v1::TokenKind::Operator {
        return "whole cluster".to_owned();
    }
    describe(token.grants())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_viewer_who_deploys_staging_is_offered_only_its_actions() {
        let grant = |role: TenantRole, app: Option<&str>| v1::Grant {
            tenant: "billing".into(),
            role: role.into(),
            app: app.map(str::to_owned),
        };
        let grants = vec![grant(TenantRole::Viewer, None), grant(TenantRole::Deployer, Some("staging"))];
        let identity = Identity { tenant: "billing".into(), grants, ..Identity::default() };

        let apps = [Some("staging"), Some("shop"), None];
        assert_eq!(apps.map(|app| identity.may(Right::AppDeployer, app)), [true, false, true]);
        assert!(!identity.may(Right::Deployer, Some("staging")));
    }
}
