//! Wakes a sleeping process as soon as the proxy queues a request for it. The proxy repeats its
//! call while requests wait, so a failure needs no retry here.

use super::Servers;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_base::background;
use nodectl_controller::autoscale::AUTHOR;
use nodectl_model::command::Action;
use nodectl_model::ids::ProcessKey;
use nodectl_proto::v1;
use nodectl_proxy::Event;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::broadcast::{self, error::RecvError};

/// The pause between two calls for one process while it starts.
const REPEAT_AFTER: Duration = Duration::from_millis(250);
/// Long enough for an election.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn run(mut events: broadcast::Receiver<Event>, servers: Servers) -> anyhow::Result<()> {
    let mut recent: BTreeMap<ProcessKey, Instant> = BTreeMap::new();
    loop {
        let key = match events.recv().await {
            Ok(Event::RequestsWaiting(key)) => key,
            Ok(_) | Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return Ok(()),
        };
        recent.retain(|_, at| at.elapsed() < REPEAT_AFTER);
        if recent.contains_key(&key) {
            continue;
        }
        recent.insert(key.clone(), Instant::now());

        let servers = servers.clone();
        background::spawn(async move {
            let result = tokio::time::timeout(TIMEOUT, wake(&servers, &key)).await;
            if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                tracing::debug!(process = %key, "could not wake the process: {error:#}");
            }
        });
    }
}

async fn wake(servers: &Servers, key: &ProcessKey) -> anyhow::Result<()> {
    if let Some(raft) = &servers.raft {
        let decision = raft.view().state.plan_wake(key);
        if let Some(decision) = decision {
            raft.propose(AUTHOR, Action::Autoscale(vec![decision])).await?;
        }
        return Ok(());
    }

    // All servers are asked at once, so that one that is down or behind delays nothing.
    let mut calls = FuturesUnordered::new();
    for mut client in servers.others() {
        let request = v1::WakeRequest { app: Some((&key.app).into()), process: key.process.to_string() };
        calls.push(async move { client.wake(request).await });
    }

    let mut result = Err(anyhow::anyhow!("no server is known"));
    while let Some(reply) = calls.next().await {
        result = result.or(reply.map(drop).map_err(anyhow::Error::from));
    }

    result
}
