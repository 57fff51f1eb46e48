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
    /// Of at least one app.
    AppDeployer,
    /// Of the whole tenant, as is [`Right::Owner`].
    Deployer,
    Owner,
    Administrator,
}

impl Identity {
    pub fn may(&self, right: Right) -> bool {
        match right {
            Right::Viewer => true,
            Right::AppDeployer => self.has(TenantRole::Deployer),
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
