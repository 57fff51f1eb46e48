//! Records the health of external dependencies (`model::cluster::services`). Their clients call [`report`]. A loop on
//! the leader does so for log sinks, which every node writes to, and for floating addresses.

use crate::alert::records::plain_text;
use crate::store::Store;
use nodectl_model::ClusterState;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// While there is a sink, each round makes one call to every node.
const INTERVAL: Duration = Duration::from_secs(10);
const ERROR_BYTES_MAX: usize = 600;
/// Fits the end of a build's output.
const BUILD_ERROR_BYTES_MAX: usize = 1800;
const REMOVALS_PER_COMMAND: usize = 500;
const AUTHOR: &str = "services";

/// Asks the nodes about their deliveries.
#[tonic::async_trait]
pub trait LogSinks: Send + Sync + 'static {
    async fn log_sink_statuses(&self) -> Vec<v1::LogSink>;
}

/// Records an attempt to use `service`: its error, without credentials, or `None` for a success. `used` is the
/// state at the start of the attempt; a result for settings that have changed since is ignored.
pub async fn report(store: &dyn Store, used: &ClusterState, service: Service, error: Option<String>) {
    let state = store.view().state;
    if state.service_version(&service) != used.service_version(&service) {
        return;
    }

    let error = error.map(|error| match service {
        Service::Build(_) => plain_text(&error, BUILD_ERROR_BYTES_MAX),
        _ => plain_text(&error, ERROR_BYTES_MAX).replace('\n', " "),
    });
    let Some(change) = state.plan_service_report(&service, error.clone(), store.now().unix_ms) else {
        return;
    };

    let (kind, name) = (service.kind(), service.name());
    if let Some(error) = error {
        tracing::warn!(kind, name, error, "an external dependency is failing");
    } else if state.service_health(&service).error.is_some() {
        tracing::info!(kind, name, "an external dependency works again");
    }
    write(store, vec![change]).await;
}

/// Never returns.
pub(crate) async fn run(store: Arc<dyn Store>, sinks: Arc<dyn LogSinks>) {
    let mut previous: BTreeMap<String, Progress> = BTreeMap::new();
    loop {
        nodectl_base::clock::tick(INTERVAL).await;
        let state = store.view().state;

        let mut removals = state.plan_service_cleanup();
        removals.truncate(REMOVALS_PER_COMMAND);
        if !removals.is_empty() {
            write(&*store, removals).await;
        }

        for record in state.floating_addresses() {
            if record.holder.is_some() && record.problem.is_none() {
                report(&*store, &state, Service::FloatingAddress(record.address.to_string()), None).await;
            }
        }

        let statuses = sinks.log_sink_statuses().await;
        for sink in &statuses {
            if let Some(result) = judge(&sink.nodes, previous.get(&sink.name)) {
                report(&*store, &state, Service::LogSink(sink.name.clone()), result.err()).await;
            }
        }
        previous = statuses.into_iter().map(|sink| (sink.name, Progress::of(&sink.nodes))).collect();
    }
}

/// A sink's totals over all nodes.
#[derive(PartialEq)]
struct Progress {
    sent: u64,
    dropped: u64,
    working_nodes: usize,
}

impl Progress {
    fn of(nodes: &[v1::LogSinkStatus]) -> Self {
        Self {
            sent: nodes.iter().map(|node| node.sent).sum(),
            dropped: nodes.iter().map(|node| node.dropped).sum(),
            working_nodes: nodes.iter().filter(|node| node.state == "ok").count(),
        }
    }
}

/// `None` if the sink was idle.
fn judge(nodes: &[v1::LogSinkStatus], previous: Option<&Progress>) -> Option<Result<(), String>> {
    let describe = |node: &v1::LogSinkStatus| Err(format!("{} (from {})", node.error, node.node));
    if let Some(node) = nodes.iter().find(|node| node.state == "failing") {
        return Some(describe(node));
    }

    let progress = Progress::of(nodes);
    if previous.is_some_and(|previous| progress.dropped > previous.dropped && progress.sent == previous.sent)
    {
        return nodes.iter().find(|node| node.dropped > 0).map(describe);
    }
    (progress.working_nodes > 0 && previous != Some(&progress)).then_some(Ok(()))
}

async fn write(store: &dyn Store, changes: Vec<SettingChange>) {
    if let Err(error) = store.propose(AUTHOR, Action::ChangeSettings(changes)).await {
        tracing::debug!(%error, "could not record the health of an external dependency");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sink_fails_if_any_node_fails_or_if_it_only_drops_lines() {
        let previous = Progress { sent: 10, dropped: 0, working_nodes: 2 };
        for (state, sent, dropped, expected) in [
            ("ok", 5, 0, None),
            ("ok", 6, 0, Some(Ok(()))),
            ("ok", 6, 1, Some(Ok(()))),
            ("ok", 5, 1, Some(Err("refused (from b)".to_owned()))),
            ("failing", 9, 0, Some(Err("refused (from b)".to_owned()))),
        ] {
            let node = |name: &str, state: &str, sent, dropped| v1::LogSinkStatus {
                node: name.into(),
                state: state.into(),
                sent,
                dropped,
                error: "refused".into(),
                ..Default::default()
            };
            let nodes = [node("a", "ok", 5, 0), node("b", state, sent, dropped)];
            assert_eq!(judge(&nodes, Some(&previous)), expected, "{state} {sent} {dropped}");
        }
    }
}
