//! Adds, lists and removes log sinks.
//!
//! Every node connects to a sink from the host's network, so only administrators may name a destination.

use super::nodes::within;
use crate::peer::logs::{sink_statuses, to_fault};
use crate::public::dry_runs::forecast;
use crate::public::scope::Scope;
use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_base::outbound::tls;
use nodectl_controller::vault::Vault;
use nodectl_logs::sink::{Destination, Endpoint, Protocol, Sink};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::services::LOG_SINKS as SINKS;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::{AppName, NameError, TenantName};
use nodectl_model::routes::internal::app_of_full_name;
use nodectl_model::routes::policy::{Requester, Source};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use nodectl_proto::v1::node_logs_client::NodeLogsClient;
use std::sync::Arc;

/// Each has a task and a connection on every node.
const SINKS_MAX: usize = 32;
const CA_BYTES_MAX: usize = 32 << 10;

nodectl_model::records! {
    kept {
        SINK: Sink = SINKS;
    }
}

impl Api {
    pub(super) async fn store_log_sink(&self, request: v1::AddLogSinkRequest) -> Result<v1::LogSink, Fault> {
        let scope = Scope::of(&request.tenant)?;
        let state = self.view(false).await?.state;
        state.check_outside_effect("ship logs")?;

        let mut sink = parse(&request)?;
        let mut requester = Requester::Cluster;
        if !request.app.is_empty() {
            let app = scope.app(&state, &request.app)?;
            sink.app = Some(app.key.app.to_string());
            requester = Requester::Tenant(Source::of_app(&app.key));
        } else if !scope.tenant.is_default() {
            requester = Requester::of_tenant(scope.tenant.clone());
        }
        sink.tenant = (requester != Requester::Cluster).then(|| scope.tenant.to_string());

        let endpoint = parse_endpoint(&state, &requester, sink.protocol, &request)?;
        sink.destination = endpoint.origin();

        let key = format!("{SINKS}{}", sink.name);
        let old = state.read(&SINK, &key)?;
        if old.is_none() && state.settings_under(SINKS).count() >= SINKS_MAX {
            return Err(Fault::Invalid(format!("the limit is {SINKS_MAX} log sinks: remove one first")));
        }

        // A corrected address or password must deliver the lines that are waiting.
        let continued = old.as_ref().filter(|old| !is_orphaned(&state, old));
        if continued.is_some_and(|old| old.tenant != sink.tenant || old.app != sink.app) {
            return Err(Fault::Conflict(format!(
                "the log sink {0} ships other apps: choose another name, or run `nodectl cluster log-sink rm {0}` first",
                sink.name
            )));
        }
        sink.created_ms = continued.map_or(self.store.now().unix_ms, |old| old.created_ms);

        let secret = serde_json::to_vec(&endpoint).map_err(|error| Fault::Internal(error.to_string()))?;
        let write = SINK.set(key, &sink).with_secret(SecretValue::new(secret));
        self.write_settings(vec![write]).await?;
        Ok(to_wire(sink, Vec::new()))
    }

    pub(super) async fn delete_log_sink(&self, name: &str) -> Result<(), Fault> {
        let (state, key) = (self.view(false).await?.state, format!("{SINKS}{name}"));
        if state.setting(&key).is_none() {
            let hint = match nearest(name, state.settings_under(SINKS).map(|(known, _)| known)) {
                Some(suggestion) => format!("did you mean {suggestion}?"),
                None => "see `nodectl cluster log-sink ls`".to_owned(),
            };
            return Err(Fault::NotFound(format!("there is no log sink {name}: {hint}")));
        }

        forecast::add_effects([format!(
            "Log sink {name} gets no more lines, not even those that are waiting."
        )]);
        self.write_settings(vec![SettingWrite::remove(key)]).await
    }

    pub(super) async fn list_log_sinks(&self) -> Result<Vec<v1::LogSink>, Fault> {
        let state = self.view_of_here().await?.state;
        let sinks = stored(&state);
        let nodes: Vec<Arc<Node>> =
            if sinks.is_empty() { Vec::new() } else { state.nodes.values().cloned().collect() };
        let mut calls = Vec::new();
        for node in &nodes {
            calls.push(self.sink_statuses_of(node));
        }
        let answers = join_all(calls).await;

        let mut listed = Vec::new();
        for sink in sinks {
            let blank = |state: &str, error: String| v1::LogSinkStatus {
                sink: sink.name.clone(),
                state: state.to_owned(),
                error,
                ..Default::default()
            };

            let mut statuses = Vec::new();
            for (node, answer) in nodes.iter().zip(&answers) {
                let status = match answer {
                    _ if is_orphaned(&state, &sink) => blank("failing", "its tenant was removed".into()),
                    _ if state.is_rehearsal() => blank("paused", "this cluster is a rehearsal".into()),
                    Ok(known) => match known.iter().find(|status| status.sink == sink.name) {
                        Some(status) => status.clone(),
                        None => blank("starting", String::new()),
                    },
                    Err(fault) => blank("unknown", fault.to_string()),
                };
                statuses.push(v1::LogSinkStatus { node: node.name.to_string(), ..status });
            }
            statuses.sort_by(|a, b| a.node.cmp(&b.node));
            listed.push(to_wire(sink, statuses));
        }
        Ok(listed)
    }

