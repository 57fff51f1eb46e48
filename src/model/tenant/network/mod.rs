//! A tenant's network policy: allowances for other tenants, tenant-wide options and CIDR groups.
//!
//! This file reads the policy, `edit.rs` changes it, and `routes::policy` has the rule that the
//! proxy applies. The records are settings:
//!
//! ```text
//! network/TENANT/options                   TenantOptions, as JSON
//! network/TENANT/group/NAME                CIDR ranges, separated by spaces
//! network/TENANT/allow/APP/TENANT[/APP]    empty
//! network/TENANT/approved/APP/TENANT/APP   empty; kept while a request of that app is approved
//! ```

mod authenticators;
mod edit;
mod explain;
mod hosts;

use crate::ClusterState;
use crate::app::network::NetworkSpec;
use crate::app::{App, Release};
use crate::apply::Effects;
use crate::cluster::gate::{REHEARSAL_GROUP, REHEARSAL_KEY};
use crate::cluster::node::NodeStatus;
use crate::cluster::records::NETWORK_OPTIONS;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, AppName, TenantName};
use crate::instance::Desired;
use crate::project::common::differing;
use crate::routes::policy::{Caller, CallerPolicy, Refusal, Source};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

pub(crate) const PREFIX: &str = "network/";

/// Options for every app of a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantOptions {
    pub declared_callers_only: bool,
    /// The only CIDR groups that the tenant's apps may reach; `None` is no limit.
    pub egress: Option<BTreeSet<String>>,
}

/// A denied connection. The text gives the reason and the remedy, and does not reveal whether an
/// app of another tenant exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub caller: AppKey,
    pub callee: AppKey,
    pub refusal: Refusal,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { caller, callee, refusal } = self;
        let name = relative_name(callee, &caller.tenant);
        match refusal {
            Refusal::NotAllowed => write!(
                f,
                "{name} is in another tenant and does not allow connections from {from}; an owner of \
                 {tenant} can run `nodectl network allow {callee} --from {from} --tenant {tenant}`",
                from = relative_name(caller, &callee.tenant),
                tenant = callee.tenant,
            ),
            Refusal::Isolated => write!(
                f,
                "{caller} is a preview; allow {name} with `nodectl git repo add --preview-dependency {name}`, \
                 and add it to depends_on"
            ),
            Refusal::Rehearsal => write!(
                f,
                "to let it call production's {name}, add \"{name}\" to \
                 rehearsal_depends_on in [deploy]"
            ),
            Refusal::Production => write!(
                f,
                "{name} belongs to production; to share it, add \"{name}\" to depends_on in the [environment] \
                 table of {caller}, and deploy it"
            ),
            Refusal::NotDeclared => write!(
                f,
                "{name} accepts only declared callers; add \"{name}\" to depends_on in the manifest of \
                 {caller} and deploy it"
            ),
        }
    }
}

/// An app's name as a manifest in `viewer` spells it: `db`, or `billing/api`.
pub(crate) fn relative_name(key: &AppKey, viewer: &TenantName) -> String {
    if key.tenant == *viewer { key.app.to_string() } else { format!("{}/{}", key.tenant, key.app) }
}

/// The identity of the containers of a release that has `spec`.
pub fn caller_of(app: &AppKey, spec: &NetworkSpec) -> Caller {
    let databases =
        spec.attached.values().map(|name| AppKey { tenant: app.tenant.clone(), app: name.clone() });
    let depends_on =
        spec.depends_on.iter().map(|dependency| dependency.key(&app.tenant)).chain(databases).collect();
    Caller {
        tenant: app.tenant.clone(),
        app: Some(app.app.clone()),
        is_isolated: spec.is_isolated,
        is_rehearsal: spec.is_rehearsal,
        confinement: spec.confinement.clone(),
        depends_on,
        project: spec.project.as_ref().map(|project| project.name.clone()),
        instance: None,
        server: None,
    }
}

impl ClusterState {
    /// Whether the policy allows a connection from a release of `caller`.
    pub fn may_connect(&self, caller: &AppKey, caller_spec: &NetworkSpec, callee: &AppKey) -> bool {
        self.check_connection(caller, caller_spec, callee).is_ok()
    }

    /// Checks the policy for a connection from a release of `caller`. `callee` need not exist.
    pub(crate) fn check_connection(
        &self,
        caller: &AppKey,
        caller_spec: &NetworkSpec,
        callee: &AppKey,
    ) -> Result<(), Denial> {
        let verdict = self.caller_policy(callee).check(&caller_of(caller, caller_spec), callee);
        verdict.map_err(|refusal| Denial { caller: caller.clone(), callee: callee.clone(), refusal })
    }

