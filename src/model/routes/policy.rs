//! Decides whether a container may connect to an app. The API and the proxy share this rule.
//!
//! The callee's half, [`CallerPolicy`], travels in the routing table. The caller's half, [`Caller`],
//! is fixed when its container starts, so each container is judged by its own release.

use crate::app::environment::Confinement;
use crate::ids::{AppKey, AppName, InstanceId, NameError, ProcessName, ReleaseNumber, TenantName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

/// Set in the ids of task containers. Instance ids count up from 1 and never reach it.
pub const TASK_BIT: u64 = 1 << 63;

/// The containers of one node, by address.
pub type Callers = BTreeMap<IpAddr, Arc<Caller>>;

/// The identity of a container when it connects to an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub tenant: TenantName,
    /// `None` for a build.
    pub app: Option<AppName>,
    /// A preview or its build, which may connect only to its own app and to `depends_on`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
    /// An isolated rehearsal. Its own app is production, and so are the cluster's public routes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rehearsal: bool,
    /// Set in an environment that is not production.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confinement: Option<Confinement>,
    pub depends_on: BTreeSet<AppKey>,
    /// The project whose short names the container resolves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<AppName>,
    /// The instance that the container runs. The runtime fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<Server>,
}

/// The process that a container serves on a port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub process: ProcessName,
    pub release: ReleaseNumber,
    pub port: u16,
}

/// The callers that an app accepts. The default is every app of its own tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallerPolicy {
    /// A caller must also list the app in `depends_on`.
    pub declared_only: bool,
    /// Callers in other tenants.
    pub allowed: BTreeSet<Source>,
    /// The environment that the app was deployed in; empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub environment: String,
}

/// A call that the policy has denied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockedCall {
    pub caller: AppKey,
    pub is_rehearsal: bool,
    /// `None` for a public port of the caller's node.
    pub callee: Option<AppKey>,
}

/// A tenant, or one of its apps: `billing` or `billing/api`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    pub tenant: TenantName,
    pub app: Option<AppName>,
}

/// The party for which a node connects to an app, as it does for a log sink or an alert receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requester {
    /// A setting of the whole cluster, which reaches every app.
    Cluster,
    /// An owner's setting for a tenant or one app, which reaches what their containers may. It declares the app that
    /// it names, as `depends_on` does.
    Tenant(Source),
    /// The address of a repository or an image. It declares nothing, because a deployer may have no role in the callee.
    Deploy(Source),
}

/// The rule that denies a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The caller is in another tenant and has no allowance.
    NotAllowed,
    /// The callee accepts only declared callers.
    NotDeclared,
    /// The caller is a preview, and does not depend on the callee.
    Isolated,
    /// The caller is a rehearsal, and its manifest does not grant it the callee.
    Rehearsal,
    /// The caller runs in another environment, and does not depend on the callee, which is production.
    Production,
}

impl Caller {
    /// Whether the container runs an instance, and not a job, a build or a one-off command.
    pub fn is_instance(&self) -> bool {
        self.instance.is_some_and(|id| id.0 & TASK_BIT == 0)
    }

    /// A container that belongs to no app, such as a build step.
    pub fn of_tenant(tenant: TenantName) -> Self {
        Self {
            tenant,
            app: None,
            is_isolated: false,
            is_rehearsal: false,
            confinement: None,
            depends_on: BTreeSet::new(),
            project: None,
            instance: None,
            server: None,
        }
    }
}

impl Requester {
    pub fn of_tenant(tenant: TenantName) -> Self {
        Self::Tenant(Source::of_tenant(tenant))
    }

    /// The identity of its connections to `callee`.
    pub fn caller_of(&self, callee: &AppKey) -> Caller {
        let Source { tenant, app } = match self {
            Self::Cluster => Source { tenant: callee.tenant.clone(), app: None },
            Self::Tenant(source) | Self::Deploy(source) => source.clone(),
        };
        let mut caller = Caller { app, ..Caller::of_tenant(tenant) };
        if !matches!(self, Self::Deploy(_)) {
            caller.depends_on.insert(callee.clone());
        }
        caller
    }

    /// Checks a connection to `callee`, which has `policy`.
    ///
    /// # Errors
    /// The remedy, which does not reveal whether an app of another tenant exists.
    pub fn check(&self, callee: &AppKey, policy: &CallerPolicy) -> Result<(), String> {
        let (Self::Tenant(source) | Self::Deploy(source)) = self else { return Ok(()) };
        let AppKey { tenant, app } = callee;
        policy.check(&self.caller_of(callee), callee).map_err(|refusal| match refusal {
            Refusal::NotAllowed => format!(
                "{tenant}/{app} is in another tenant and does not allow connections from {source}; an owner of \
                 {tenant} can run `nodectl network allow {app} --from {source} --tenant {tenant}`"
            ),
            _ => format!("{tenant}/{app} accepts only declared callers, so it cannot serve a repository or an image"),
        })
    }
}

impl Source {
    pub fn of_tenant(tenant: TenantName) -> Self {
        Self { tenant, app: None }
    }

    pub fn of_app(app: &AppKey) -> Self {
        Self { tenant: app.tenant.clone(), app: Some(app.app.clone()) }
    }
}

