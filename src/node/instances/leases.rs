//! Renews leases for exclusive instances and passes them to the agent, which needs one to start an
//! instance, and to the shims, which kill it on expiry.

use crate::state::source::StateSource;
use futures_util::FutureExt;
use futures_util::future::select_ok;
use nodectl_agent::containers::Host;
use nodectl_agent::leases::{Confirmed, Leases};
use nodectl_base::background::{Policy, Tasks};
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::instance::Desired;
use nodectl_model::project::Assignments;
use nodectl_pki::mesh::Dialer;
use nodectl_proto::v1;
use nodectl_runtime::BootTime;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

/// A lease lasts 15 s, so a dozen renewal requests may be lost.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Request timeout. The retry carries a later timestamp.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);

/// The source of a node's leases.
pub struct Lessor {
    pub state_source: StateSource,
    pub node: NodeId,
    /// `None` on a standalone node.
    pub dialer: Option<Dialer>,
}

impl Lessor {
    /// A server whose own port is blocked receives no log, so it cannot confirm anything itself. It then asks
    /// the other servers, as a worker does.
    async fn confirm(&self) -> Result<BTreeSet<InstanceId>, String> {
        let mut own = self.state_source.confirm(self.node).boxed();
        let Some((raft, dialer)) = self.state_source.store().zip(self.dialer.as_ref()) else {
            return own.await;
        };
        let early = tokio::time::timeout(ANSWER_WITHIN / 2, &mut own).await;
        match early {
            Ok(Ok(instances)) => return Ok(instances),
            Ok(Err(_)) => own = self.state_source.confirm(self.node).boxed(),
            // A slow leader may still answer.
            Err(_) => {}
        }

        let state = raft.view().state;
        let mut calls = vec![own];
        let others = state.servers().filter(|server| server.id != self.node);
        calls.extend(others.map(|server| confirm_at(dialer.channel(server.id)).boxed()));
        select_ok(calls).await.map(|(instances, _)| instances)
    }
}

async fn confirm_at(server: tonic::transport::Channel) -> Result<BTreeSet<InstanceId>, String> {
    let reply = v1::agents_client::AgentsClient::new(server).confirm(v1::ConfirmRequest {}).await;
    let reply = reply.map_err(|status| status.message().to_owned())?;
    Ok(reply.into_inner().instances.into_iter().map(InstanceId).collect())
}

/// Nodes without exclusive instances request no leases.
fn has_exclusive(assigned: &Assignments) -> bool {
    assigned.instances.iter().any(|assignment| {
        assignment.instance.desired == Desired::Run
            && assignment.process().is_some_and(|process| process.placement.exclusive)
    })
}

pub fn spawn(
    tasks: &mut Tasks,
    lessor: Lessor,
    host: Host,
    leases: Leases,
    assignments: watch::Receiver<Assignments>,
) {
    let shutdown = tasks.shutdown.clone();
    tasks.spawn("leases", Policy::Essential, async move {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = run(lessor, host, leases, assignments) => {}
        }
        Ok(())
    });
}

async fn run(lessor: Lessor, host: Host, leases: Leases, mut assignments: watch::Receiver<Assignments>) {
    let mut was_failing = false;
    loop {
        let is_asked = has_exclusive(&assignments.borrow_and_update());
        if is_asked {
            // Read the clock before the request, so that delays in transit cannot extend the lease.
            let asked_at = BootTime::now();
            let reply = tokio::time::timeout(ANSWER_WITHIN, lessor.confirm()).await;
            let reply = reply.unwrap_or_else(|_| Err("timed out".into()));
            match (&reply, std::mem::replace(&mut was_failing, reply.is_err())) {
                (Err(error), false) => tracing::warn!(error, "cannot renew exclusive leases"),
                (Ok(_), true) => tracing::info!("renewed exclusive leases again"),
                _ => {}
            }

            if let Ok(instances) = reply {
                let confirmed = Confirmed { asked_at, instances };
                host.renew(&confirmed).await;
                leases.put(confirmed);
            }
        }

        let pause = if is_asked { ASK_EVERY } else { Duration::from_secs(3600) };
        tokio::select! {
            changed = assignments.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}