    /// Checks that the egress groups of `spec` exist and are within the tenant's limit.
    pub fn check_egress(&self, tenant: &TenantName, spec: &NetworkSpec) -> Result<(), String> {
        self.check_groups_exist(tenant, spec)?;
        let limit = self.network_options(tenant).egress;
        let is_outside = |name: &&String| limit.as_ref().is_some_and(|limit| !limit.contains(*name));
        spec.egress.iter().flatten().find(is_outside).map_or(Ok(()), |name| {
            Err(format!("CIDR group {name:?} is outside the tenant's egress limit; see `nodectl network ls`"))
        })
    }

    pub(crate) fn check_groups_exist(&self, tenant: &TenantName, spec: &NetworkSpec) -> Result<(), String> {
        let missing = spec.egress.iter().flatten().find(|name| self.cidr_group(tenant, name).is_none());
        missing.map_or(Ok(()), |name| {
            Err(format!(
                "there is no CIDR group {name:?}; an owner can create it with \
                 `nodectl network group set {name} CIDR`"
            ))
        })
    }

    /// Whether an app of the same tenant must name `key` in its manifest to connect to it.
    pub fn accepts_only_declared_callers(&self, key: &AppKey) -> bool {
        self.caller_policy(key).declared_only
    }

    /// The callers that an app accepts. During a deployment the stricter release decides.
    pub(crate) fn caller_policy(&self, key: &AppKey) -> CallerPolicy {
        let mut releases = self.app(key).into_iter().flat_map(|app| self.current_releases(app));
        let approvals = self.settings_under(&approval_prefix(key));
        let allowances = self.settings_under(&allowance_prefix(key)).chain(approvals);
        CallerPolicy {
            declared_only: releases.any(|release| release.spec.network.declared_callers_only)
                || self.network_options(&key.tenant).declared_callers_only,
            allowed: allowances.filter_map(|(source, _)| source.parse().ok()).collect(),
            environment: self.environment_name(key).to_owned(),
        }
    }

    /// While the record is unreadable, only declared callers and no egress are allowed.
    pub fn network_options(&self, tenant: &TenantName) -> TenantOptions {
        match self.read(&NETWORK_OPTIONS, &options_key(tenant)) {
            Err(_) if self.restricts_unreadable() => {
                TenantOptions { declared_callers_only: true, egress: Some(BTreeSet::new()) }
            }
            stored => stored.ok().flatten().unwrap_or_default(),
        }
    }

    /// The allowances for the apps of `tenant`, in name order.
    pub fn allowances(&self, tenant: &TenantName) -> Vec<(AppName, Source)> {
        let records = self.settings_under(&format!("{PREFIX}{tenant}/allow/"));
        records.filter_map(|(key, _)| parse_allowance(key)).collect()
    }

    /// The callers whose requests for the apps of `tenant` are approved, in name order.
    pub fn approved_callers(&self, tenant: &TenantName) -> Vec<(AppName, Source)> {
        let records = self.settings_under(&format!("{PREFIX}{tenant}/approved/"));
        records.filter_map(|(key, _)| parse_allowance(key)).collect()
    }

    /// Whether `nodectl network allow` lets `caller` connect, which needs no approved request.
    pub fn has_allowance(&self, caller: &AppKey, callee: &AppKey) -> bool {
        let of_tenant = format!("{}{}", allowance_prefix(callee), caller.tenant);
        self.setting(&of_tenant).or_else(|| self.setting(&format!("{of_tenant}/{}", caller.app))).is_some()
    }

    pub fn cidr_group(&self, tenant: &TenantName, name: &str) -> Option<Vec<Ipv4Net>> {
        let setting = self.setting(&group_key(tenant, name))?;
        Some(setting.value.split(' ').filter_map(|range| range.parse().ok()).collect())
    }

    /// The groups that limit the egress of an app: those of every release that may be running,
    /// within the tenant's limit. `None` is no limit.
    pub fn egress_groups(&self, app: &App) -> Option<BTreeSet<String>> {
        let lists = self.live_releases(app).map(|release| release.spec.network.egress.as_ref());
        let own = lists.collect::<Option<Vec<_>>>().filter(|lists| !lists.is_empty());
        let own: Option<BTreeSet<String>> = own.map(|lists| lists.into_iter().flatten().cloned().collect());
        match (own, self.network_options(&app.key.tenant).egress) {
            (Some(own), Some(limit)) => Some(&own & &limit),
            (own, limit) => own.or(limit),
        }
    }