impl CallerPolicy {
    /// Checks a connection to `callee`, the app that has this policy.
    pub fn check(&self, caller: &Caller, callee: &AppKey) -> Result<(), Refusal> {
        let is_same_tenant = caller.tenant == callee.tenant;
        if is_same_tenant && caller.app.as_ref() == Some(&callee.app) && !caller.is_rehearsal {
            return Ok(());
        }
        if !is_same_tenant && self.allowance_for(caller).is_none() {
            return Err(Refusal::NotAllowed);
        }
        if caller.depends_on.contains(callee) {
            return Ok(());
        }

        let excludes_callee =
            |confinement: &Confinement| confinement.excludes(&callee.app, &self.environment);
        if caller.is_rehearsal {
            Err(Refusal::Rehearsal)
        } else if caller.is_isolated {
            Err(Refusal::Isolated)
        } else if is_same_tenant && caller.confinement.as_ref().is_some_and(excludes_callee) {
            Err(Refusal::Production)
        } else if self.declared_only {
            Err(Refusal::NotDeclared)
        } else {
            Ok(())
        }
    }

    /// Whether `caller` may learn that `callee` exists.
    pub fn is_visible_to(&self, caller: &Caller, callee: &AppKey) -> bool {
        caller.tenant == callee.tenant
            || caller.depends_on.contains(callee)
            || self.allowance_for(caller).is_some()
    }

    /// The allowance that covers a caller in another tenant.
    pub(crate) fn allowance_for(&self, caller: &Caller) -> Option<&Source> {
        let find = |app| self.allowed.get(&Source { tenant: caller.tenant.clone(), app });
        find(None).or_else(|| find(caller.app.clone()))
    }

    /// The form in the routing table's protocols: JSON, and empty for the default.
    pub fn encode(&self) -> String {
        if *self == Self::default() {
            return String::new();
        }
        serde_json::to_string(self).expect("a policy serializes to JSON")
    }

    pub fn decode(json: &str) -> Result<Self, serde_json::Error> {
        if json.is_empty() { Ok(Self::default()) } else { serde_json::from_str(json) }
    }
}

impl super::RoutingTable {
    /// Whether any app is outside the default tenant.
    pub fn has_tenants(&self) -> bool {
        self.internal.keys().any(|app| !app.tenant.is_default())
    }

    /// Whether the caller's identity matters for any connection.
    pub fn has_caller_policy(&self) -> bool {
        self.has_tenants() || self.internal.values().any(|internal| internal.callers.declared_only)
    }
}

impl FromStr for Source {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let (tenant, app) = text.split_once('/').map_or((text, None), |(tenant, app)| (tenant, Some(app)));
        Ok(Self { tenant: TenantName::new(tenant)?, app: app.map(AppName::new).transpose()? })
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.app {
            Some(app) => write!(f, "{}/{app}", self.tenant),
            None => write!(f, "{}", self.tenant),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_caller_reaches_only_itself_and_its_dependencies() {
        let key =
            |app: &str| AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() };
        let preview = Caller {
            app: Some(key("shop-pr-1").app),
            is_isolated: true,
            depends_on: [key("search")].into(),
            ..Caller::of_tenant(TenantName::default_tenant())
        };

        let verdicts =
            ["shop-pr-1", "search", "shop"].map(|app| CallerPolicy::default().check(&preview, &key(app)));

        assert_eq!(verdicts, [Ok(()), Ok(()), Err(Refusal::Isolated)]);
    }

    #[test]
    fn rehearsal_does_not_reach_its_own_app() {
        let key =
            |app: &str| AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() };
        let rehearsal = Caller {
            app: Some(key("shop").app),
            is_isolated: true,
            is_rehearsal: true,
            depends_on: [key("fork")].into(),
            ..Caller::of_tenant(TenantName::default_tenant())
        };

        let verdicts =
            ["fork", "shop", "pool"].map(|app| CallerPolicy::default().check(&rehearsal, &key(app)));

        assert_eq!(verdicts, [Ok(()), Err(Refusal::Rehearsal), Err(Refusal::Rehearsal)]);
    }

    #[test]
    fn caller_policy_enforces_cross_tenant_allowlist_and_declared_dependencies() {
        let callee =
            AppKey { tenant: TenantName::new("billing").unwrap(), app: AppName::new("api").unwrap() };
        let (not_allowed, not_declared) = (Err(Refusal::NotAllowed), Err(Refusal::NotDeclared));
        for (from, declares, allowed, declared_only, expected) in [
            ("billing/web", false, "", false, Ok(())),
            ("billing", false, "", false, Ok(())),
            ("billing/web", false, "", true, not_declared),
            ("billing", false, "", true, not_declared),
            ("billing/web", true, "", true, Ok(())),
            ("billing/api", false, "", true, Ok(())),
            ("store/api", false, "", false, not_allowed),
            ("store/web", true, "", false, not_allowed),
            ("store/web", false, "store", false, Ok(())),
            ("store/web", false, "store/web", false, Ok(())),
            ("store/web", false, "store/cart other other/web", false, not_allowed),
            ("store", false, "store/web", false, not_allowed),
            ("store/api", false, "store", true, not_declared),
            ("store/web", true, "store", true, Ok(())),
        ] {
            let Source { tenant, app } = from.parse().unwrap();
            let depends_on = declares.then(|| callee.clone()).into_iter().collect();
            let sources = allowed.split_whitespace().map(|source| source.parse().unwrap());
            let policy =
                CallerPolicy { declared_only, allowed: sources.collect(), ..CallerPolicy::default() };
            let verdict = policy.check(&Caller { app, depends_on, ..Caller::of_tenant(tenant) }, &callee);
            assert_eq!(verdict, expected, "{from} (declares: {declares}) against {policy:?}");
            assert_eq!(CallerPolicy::decode(&policy.encode()).unwrap(), policy);
        }
    }
}
