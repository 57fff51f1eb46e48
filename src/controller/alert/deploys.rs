//! Plans the notices of finished deployments. Pure.
//!
//! A notice is stored like an alert that has already resolved, so the outbox delivers and retries it in the same way.

use super::records::{Alert, Records};
use nodectl_model::ClusterState;
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::command::Action;
use nodectl_model::syntax::quantity::Span;
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// The rule of a notice.
pub(super) const DEPLOY_FINISHED: &str = "deploy-finished";
/// Shorter than the hour for which a notice stays stored, so that no deployment gets a second one.
const NOTICED_WITHIN_MS: u64 = 50 * 60_000;
const NOTICES_PER_COMMAND_MAX: usize = 50;

/// The command that stores the notices which receivers are due.
pub(super) fn plan(state: &ClusterState, records: &Records, now: Timestamp) -> Option<Action> {
    if !records.receivers.values().any(|receiver| receiver.deploys) {
        return None;
    }

    let is_recent = |deployment: &Deployment| {
        deployment.finished_at.is_some_and(|at| now.unix_ms < at.unix_ms + NOTICED_WITHIN_MS)
            && state.database(&deployment.app).is_none()
    };
    let recent = state.deployments.values().filter(|deployment| is_recent(deployment));
    let notices = recent.filter_map(|deployment| notice(state, records, deployment, now));
    let changes: Vec<_> = notices.take(NOTICES_PER_COMMAND_MAX).map(|notice| notice.write()).collect();
    (!changes.is_empty()).then_some(Action::Record { changes, notices: Vec::new() })
}

/// `None` if it is stored already, or if no receiver wants it.
fn notice(state: &ClusterState, records: &Records, deployment: &Deployment, now: Timestamp) -> Option<Alert> {
    let outcome = match deployment.status {
        DeploymentStatus::Done => "is deployed",
        DeploymentStatus::Failed => "failed to deploy",
        DeploymentStatus::Reverted => "was reverted",
        DeploymentStatus::Cancelled => "was cancelled",
        DeploymentStatus::Running => return None,
    };
    // Without the app's name, which may change. A release that was done can still be reverted.
    let id = Alert::id_of(DEPLOY_FINISHED, None, &format!("{} {outcome}", deployment.id.0));
    if records.alerts.contains_key(&id) {
        return None;
    }

    let app = &deployment.app;
    let release = state.release(app, deployment.release);
    let team = release.and_then(|it| it.spec.alerts.as_ref()).map(|it| it.team.clone()).unwrap_or_default();
    let length = Duration::from_secs(deployment.finished_at?.since(deployment.started_at).as_secs().max(1));
    let subject = format!("{app} v{} {outcome}", deployment.release);
    let summary = format!("The deployment by {} took {}.", deployment.by, Span(length));
    let notice = Alert {
        id,
        team,
        started_ms: deployment.started_at.unix_ms,
        updated_ms: now.unix_ms,
        resolved_ms: Some(now.unix_ms),
        ..Alert::new(DEPLOY_FINISHED, Some(app), &subject, &summary).with_details(&deployment.message)
    };

    // A receiver hears only of the deployments that ended after it was added.
    let receivers = records.receivers.iter().filter(|(_, receiver)| {
        receiver.deploys && receiver.version < deployment.modified && receiver.takes_subject_of(&notice)
    });
    let owed: BTreeSet<String> = receivers.map(|(name, _)| name.clone()).collect();
    (!owed.is_empty()).then_some(Alert { owed, ..notice })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alert::outbox::Outbox;
    use crate::alert::receiver::Receiver;
    use crate::alert::records::{RECEIVER, receiver_key};
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::ids::ProcessName;
    use nodectl_model::resources::Resources;
    use nodectl_scheduler::testing::World;

    fn deploy(world: &mut World, app: &str) {
        let processes = [(ProcessName::new("web").unwrap(), ProcessSpec::default())].into();
        world.deploy(app, AppSpec { processes, ..AppSpec::default() }, false);
        for _ in 0..4 {
            let plan = world.plan();
            world.apply(&plan);
            world.all_ready();
            world.advance(Duration::from_secs(20));
        }
    }

    #[test]
    fn receiver_that_asked_hears_once_of_each_later_deploy() {
        let mut world = World::new();
        world.add_node("one", "a", Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 });
        deploy(&mut world, "earlier");
        for (name, deploys, teams) in
            [("chat", true, vec![]), ("pager", false, vec![]), ("red", true, vec!["red".into()])]
        {
            let receiver = Receiver { deploys, teams, critical_only: true, ..Receiver::default() };
            world.act(Action::ChangeSettings(vec![RECEIVER.set(receiver_key(name), &receiver)]));
        }
        deploy(&mut world, "shop");

        let action = plan(&world.state, &Records::of(&world.state), world.now).unwrap();
        world.act(action);
        let records = Records::of(&world.state);
        assert!(plan(&world.state, &records, world.now).is_none());

        let mut sent = Vec::new();
        for notification in Outbox::default().plan(&records, world.now) {
            sent.extend(
                notification.items.iter().map(|it| format!("{}: {}", notification.name, it.alert.subject)),
            );
        }
        assert_eq!(sent, ["chat: shop v1 is deployed"]);
    }
}
