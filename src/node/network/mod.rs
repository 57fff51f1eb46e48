//! The container network, its firewall, and the proxy's public listeners.

pub(crate) mod bridge;
pub(crate) mod direct;
pub(crate) mod egress;
pub(crate) mod endpoints;
pub(crate) mod floating;
pub(crate) mod frontend;
pub(crate) mod ingress;
pub(crate) mod on_demand;
pub(crate) mod subnets;
mod trusted;

use crate::run::Context;
use crate::state::proxy_progress::ProxyProgress;
use crate::state::source::Served;
use bridge::Bridge;
use egress::Egress;
use nodectl_agent::Agent;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_proxy::Supervisor;
use nodectl_runtime::Runtime;
use nodectl_runtime::network::{Inside, Network};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a starting node holds back its proxy until the cluster has received its instance reports. The
/// proxy lets clients wait twice as long. Without a quorum the reports never arrive.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(5);
/// The warning shown when containers have no internal DNS.
const NO_DNS: &str = "containers cannot resolve APP.internal names: could not bind a port on their gateway; \
    check the proxy's log and restart the node";

/// Directs the containers' internal traffic to the proxy. Returns the bridge that attaches containers, and
/// warnings for the operator. Trial mode has no bridge.
pub(crate) async fn connect(context: &Context) -> anyhow::Result<(Option<Bridge>, Vec<String>)> {
    let Some((network, direct)) = context.network.clone().zip(context.direct.clone()) else {
        return Ok((None, Vec::new()));
    };
    let proxy = context.supervisor.clone();
    let inside = proxy.inside().map(|ports| Inside { tcp: ports.tcp, names: ports.names });
    network.set_inside(inside).await?;
    if let Some(dialer) = proxy.app_dialer(network.gateway()) {
        nodectl_base::outbound::apps::install(Box::new(dialer));
    }

    let answers_names = inside.is_some_and(|ports| ports.names.is_some());
    let problems = network.diagnose().await.unwrap_or_default();
    let mut warnings: Vec<String> = problems.into_iter().map(|problem| problem.message).collect();
    if !answers_names {
        warnings.push(NO_DNS.to_owned());
    }
    if let Err(error) = network.protect_from_flush().await {
        let cause = bridge::chain(error);
        warnings.push(format!(
            "flushing nftables while the node is stopped may end the containers' isolation: {cause}"
        ));
    }

    let egress = Arc::new(Egress::new(network.clone(), context.state_source.clone(), context.node));
    let subnets = subnets::Subnets::of(context).map(Arc::new);
    Ok((Some(Bridge { network, subnets, egress, direct, proxy, answers_names }), warnings))
}

/// Maintains the firewall and the proxy's routes. `warnings` are those that the operator has seen already.
pub(crate) fn spawn(
    tasks: &mut Tasks,
    context: &Context,
    runtime: &Runtime,
    agent: Agent,
    warnings: &[String],
) -> ProxyProgress {
    let served = match context.network.clone().zip(context.direct.clone()) {
        Some((network, direct)) => {
            spawn_proxy_weight(tasks, runtime, context.supervisor.clone());
            spawn_firewall(tasks, network.clone(), warnings);
            direct.spawn(tasks);
            spawn_served(tasks, network)
        }
        None => watch::Sender::new(None),
    };

    context.state_source.spawn_routes(tasks, context, agent, served, REPORTS_TIMEOUT)
}

/// Keeps the firewall's lists of app services and cluster members current. Send updates to the returned
/// channel.
fn spawn_served(tasks: &mut Tasks, network: Arc<Network>) -> watch::Sender<Option<Served>> {
    let (sender, mut served) = watch::channel(None);
    let shutdown = tasks.shutdown.clone();
    tasks.spawn("served", Policy::Finite, async move {
        loop {
            tokio::select! {
                changed = served.changed() => if changed.is_err() { return Ok(()) },
                () = shutdown.cancelled() => return Ok(()),
            }
            let newest: Option<Served> = served.borrow_and_update().clone();
            let Some(newest) = newest else { continue };

            // Open the public ports first, so that a new member's are never closed.
            let written = network.set_member_listeners(newest.member_listeners).await;
            let written = written.and(network.set_members(newest.members).await);
            if let Err(error) = written.and(network.set_served(newest.places).await) {
                tracing::warn!(%error, "could not update the firewall; containers may be unable to reach new services");
                // Retry, with a newer value if one has arrived.
                tokio::time::sleep(Duration::from_secs(1)).await;
                served.mark_changed();
            }
        }
    });

    sender
}

/// Maintains the firewall rules. Without this task the node keeps serving, but an external change to the
/// host's firewall may disconnect its containers.
fn spawn_firewall(tasks: &mut Tasks, network: Arc<Network>, reported: &[String]) {
    let (shutdown, reported) = (tasks.shutdown.clone(), reported.iter().cloned().collect());
    tasks.spawn("firewall", Policy::Finite, async move {
        let keep = network.keep(reported, |message| tracing::warn!("{message}"));
        tokio::select! {
            kept = keep => Ok(kept?),
            () = shutdown.cancelled() => Ok(()),
        }
    });
}

/// Keeps the proxy in its high-weight cgroup, also after the proxy has been replaced.
fn spawn_proxy_weight(tasks: &mut Tasks, runtime: &Runtime, proxy: Arc<Supervisor>) {
    let (runtime, shutdown) = (runtime.clone(), tasks.shutdown.clone());
    tasks.spawn("proxy-weight", Policy::Finite, async move {
        let mut placed = None;
        loop {
            tokio::select! {
                () = clock::tick(Duration::from_secs(1)) => {}
                () = shutdown.cancelled() => return Ok(()),
            }
            let Some(pid) = proxy.pid().filter(|pid| placed != Some(*pid)) else { continue };
            let runtime = runtime.clone();
            // Fails until the first container has created the node's cgroup.
            if tokio::task::spawn_blocking(move || runtime.prioritize_proxy(pid)).await?.is_ok() {
                placed = Some(pid);
            }
        }
    });
}
