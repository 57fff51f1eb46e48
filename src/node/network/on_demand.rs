//! Passes the names for which the proxy's clients lack a certificate to the cluster.

use crate::member::Cluster;
use crate::run::Context;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_base::background::{Policy, Tasks};
use nodectl_controller::admit_on_demand_name;
use nodectl_proto::v1::{self, edges_client::EdgesClient};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;

/// Bounds the requests that this node causes at an app.
const CONCURRENT_NAMES: usize = 16;
/// Longer than a server waits for an app.
const SERVER_TIMEOUT: Duration = Duration::from_secs(6);

/// Decides on names: in process on a server, and through a server on a worker.
struct Admission {
    store: Option<nodectl_raft::Handle>,
    cluster: Option<Cluster>,
    proxy: SocketAddr,
    has_local_ca: bool,
}

pub(crate) fn spawn(tasks: &mut Tasks, context: &Context, proxy: SocketAddr, has_local_ca: bool) {
    let (store, cluster) = (context.state_source.store().cloned(), context.cluster.clone());
    let admission = Admission { store, cluster, proxy, has_local_ca };
    let supervisor = context.supervisor.clone();
    let mut wanted = supervisor.edge().wanted_certificates();

    tasks.spawn_until_shutdown("on-demand names", Policy::Finite, async move {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                received = wanted.recv(), if running.len() < CONCURRENT_NAMES => match received {
                    Ok(host) => running.push(Box::pin(admission.refused(host))),
                    // The proxy asks again for a name that still has clients.
                    Err(RecvError::Lagged(count)) => tracing::debug!(count, "skipped on-demand names"),
                    Err(RecvError::Closed) => return Ok(()),
                },
                Some(refused) = running.next() => {
                    if let Some(host) = refused {
                        supervisor.edge().refuse_certificate(host);
                    }
                }
            }
        }
    });
}

impl Admission {
    /// Returns `host` unless a certificate for it is on its way.
    async fn refused(&self, host: String) -> Option<String> {
        let is_coming = match (&self.store, &self.cluster) {
            (Some(store), _) => admit_on_demand_name(store, self.proxy, self.has_local_ca, &host).await,
            (None, Some(cluster)) => ask_a_server(cluster, &host).await,
            (None, None) => false,
        };
        (!is_coming).then_some(host)
    }
}

/// Not hedged, because each server would ask the app.
async fn ask_a_server(cluster: &Cluster, host: &str) -> bool {
    let reply = cluster.servers.call_in_turn(SERVER_TIMEOUT, |channel| {
        let message = v1::OnDemandRequest { host: host.to_owned() };
        async move { EdgesClient::new(channel).request_certificate(message).await }
    });
    reply.await.is_ok_and(|reply| reply.is_coming)
}
