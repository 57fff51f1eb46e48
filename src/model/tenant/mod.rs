//! Tenants: who may act in one, what it may use, and who may connect to its apps.

pub mod change;
pub mod credential;
mod dashboard_host;
pub mod departures;
mod grants;
pub(crate) mod handover;
pub mod hosts;
pub(crate) mod images;
pub mod network;
mod owners;
pub mod quota;
mod removal;
mod removed;
pub mod reservation;
pub mod rights;
pub mod self_service;
mod tasks;
pub mod trust;
mod users;
pub(crate) mod volumes;

use super::ClusterState;
use super::app::App;
use super::cluster::records::{Record, TENANT, Unreadable};
use super::ids::{AppKey, AppName, TenantName};
use super::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The settings area that has one record for each tenant, by name.
pub const PREFIX: &str = "tenant/";

/// A tenant's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tenant {
    pub quota: quota::Quota,
    /// `None` for the default tenant. Older records of this name belong to a removed tenant.
    pub created_at_ms: Option<u64>,
    /// If it was undeleted: when the tenant whose trash and backups it has was created. Since level 9.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_since_ms: Option<u64>,
    /// `None` unless a user created it through self-service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub creator: Option<self_service::Account>,
}

/// The part of an unreadable record that may still be read.
#[derive(Deserialize)]
struct Creation {
    created_at_ms: Option<u64>,
    data_since_ms: Option<u64>,
}

static CREATION: Record<Creation> = Record::new(PREFIX);

impl ClusterState {
    /// `None` for a tenant that does not exist, and for the default tenant until it has a quota.
    pub fn tenant_record(&self, name: &TenantName) -> Result<Option<Tenant>, Unreadable> {
        self.read(&TENANT, &format!("{PREFIX}{name}"))
    }

    /// Such a tenant's creation time may be unknown, so that its backups look like those of a removed tenant.
    pub fn has_unreadable_tenant(&self) -> bool {
        self.require_readable(&TENANT.keys, PREFIX).is_err()
    }

    /// The tenant's record, or an empty one. While it is unreadable, the tenant may use nothing more.
    pub fn tenant(&self, name: &TenantName) -> Tenant {
        match self.tenant_record(name).map_err(|unreadable| self.setting(&unreadable.key)) {
            Ok(record) => record.unwrap_or_default(),
            Err(Some(setting)) if self.restricts_unreadable() => {
                // The time keeps the data of an earlier tenant of this name apart.
                let latest = (!name.is_default()).then_some(setting.updated_at.unix_ms);
                let Creation { created_at_ms, data_since_ms } = setting
                    .readable(&CREATION)
                    .unwrap_or(Creation { created_at_ms: latest, data_since_ms: None });
                Tenant { quota: quota::Quota::NOTHING, created_at_ms, data_since_ms, creator: None }
            }
            Err(_) => Tenant::default(),
        }
    }

    /// `None` for the default tenant and for one that does not exist.
    pub fn tenant_created_at(&self, name: &TenantName) -> Option<Timestamp> {
        self.tenant(name).created_at_ms.map(Timestamp::from_unix_ms)
    }

    /// The time that tells the tenant's trash and backups from those of others that have had its name.
    pub fn tenant_data_since(&self, name: &TenantName) -> Option<Timestamp> {
        let tenant = self.tenant(name);
        tenant.data_since_ms.or(tenant.created_at_ms).map(Timestamp::from_unix_ms)
    }

    pub fn tenant_names(&self) -> BTreeSet<TenantName> {
        let recorded = self.settings_under(PREFIX).filter_map(|(name, _)| TenantName::new(name).ok());
        recorded.chain([TenantName::default_tenant()]).collect()
    }

    /// The default tenant always exists, with or without a record.
    pub fn has_tenant(&self, name: &TenantName) -> bool {
        name.is_default() || self.setting(&format!("{PREFIX}{name}")).is_some()
    }

    /// The apps of `tenant` in name order, without visiting other tenants.
    pub fn apps_of<'a>(&'a self, tenant: &TenantName) -> impl Iterator<Item = &'a Arc<App>> + use<'a> {
        let tenant = tenant.clone();
        let from_first = self.apps.range(AppKey { tenant: tenant.clone(), app: AppName::lowest() }..);
        from_first.map_while(move |(key, app)| (key.tenant == tenant).then_some(app))
    }
}
