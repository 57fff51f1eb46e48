//! Moves the primaries of databases off this node before it shuts down or upgrades.
//!
//! The node marks its members' reports, and the leader switches over as it does for a drain. So this needs no
//! record that would have to be undone after the restart.

use crate::run::Context;
use nodectl_agent::containers;
use nodectl_model::database::protocol::{Directive, Report, State};
use nodectl_model::ids::InstanceId;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Without a quorum, or if the other nodes are leaving too, no switchover begins.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(3);
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Never cleared: the process ends or is replaced.
static IS_LEAVING: AtomicBool = AtomicBool::new(false);

/// Returns when no primary that has a standby is left here, or when that takes too long.
pub(crate) async fn hand_over_primaries(context: &Context, containers: &containers::Host) {
    IS_LEAVING.store(true, Ordering::Relaxed);

    let (source, node) = (&context.state_source, context.node);
    let is_member = |id: &InstanceId| {
        let assignment = source.assignment(node, *id);
        assignment.as_ref().and_then(|it| it.process()).is_some_and(|process| process.has_supervisor())
    };
    let members: Vec<InstanceId> = source.instances(node).into_keys().filter(is_member).collect();

    let handovers: Vec<_> = members.into_iter().map(|member| hand_over(containers, member)).collect();
    if timeout(FINISH_TIMEOUT, futures_util::future::join_all(handovers)).await.is_err() {
        tracing::warn!("a database's switchover has not finished; stopping anyway");
    }
}

/// Marks a member's report on its way to the leader, if this node is leaving.
pub(crate) fn mark_report(line: Vec<u8>) -> Vec<u8> {
    if !IS_LEAVING.load(Ordering::Relaxed) {
        return line;
    }

    let marked = serde_json::from_slice(&line).map(|report: Report| Report { is_leaving: true, ..report });
    marked.and_then(|report| serde_json::to_vec(&report)).unwrap_or(line)
}

async fn hand_over(containers: &containers::Host, member: InstanceId) {
    let Some(first) = ask(containers, member).await else { return };
    if !matches!(first.state, State::Primary { .. }) || first.standbys.is_empty() {
        return;
    }

    tracing::info!(instance = %member, "waiting for a database to switch over");
    let started = Instant::now();
    while let Some(Report { roles: Some(roles), .. }) = ask(containers, member).await {
        let is_primary = roles.primary == Some(first.member);
        let has_not_begun = is_primary && roles.version == first.applied && started.elapsed() > BEGIN_TIMEOUT;
        if has_not_begun || !is_primary && roles.is_writable() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A directive without roles changes nothing.
async fn ask(containers: &containers::Host, member: InstanceId) -> Option<Report> {
    let directive = serde_json::to_vec(&Directive::default()).ok()?;
    let line = timeout(BEGIN_TIMEOUT, containers.exchange_with_member(member, directive)).await.ok()?.ok()?;
    serde_json::from_slice(&line).ok()
}
