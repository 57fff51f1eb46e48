//! Validates changes to a tenant's network policy, and turns each into a settings change.

use super::{PREFIX, TenantOptions, allowance_prefix, approval_prefix, group_key, options_key};
use crate::ClusterState;
use crate::app::App;
use crate::cluster::records::NETWORK_OPTIONS;
use crate::cluster::settings::SettingChange;
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, NameError, TenantName};
use crate::routes::policy::Source;
use ipnet::Ipv4Net;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// For one tenant. All tenants share the settings store, and every node's table holds the allowances.
const ALLOWANCES_MAX: usize = 1000;
const GROUPS_MAX: usize = 100;
/// In one group. The firewall holds each range once for every container that uses it.
const RANGES_MAX: usize = 256;
/// In all groups together, since one app can use them all.
const TENANT_RANGES_MAX: usize = 1024;

impl ClusterState {
    pub fn plan_allow(&self, callee: &AppKey, source: &Source) -> Result<SettingChange, Rejection> {
        if source.tenant == callee.tenant {
            return Err(Rejection::Invalid(format!(
                "apps of tenant {} need no allowance for {callee}; if it accepts only declared callers, \
                 list it in their depends_on",
                callee.tenant
            )));
        }

        let key = allowance_key(callee, source);
        if self.setting(&key).is_none() && self.allowances(&callee.tenant).len() >= ALLOWANCES_MAX {
            return Err(Rejection::Invalid(format!("a tenant can have at most {ALLOWANCES_MAX} allowances")));
        }

        Ok(SettingChange::set(key, ""))
    }

    pub fn plan_revoke(&self, callee: &AppKey, source: &Source) -> Result<SettingChange, Rejection> {
        let key = allowance_key(callee, source);
        if self.setting(&key).is_none() {
            let hint = match self.setting(&format!("{}{source}", approval_prefix(callee))) {
                Some(_) => {
                    format!("end its approval with `nodectl network dependency revoke {source} -a {callee}`")
                }
                None => "see `nodectl network ls`".to_owned(),
            };
            return Err(Rejection::NotFound(format!("{callee} has no allowance for {source}: {hint}")));
        }
        Ok(SettingChange::remove(key))
    }

    pub fn plan_network_options(
        &self,
        tenant: &TenantName,
        options: &TenantOptions,
    ) -> Result<SettingChange, Rejection> {
        if let Some(name) =
            options.egress.iter().flatten().find(|name| self.cidr_group(tenant, name).is_none())
        {
            return Err(no_group(name));
        }

        let key = options_key(tenant);
        self.read(&NETWORK_OPTIONS, &key)?;
        let version = self.setting_version(&key);
        let is_default = *options == TenantOptions::default();
        let change = if is_default { SettingChange::remove(key) } else { NETWORK_OPTIONS.set(key, options) };
        Ok(change.if_version(version))
    }

    pub fn plan_set_group(
        &self,
        tenant: &TenantName,
        name: &str,
        ranges: &[String],
    ) -> Result<SettingChange, Rejection> {
        AppName::new(name)
            .map_err(|error| Rejection::Invalid(NameError { kind: "group", ..error }.to_string()))?;
        let ranges = ranges.iter().map(|text| parse_range(text)).collect::<Result<BTreeSet<_>, _>>()?;
        if !(1..=RANGES_MAX).contains(&ranges.len()) {
            return Err(Rejection::Invalid(format!("a CIDR group must have 1 to {RANGES_MAX} ranges")));
        }
        if self.cidr_group(tenant, name).is_none() && self.cidr_group_names(tenant).len() >= GROUPS_MAX {
            return Err(Rejection::Invalid(format!("a tenant can have at most {GROUPS_MAX} CIDR groups")));
        }

        let others = self.cidr_group_names(tenant).into_iter().filter(|other| other != name);
        let used: usize = others.filter_map(|other| Some(self.cidr_group(tenant, &other)?.len())).sum();
        if used + ranges.len() > TENANT_RANGES_MAX {
            return Err(Rejection::Invalid(format!(
                "a tenant can have at most {TENANT_RANGES_MAX} CIDR ranges, and its other groups have {used}"
            )));
        }

        let ranges: Vec<String> = ranges.iter().map(Ipv4Net::to_string).collect();
        Ok(SettingChange::set(group_key(tenant, name), ranges.join(" ")))
    }

    pub fn plan_remove_group(&self, tenant: &TenantName, name: &str) -> Result<SettingChange, Rejection> {
        self.cidr_group(tenant, name).ok_or_else(|| no_group(name))?;
        if self.network_options(tenant).egress.is_some_and(|limit| limit.contains(name)) {
            return Err(Rejection::Conflict(format!(
                "CIDR group {name} is part of the tenant's egress limit; change that with `nodectl network set` first"
            )));
        }

        let users = self.cidr_group_users(tenant, name);
        if !users.is_empty() {
            return Err(Rejection::Conflict(format!(
                "CIDR group {name} is used by {}; remove it from [network] egress and deploy first",
                users.join(", ")
            )));
        }

        Ok(SettingChange::remove(group_key(tenant, name)))
    }

    pub fn cidr_group_names(&self, tenant: &TenantName) -> Vec<String> {
        self.settings_under(&format!("{PREFIX}{tenant}/group/")).map(|(name, _)| name.to_owned()).collect()
    }

    /// The apps with a release that names the group and may be running.
    pub fn cidr_group_users(&self, tenant: &TenantName, name: &str) -> Vec<String> {
        let uses = |app: &App| {
            let mut lists =
                self.live_releases(app).filter_map(|release| release.spec.network.egress.as_ref());
            lists.any(|groups| groups.contains(name))
        };
        self.apps_of(tenant).filter(|app| uses(app)).map(|app| app.key.app.to_string()).collect()
    }
}

fn allowance_key(callee: &AppKey, source: &Source) -> String {
    format!("{}{source}", allowance_prefix(callee))
}

fn no_group(name: &str) -> Rejection {
    Rejection::NotFound(format!("there is no CIDR group {name:?}: see `nodectl network group ls`"))
}

/// Parses an IPv4 range. A bare address is a range of one.
fn parse_range(text: &str) -> Result<Ipv4Net, Rejection> {
    let range = text.parse::<Ipv4Net>().or_else(|_| text.parse::<Ipv4Addr>().map(Ipv4Net::from));
    let problem = match range {
        Ok(range) if range == range.trunc() => return Ok(range),
        Ok(range) => format!("it has host bits set; use {} or {}/32", range.trunc(), range.addr()),
        Err(_) => "use an IPv4 address or range, such as 203.0.113.0/24".to_owned(),
    };
    Err(Rejection::Invalid(format!("invalid CIDR range {text:?}: {problem}")))
}