    /// The ranges of [`Self::egress_groups`], sorted and without overlaps. A rehearsal narrows them to the tenant's
    /// [`REHEARSAL_GROUP`], because its apps have production's secrets.
    pub fn egress_ranges(&self, app: &App) -> Option<Vec<Ipv4Net>> {
        let ranges_of = |name: &str| self.cidr_group(&app.key.tenant, name).unwrap_or_default();
        let own = self.egress_groups(app).map(|groups| groups.iter().flat_map(|it| ranges_of(it)).collect());

        let ranges: Vec<Ipv4Net> = match own {
            own if !self.is_rehearsal() => own?,
            None => ranges_of(REHEARSAL_GROUP),
            Some(own) => intersection(&own, &ranges_of(REHEARSAL_GROUP)),
        };
        Some(Ipv4Net::aggregate(&ranges))
    }

    /// The releases of `app` that may have containers.
    pub(crate) fn live_releases<'a>(&'a self, app: &'a App) -> impl Iterator<Item = &'a Arc<Release>> {
        // A down node never confirms a stop, so its instances would keep an old limit in force everywhere.
        let is_up = |id| self.nodes.get(id).is_some_and(|node| node.status == NodeStatus::Up);
        let placed = self.instances_of(&app.key).filter(|it| it.desired != Desired::Stop || is_up(&it.node));
        // After a failed first deploy, `nodectl run` uses the last release.
        let current = app.serving.or(app.target).or_else(|| Some(self.releases_of(&app.key).last()?.number));
        let numbers: BTreeSet<_> = placed.map(|it| it.release).chain(app.target).chain(current).collect();
        numbers.into_iter().filter_map(|number| self.release(&app.key, number))
    }

    /// The settings to delete with `tenant`: its own policy, and other tenants' allowances for it.
    pub fn network_settings_of(&self, tenant: &TenantName) -> Vec<String> {
        let concerns = |key: &&str| {
            let Some((owner, rest)) = key.split_once('/') else { return false };
            let allowance =
                rest.strip_prefix("allow/").or(rest.strip_prefix("approved/")).and_then(parse_allowance);
            owner == tenant.as_str() || allowance.is_some_and(|(_, source)| source.tenant == *tenant)
        };
        let keys = self.settings_under(PREFIX).map(|(key, _)| key);
        keys.filter(concerns).map(|key| format!("{PREFIX}{key}")).collect()
    }

    /// Marks the apps whose callers or egress depend on the settings in `changes`.
    pub(crate) fn touch_policy_users(&self, fx: &mut Effects<'_>, changes: &[SettingChange]) {
        fx.touched.apps.extend(self.policy_users(changes.iter().map(|change| change.key.as_str())));
    }

    /// The apps whose policy may differ from the one in `old`.
    pub(crate) fn policy_changes_since(&self, old: &ClusterState) -> Vec<AppKey> {
        self.policy_users(differing(&old.settings, &self.settings).map(|(key, _)| key.as_str()))
    }

    fn policy_users<'a>(&self, keys: impl Iterator<Item = &'a str>) -> Vec<AppKey> {
        let keys: Vec<&str> = keys.collect();
        let outside = crate::project::outside::users_of_settings(self, &keys);
        if keys.contains(&REHEARSAL_KEY) {
            return self.apps.keys().cloned().chain(outside).collect();
        }

        let tenant_of = |key: &str| TenantName::new(key.strip_prefix(PREFIX)?.split_once('/')?.0).ok();
        let tenants: BTreeSet<TenantName> = keys.into_iter().filter_map(tenant_of).collect();
        tenants
            .iter()
            .flat_map(|tenant| self.apps_of(tenant))
            .map(|app| app.key.clone())
            .chain(outside)
            .collect()
    }
}

/// Two CIDR ranges overlap only if one contains the other.
fn intersection(first: &[Ipv4Net], second: &[Ipv4Net]) -> Vec<Ipv4Net> {
    let is_within = |range: &Ipv4Net, others: &[Ipv4Net]| others.iter().any(|other| other.contains(range));
    let of_first = first.iter().filter(|range| is_within(range, second));
    of_first.chain(second.iter().filter(|range| is_within(range, first))).copied().collect()
}

fn options_key(tenant: &TenantName) -> String {
    format!("{PREFIX}{tenant}/options")
}

fn group_key(tenant: &TenantName, name: &str) -> String {
    format!("{PREFIX}{tenant}/group/{name}")
}

pub(crate) fn allowance_prefix(callee: &AppKey) -> String {
    format!("{PREFIX}{}/allow/{}/", callee.tenant, callee.app)
}

fn approval_prefix(callee: &AppKey) -> String {
    format!("{PREFIX}{}/approved/{}/", callee.tenant, callee.app)
}

pub(crate) fn approval_key(callee: &AppKey, caller: &AppKey) -> String {
    format!("{}{}/{}", approval_prefix(callee), caller.tenant, caller.app)
}

/// Parses `APP/TENANT[/APP]`.
fn parse_allowance(text: &str) -> Option<(AppName, Source)> {
    let (app, source) = text.split_once('/')?;
    Some((AppName::new(app).ok()?, source.parse().ok()?))
}
