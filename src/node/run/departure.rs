//! Before the proxy stops on purpose, has DNS and the load balancers send clients to the other nodes.

use super::Context;
use crate::member::Cluster;
use nodectl_controller::dns::announce_stop;
use nodectl_model::ingress::serving::Departure;
use nodectl_proto::v1::{self, edges_client::EdgesClient};
use std::time::{Duration, Instant};

/// Time for an election. Without a quorum, nobody could act on the announcement.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// A provider that is down must not hold up a reboot.
const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns when nothing sends clients here any more and resolvers have forgotten this node, or after a bounded
/// time. The node keeps serving meanwhile.
pub(super) async fn announce_and_wait(context: &Context) {
    let Some(cluster) = &context.cluster else { return };
    let Some(mut departure) = announce(context, cluster).await else { return };
    if departure == Departure::default() {
        return;
    }

    tracing::info!("waiting until clients go to other nodes");
    let began = Instant::now();
    while !departure.pending.is_empty() && began.elapsed() < DEREGISTRATION_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        departure = announce(context, cluster).await.unwrap_or(departure);
    }

    if let Some(first) = departure.pending.first() {
        tracing::warn!(
            "stopping although {first} still sends clients to this node; see `nodectl ingress dns show`"
        );
    }
    if departure.linger_ms > 0 {
        tracing::info!("serving for {} s more, until DNS caches expire", departure.linger_ms.div_ceil(1000));
        tokio::time::sleep(Duration::from_millis(departure.linger_ms)).await;
    }
}

async fn announce(context: &Context, cluster: &Cluster) -> Option<Departure> {
    let announced = async {
        match context.state_source.store() {
            Some(store) => announce_stop(store, context.node).await.ok(),
            None => announce_to_servers(cluster).await,
        }
    };
    tokio::time::timeout(ANNOUNCE_TIMEOUT, Box::pin(announced)).await.ok()?
}

async fn announce_to_servers(cluster: &Cluster) -> Option<Departure> {
    let reply = cluster.servers.call(ANNOUNCE_TIMEOUT, |channel| async move {
        EdgesClient::new(channel).announce_stop(v1::DnsRequest {}).await
    });
    let v1::Departure { pending, linger_ms } = reply.await.ok()?;
    Some(Departure { pending, linger_ms })
}
