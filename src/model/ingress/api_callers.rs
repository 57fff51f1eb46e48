//! The apps that an administrator allows to reach the API, at [`API_HOST`]. That opens only the connection: each call
//! still needs a token.

use crate::ClusterState;
use crate::cluster::features::LEVEL_9;
use crate::cluster::services::parse_app;
use crate::cluster::settings::SettingChange;
use crate::command::Rejection;
use crate::forge::setting_key;
use crate::ids::{AppKey, NodeId};
use crate::project::common::differing;
use crate::routes::internal::{API_HOST, API_TLS_PORT, HTTP_PORT};
use crate::routes::policy::Caller;
use crate::sign_in::edge::servers;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Followed by `TENANT/APP`. The value is empty.
pub(crate) const RECORDS: &str = "ingress/api-caller/";
/// Every proxy holds the list.
const CALLERS_MAX: usize = 1000;

/// A proxy's view of the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiEdge {
    pub callers: BTreeSet<AppKey>,
    /// The API addresses of the servers, the node's own first. Empty without callers.
    pub servers: Vec<String>,
}

impl ApiEdge {
    pub fn of(state: &ClusterState, node: NodeId) -> Self {
        let callers = state.api_callers();
        let servers = if callers.is_empty() { Vec::new() } else { servers(state, node) };
        Self { callers, servers }
    }

    /// A rehearsal has the name of its app, and a build has none.
    pub fn admits(&self, caller: &Caller) -> bool {
        let Some(app) = caller.app.clone() else { return false };
        !caller.is_rehearsal && self.callers.contains(&AppKey { tenant: caller.tenant.clone(), app })
    }
}

/// The reason that `app` is denied, with the remedy.
pub fn describe_denial(app: &AppKey) -> String {
    format!(
        "only allowed apps reach the API; an administrator can run `nodectl network api allow {app} --tenant {}`",
        app.tenant
    )
}

impl ClusterState {
    pub fn api_callers(&self) -> BTreeSet<AppKey> {
        self.settings_under(RECORDS).filter_map(|(name, _)| parse_app(name)).collect()
    }

    pub fn plan_allow_api(&self, app: &AppKey) -> Result<SettingChange, Rejection> {
        self.require_level(LEVEL_9, "access to the API from apps")?;
        self.refuse_in_trial("network policies")?;
        let key = setting_key(RECORDS, app);
        if self.setting(&key).is_none() && self.settings_under(RECORDS).count() >= CALLERS_MAX {
            return Err(Rejection::Invalid(format!("at most {CALLERS_MAX} apps can reach the API")));
        }
        Ok(SettingChange::set(key, ""))
    }

    pub fn plan_revoke_api(&self, app: &AppKey) -> Result<SettingChange, Rejection> {
        let key = setting_key(RECORDS, app);
        if self.setting(&key).is_none() {
            let message = format!("{app} is not allowed to reach the API: see `nodectl network api ls`");
            return Err(Rejection::NotFound(message));
        }
        Ok(SettingChange::remove(key))
    }

    /// Returns whether the containers of `app` may connect to the API, and the reason. Without a `port`, any will do.
    pub fn explain_api_access(&self, app: &AppKey, port: Option<u16>) -> (bool, String) {
        if self.setting(&setting_key(RECORDS, app)).is_none() {
            return (false, format!("{app} may not connect to {API_HOST}: {}", describe_denial(app)));
        }
        match port {
            None | Some(HTTP_PORT | API_TLS_PORT) => {
                let reason = "an administrator has allowed it; each call also needs a token";
                (true, format!("{app} may connect to {API_HOST}: {reason}"))
            }
            Some(port) => {
                let reason = format!("it has only the ports {HTTP_PORT}, and {API_TLS_PORT} for TLS");
                (false, format!("{app} cannot connect to {API_HOST}:{port}: {reason}"))
            }
        }
    }
}

/// Whether the servers in an [`ApiEdge`] differ. Its callers come from settings.
pub(super) fn servers_differ(old: &ClusterState, new: &ClusterState, node: NodeId) -> bool {
    new.settings_under(RECORDS).next().is_some()
        && differing(&old.nodes, &new.nodes).next().is_some()
        && servers(old, node) != servers(new, node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::TenantName;

    #[test]
    fn only_the_containers_of_an_allowed_app_are_admitted() {
        let prometheus = parse_app("ops/prometheus").unwrap();
        let edge = ApiEdge { callers: [prometheus.clone()].into(), servers: Vec::new() };
        let build = Caller::of_tenant(prometheus.tenant.clone());
        let instance = Caller { app: Some(prometheus.app.clone()), ..build.clone() };
        let rehearsal = Caller { is_rehearsal: true, ..instance.clone() };
        let namesake = Caller { tenant: TenantName::default_tenant(), ..instance.clone() };

        let verdicts = [instance, build, rehearsal, namesake].map(|caller| edge.admits(&caller));

        assert_eq!(verdicts, [true, false, false, false]);
    }
}
