//! Renews leases for exclusive instances and passes them to the agent, which needs one to start an
//! instance, and to the shims, which kill it on expiry.

use crate::state::source::StateSource;
use nodectl_agent::containers::Host;
use nodectl_agent::leases::{Confirmed, Leases};
use nodectl_base::background::{Policy, Tasks};
use nodectl_model::ids::NodeId;
use nodectl_model::instance::Desired;
use nodectl_model::project::Assignments;
use nodectl_runtime::BootTime;
use std::time::Duration;
use tokio::sync::watch;

/// A lease lasts 15 s, so a dozen renewal requests may be lost.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Request timeout. The retry carries a later timestamp.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);

/// Nodes without exclusive instances request no leases.
fn has_exclusive(assigned: &Assignments) -> bool {
    assigned.instances.iter().any(|assignment| {
        assignment.instance.desired == Desired::Run
            && assignment.process().is_some_and(|process| process.placement.exclusive)
    })
}

pub fn spawn(
    tasks: &mut Tasks,
    state_source: StateSource,
    node: NodeId,
    host: Host,
    leases: Leases,
    assignments: watch::Receiver<Assignments>,
) {
    let shutdown = tasks.shutdown.clone();
    tasks.spawn("leases", Policy::Essential, async move {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = run(state_source, node, host, leases, assignments) => {}
        }
        Ok(())
    });
}

async fn run(
    state_source: StateSource,
    node: NodeId,
    host: Host,
    leases: Leases,
    mut assignments: watch::Receiver<Assignments>,
) {
    loop {
        let is_asked = has_exclusive(&assignments.borrow_and_update());
        if is_asked {
            // Read the clock before the request, so that delays in transit cannot extend the lease.
            let asked_at = BootTime::now();
            match tokio::time::timeout(ANSWER_WITHIN, state_source.confirm(node)).await {
                Ok(Ok(instances)) => {
                    let confirmed = Confirmed { asked_at, instances };
                    host.renew(&confirmed).await;
                    leases.put(confirmed);
                }
                Ok(Err(error)) => tracing::debug!(error, "could not renew exclusive leases"),
                Err(_) => tracing::debug!("timed out renewing exclusive leases"),
            }
        }

        let pause = if is_asked { ASK_EVERY } else { Duration::from_secs(3600) };
        tokio::select! {
            changed = assignments.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}
