//! The stored retention limits, and the log settings that a node receives.

use super::sinks;
use crate::public::scope::Scope;
use crate::{Api, Fault};
use nodectl_controller::vault::Vault;
use nodectl_logs::{Config, Limits, Policy};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::records::Owner;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::{AppKey, AppName, NodeId, TenantName};
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const DEFAULTS: &str = "logs/retention";
/// Followed by `APP` or `APP.TENANT`.
const APPS: &str = "logs/app/";

const AGE_MS: std::ops::RangeInclusive<u64> = 1000..=3650 * 86_400_000;
/// A limit must hold several blocks.
const BYTES_MIN: u64 = 1_000_000;

nodectl_model::records! {
    kept {
        APP_RETENTION: Stored = APPS;
        DEFAULT_RETENTION: Stored = DEFAULTS => Owner::Cluster;
    }
}

/// Zero stands for the default.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    age_ms: u64,
    app_bytes: u64,
    node_bytes: u64,
    /// A later app of the same name does not inherit the limits.
    app_created_ms: u64,
}

impl Stored {
    fn over(&self, default: Limits) -> Limits {
        Limits {
            age_ms: or_default(self.age_ms, default.age_ms),
            bytes: or_default(self.app_bytes, default.bytes),
        }
    }

    fn changed(
        self,
        age_ms: Option<u64>,
        app_bytes: Option<u64>,
        node_bytes: Option<u64>,
    ) -> Result<Self, Fault> {
        if age_ms.is_some_and(|ms| ms != 0 && !AGE_MS.contains(&ms)) {
            return Err(Fault::Invalid("the age must be from 1s to 3650d".into()));
        }
        if [app_bytes, node_bytes].into_iter().flatten().any(|bytes| (1..BYTES_MIN).contains(&bytes)) {
            return Err(Fault::Invalid("a size must be at least 1MB".into()));
        }

        Ok(Self {
            age_ms: age_ms.unwrap_or(self.age_ms),
            app_bytes: app_bytes.unwrap_or(self.app_bytes),
            node_bytes: node_bytes.unwrap_or(self.node_bytes),
            ..self
        })
    }
}

fn or_default(value: u64, default: u64) -> u64 {
    if value == 0 { default } else { value }
}

impl Api {
    pub(super) async fn show_log_retention(
        &self,
        request: v1::GetLogRetentionRequest,
    ) -> Result<v1::LogRetention, Fault> {
        let scope = Scope::of(&request.tenant)?;
        let state = self.view(false).await?.state;
        let name = match request.app.as_str() {
            "" => String::new(),
            app => scope.app(&state, app)?.key.dotted(),
        };
        Ok(to_wire(&state, &name))
    }

    pub(super) async fn store_log_retention(
        &self,
        request: v1::SetLogRetentionRequest,
    ) -> Result<v1::LogRetention, Fault> {
        let scope = Scope::of(&request.tenant)?;
        let state = self.view(false).await?.state;
        let app = scope.app(&state, &request.app)?;

        let (name, app_created_ms) = (app.key.dotted(), app.created_at.unix_ms);
        let key = format!("{APPS}{name}");
        let old = state.read(&APP_RETENTION, &key)?.filter(|old| old.app_created_ms == app_created_ms);
        let new = old.unwrap_or(Stored { app_created_ms, ..Stored::default() });
        let new = new.changed(request.age_ms, request.app_bytes, None)?;

        // The tenant's removed apps leave their records until now.
        let mut writes = vec![APP_RETENTION.set(key.clone(), &new).if_version(state.setting_version(&key))];
        for (other, _) in state.settings_under(APPS) {
            if parse_name(other).is_some_and(|key| key.tenant == scope.tenant && state.app(&key).is_none()) {
                writes.push(SettingWrite::remove(format!("{APPS}{other}")));
            }
        }

        self.write_settings(writes).await?;
        Ok(to_wire(&self.view(false).await?.state, &name))
    }

    pub(super) async fn store_default_log_retention(
        &self,
        request: v1::SetDefaultLogRetentionRequest,
    ) -> Result<v1::LogRetention, Fault> {
        let state = self.view(false).await?.state;

        let old = state.read(&DEFAULT_RETENTION, DEFAULTS)?.unwrap_or_default();
        let new = old.changed(request.age_ms, request.app_bytes, request.node_bytes)?;
        let write = DEFAULT_RETENTION.set(DEFAULTS, &new).if_version(state.setting_version(DEFAULTS));
        self.write_settings(vec![write]).await?;
        Ok(to_wire(&self.view(false).await?.state, ""))
    }
}

fn to_wire(state: &ClusterState, app: &str) -> v1::LogRetention {
    let policy = policy(state);
    let Limits { age_ms, bytes } = policy.of(app);
    v1::LogRetention { age_ms, app_bytes: bytes, node_bytes: policy.node_bytes }
}

fn parse_name(dotted: &str) -> Option<AppKey> {
    let (app, tenant) = dotted.split_once('.').unwrap_or((dotted, "default"));
    Some(AppKey { tenant: TenantName::new(tenant).ok()?, app: AppName::new(app).ok()? })
}

/// An unreadable limit deletes no logs for their age. The node's limit still protects its disk.
pub(super) fn policy(state: &ClusterState) -> Policy {
    let mut policy = Policy::default();
    let longest = Stored { age_ms: *AGE_MS.end(), app_bytes: policy.node_bytes, ..Stored::default() };
    let cluster = state.read(&DEFAULT_RETENTION, DEFAULTS).map_or(longest, Option::unwrap_or_default);
    policy.default = cluster.over(policy.default);
    policy.node_bytes = or_default(cluster.node_bytes, policy.node_bytes);

    for (name, setting) in state.settings_under(APPS) {
        let Some(key) = parse_name(name) else { continue };
        let own = setting.readable(&APP_RETENTION);
        if own.zip(state.app(&key)).is_none_or(|(own, app)| app.created_at.unix_ms == own.app_created_ms) {
            let limits = own.unwrap_or(longest).over(policy.default);
            policy.apps.insert(name.to_owned(), limits);
        }
    }
    policy
}

/// The log settings of `node`, with the credentials of the sinks.
pub fn log_config(state: &ClusterState, vault: &Vault, node: NodeId) -> Config {
    let mut config = Config { policy: policy(state), ..Config::default() };
    config.copy_to = copy_holder(state, node).map(|server| server.to_string());

    for (sink, endpoint) in sinks::active(state, vault) {
        if sink.ships_access_log {
            let tenants = state.tenant_names().into_iter().map(|tenant| tenant.to_string());
            for tenant in tenants.filter(|tenant| sink.tenant.as_ref().is_none_or(|own| own == tenant)) {
                let since_ms = config.access_log_tenants.entry(tenant).or_insert(sink.created_ms);
                *since_ms = sink.created_ms.min(*since_ms);
            }
        }
        config.sinks.push((sink, endpoint));
    }
    config
}

/// The server that keeps the copy of `node`'s logs, preferably in another zone. The choice changes only when
/// that server fails or a better one joins.
fn copy_holder(state: &ClusterState, node: NodeId) -> Option<NodeId> {
    let own = state.nodes.get(&node)?;
    let is_candidate =
        |other: &&Arc<Node>| other.id != node && other.raft_id.is_some() && other.status == NodeStatus::Up;
    let rank = |other: &&Arc<Node>| (other.witness, other.zone == own.zone, other.id.0 ^ node.0);
    state.nodes.values().filter(is_candidate).min_by_key(rank).map(|server| server.id)
}