    async fn sink_statuses_of(&self, node: &Node) -> Result<Vec<v1::LogSinkStatus>, Fault> {
        let Some(dialer) = self.dialer.as_ref().filter(|_| self.node != Some(node.id)) else {
            return Ok(self.host.log_archive().map(|archive| sink_statuses(&archive)).unwrap_or_default());
        };
        if node.status != NodeStatus::Up {
            return Err(Fault::Unavailable("the node is down".into()));
        }

        let mut client = NodeLogsClient::new(dialer.channel(node.id));
        Ok(within(client.sink_status(v1::ListLogSinksRequest {})).await?.sinks)
    }
}

/// Leaves the sink's scope, destination and time of creation unset.
fn parse(request: &v1::AddLogSinkRequest) -> Result<Sink, Fault> {
    AppName::new(&request.name)
        .map_err(|error| Fault::Invalid(NameError { kind: "sink", ..error }.to_string()))?;
    let protocol = Protocol::ALL.into_iter().find(|known| known.as_str() == request.kind);
    let protocol =
        protocol.ok_or_else(|| Fault::Invalid("the kind of a sink must be syslog, otlp or loki".into()))?;

    let ca_pem = &request.ca_pem;
    if ca_pem.len() > CA_BYTES_MAX {
        return Err(Fault::Invalid(format!(
            "the CA file is too large: the limit is {} KiB",
            CA_BYTES_MAX >> 10
        )));
    }
    // The CA is stored in the clear.
    if ca_pem.contains("PRIVATE KEY") || tls::parse_certificates(ca_pem).is_empty() != ca_pem.is_empty() {
        return Err(Fault::Invalid(
            "the CA file must hold certificates in PEM format, and no private key".into(),
        ));
    }

    Ok(Sink {
        name: request.name.clone(),
        protocol,
        ships_access_log: !request.skip_access_log,
        ca_pem: ca_pem.clone(),
        prefers_protobuf: protocol == Protocol::Otlp,
        ..Sink::default()
    })
}

fn parse_endpoint(
    state: &ClusterState,
    requester: &Requester,
    protocol: Protocol,
    request: &v1::AddLogSinkRequest,
) -> Result<Endpoint, Fault> {
    let parse = |allows_cleartext_credentials: bool| {
        let destination = Destination {
            protocol,
            url: &request.url,
            password: &request.password,
            headers: &request.headers,
            allows_cleartext_credentials,
        };
        destination.parse().map_err(to_fault)
    };

    // The way to an app is encrypted between nodes.
    let mut endpoint = parse(true)?;
    match state.full_internal_name(requester, &endpoint.host, endpoint.port).map_err(Fault::Invalid)? {
        Some(host) => {
            endpoint.host = host;
            Ok(endpoint)
        }
        None => parse(request.insecure),
    }
}

fn stored(state: &ClusterState) -> Vec<Sink> {
    state.settings_under(SINKS).filter_map(|(_, setting)| setting.readable(&SINK)).collect()
}

/// Whether the sink's tenant was removed. A later tenant of the same name must not feed it.
fn is_orphaned(state: &ClusterState, sink: &Sink) -> bool {
    let Some(tenant) = sink.tenant.as_ref().and_then(|name| TenantName::new(name).ok()) else { return false };
    !tenant.is_default()
        && (!state.has_tenant(&tenant)
            || state.tenant_created_at(&tenant).is_some_and(|at| at.unix_ms > sink.created_ms))
}

/// The sinks that nodes ship to, with their credentials.
pub(super) fn active(state: &ClusterState, vault: &Vault) -> Vec<(Sink, Endpoint)> {
    let sinks = stored(state).into_iter().filter(|sink| !is_orphaned(state, sink));
    let opened = sinks.filter_map(|sink| {
        let secret = vault.open_setting(state, &format!("{SINKS}{}", sink.name)).ok()?;
        let endpoint: Endpoint = serde_json::from_slice(secret.expose()).ok()?;
        Some((sink, endpoint))
    });
    let mut active: Vec<(Sink, Endpoint)> = opened.collect();

    let collector_of = |endpoint: &Endpoint| app_of_full_name(&endpoint.host).map(|app| app.dotted());
    let collectors: Vec<String> = active.iter().filter_map(|(_, endpoint)| collector_of(endpoint)).collect();
    for (sink, endpoint) in &mut active {
        if collector_of(endpoint).is_some() {
            sink.collectors.clone_from(&collectors);
        }
    }
    active
}

fn to_wire(sink: Sink, nodes: Vec<v1::LogSinkStatus>) -> v1::LogSink {
    v1::LogSink {
        name: sink.name,
        kind: sink.protocol.as_str().to_owned(),
        destination: sink.destination,
        tenant: sink.tenant.unwrap_or_default(),
        app: sink.app.unwrap_or_default(),
        ships_access_log: sink.ships_access_log,
        nodes,
    }
}
