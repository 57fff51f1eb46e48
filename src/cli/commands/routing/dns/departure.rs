//! Waits until DNS and the load balancers send no more clients to a node that is being drained.

use super::{POLL_INTERVAL, connect};
use crate::client::{Client, request};
use crate::failure::{from_status, may_pass};
use crate::output::{plain, print_warnings};
use nodectl_proto::v1;
use std::time::{Duration, Instant};

/// As long as a node waits before a planned stop.
const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the time for which resolvers may still have the node's addresses cached.
pub(crate) async fn wait_for_deregistration(node: &str, client: &Client) -> anyhow::Result<Duration> {
    let (mut dns, began) = (connect(client).await?, Instant::now());
    loop {
        let departure = match dns.get_departure(request(v1::DepartureRequest { node: node.to_owned() })).await
        {
            Ok(reply) => reply.into_inner(),
            Err(status) if may_pass(&status) && began.elapsed() < DEREGISTRATION_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(status) => return Err(from_status(status)),
        };

        match departure.pending.first() {
            Some(_) if began.elapsed() < DEREGISTRATION_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            first => {
                let warning = first.map(|it| {
                    plain(&format!("{it} still sends clients to {node}: see `nodectl ingress dns show`"))
                });
                print_warnings(warning.as_slice());
                return Ok(Duration::from_millis(departure.linger_ms));
            }
        }
    }
}
