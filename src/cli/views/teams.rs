//! The JSON output of the commands for tenants and users.

use crate::output::units;
use nodectl_proto::v1;
use serde::Serialize;
use std::fmt;

#[derive(Serialize)]
pub struct TenantList {
    pub tenants: Vec<Tenant>,
}

#[derive(Serialize)]
pub struct Tenant {
    pub name: String,
    /// The caller's role.
    pub role: &'static str,
    pub apps: u32,
    /// Null is no limit.
    pub quota: TenantAmounts<Option<u64>>,
    pub usage: TenantAmounts<u64>,
    pub created_at: Option<String>,
}

#[derive(Serialize)]
pub struct TenantAmounts<T> {
    pub cpu_milli: T,
    pub memory_bytes: T,
    pub instances: T,
    pub builds: T,
    pub image_bytes: T,
    pub volumes: T,
    pub volume_bytes: T,
}

impl TenantAmounts<Option<u64>> {
    pub fn of_quota(quota: v1::Quota) -> Self {
        let v1::Quota { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes } =
            quota;
        Self { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes }
    }
}

impl TenantAmounts<u64> {
    fn of_usage(usage: v1::QuotaUsage) -> Self {
        let v1::QuotaUsage { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes } =
            usage;
        Self { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes }
    }
}

impl Tenant {
    pub fn new(view: &v1::TenantView) -> Self {
        let (quota, usage) = (view.quota.unwrap_or_default(), view.usage.unwrap_or_default());
        Self {
            name: view.name.clone(),
            role: view.grant.as_ref().map_or("administrator", |grant| Grant::new(grant).role),
            apps: view.apps,
            quota: TenantAmounts::of_quota(quota),
            usage: TenantAmounts::of_usage(usage),
            created_at: view.created_at_ms.map(units::rfc3339),
        }
    }
}

#[derive(Serialize)]
pub struct RemovedTenant {
    pub name: String,
}

#[derive(Serialize)]
pub struct Grant {
    pub tenant: String,
    pub role: &'static str,
    pub app: Option<String>,
    /// Omitted unless it is a user's grant that expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    #[serde(skip)]
    has_expired: bool,
}

impl Grant {
    pub fn new(grant: &v1::Grant) -> Self {
        let role = match grant.role() {
            v1::TenantRole::Viewer => "viewer",
            v1::TenantRole::Deployer => "deployer",
            v1::TenantRole::Owner => "owner",
            v1::TenantRole::Unknown => "unknown",
        };
        Self {
            tenant: grant.tenant.clone(),
            role,
            app: grant.app.clone(),
            expires_at: None,
            has_expired: false,
        }
    }

    /// `viewer of billing, deployer of billing/shop`.
    pub fn list<'a>(grants: impl IntoIterator<Item = &'a v1::Grant>) -> String {
        grants.into_iter().map(|grant| Self::new(grant).to_string()).collect::<Vec<_>>().join(", ")
    }

    fn with_expiry((grant, at_ms): (&v1::Grant, Option<u64>)) -> Self {
        let has_expired = at_ms.is_some_and(|at| at <= units::now_ms());
        Self { expires_at: at_ms.map(units::rfc3339), has_expired, ..Self::new(grant) }
    }
}

/// `owner of billing`, or `deployer of billing/shop`.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.role, self.tenant)?;
        self.app.iter().try_for_each(|app| write!(f, "/{app}"))?;

        let verb = if self.has_expired { "expired" } else { "expires" };
        self.expires_at.iter().try_for_each(|at| write!(f, " ({verb} {at})"))
    }
}

#[derive(Serialize)]
pub struct UserList {
    pub users: Vec<User>,
}

#[derive(Serialize)]
pub struct User {
    /// Null for a caller without a login.
    pub id: Option<String>,
    pub name: String,
    pub is_administrator: bool,
    pub grants: Vec<Grant>,
    pub created_at: Option<String>,
}

impl User {
    pub fn new(view: &v1::UserView) -> Self {
        let has_login = !view.id.is_empty();
        Self {
            id: has_login.then(|| view.id.clone()),
            name: view.name.clone(),
            is_administrator: view.is_administrator,
            grants: view.grants_with_expiry().map(Grant::with_expiry).collect(),
            created_at: has_login.then(|| units::rfc3339(view.created_at_ms)),
        }
    }
}

#[derive(Serialize)]
pub struct CurrentUser {
    #[serde(flatten)]
    pub user: User,
    /// The tenant that commands act in.
    pub tenant: String,
}
