//! The transitions of an operation, and its driver.

mod moves;
mod upgrades;

use crate::*;
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::operation::project_rollout::{Backup, Deploy, ProjectRollout};
use nodectl_model::operation::*;
use nodectl_model::tenant::credential::Credential;
use nodectl_model::tenant::rights::Rights;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::testing::World;

const NOW: Timestamp = Timestamp::from_unix_ms(1000);

fn upgrade_at(position: usize) -> Operation {
    let plan = Plan::DatabaseReplacement(DatabaseReplacement {
        source: AppName::new("main").unwrap(),
        source_id: "1".into(),
        target: AppName::new("next").unwrap(),
        target_id: "2".into(),
        image: "postgres:19".into(),
        has_sent_settings: false,
        databases: Vec::new(),
        copy: CopyProgress::Pending,
        attachments: Default::default(),
        keeps_name: false,
        was_stopped: false,
        restore: None,
        import: None,
    });
    let author = Author {
        name: "ann".into(),
        credential: Credential::Login(u128::MAX),
        rights: Rights::Administrator,
    };
    Operation {
        position,
        ..start::new_operation(
            &ClusterState::default(),
            "ab".into(),
            Some(TenantName::default_tenant()),
            plan,
            author,
            NOW,
        )
    }
}

/// Runs an operation until it ends or pauses.
fn drive(
    world: &mut World,
    id: &str,
    mut perform: impl FnMut(&mut World, Effect) -> Result<Reply, Error>,
) -> Operation {
    let began = world.now;
    let record = world.state.operation(id).unwrap();
    let mut driver =
        Driver::for_operation(world.state.clone(), record, Leader { node: None, term: 1 }, began);

    while let Next::Perform(request) = driver.next_request() {
        let result = match request.effect {
            Effect::Sleep(_) => break,
            Effect::Authorize => Ok(Reply::Flag(true)),
            effect => perform(world, effect),
        };
        driver.handle(Outcome {
            result,
            state: world.state.clone(),
            now: world.now,
            uptime: world.now.since(began),
        });
    }
    world.state.operation(id).unwrap()
}

#[test]
fn failure_undoes_the_steps_that_have_begun_until_apps_may_have_moved() {
    for (position, expected) in [
        (0, "is undoing at step remove-copy"),
        (2, "is undoing at step reopen-database"),
        (3, "is undoing at step reopen-database"),
        (4, "is blocked at step move-attachments"),
        (5, "is blocked at step roll-out-apps"),
    ] {
        let mut operation = upgrade_at(position);
        transitions::fail(&mut operation, &Error::Conflict("no".into()), NOW);
        assert_eq!(operation.to_string(), format!("operation ab (database-upgrade of main) {expected}"));
    }
}

#[test]
fn failed_undo_waits_for_a_person_and_keeps_both_causes() {
    let mut operation = upgrade_at(3);
    transitions::fail(&mut operation, &Error::Conflict("disk full".into()), NOW);
    transitions::fail(&mut operation, &Error::Conflict("no primary".into()), NOW);
    assert_eq!(operation.error(), "disk full; the undo has stopped: no primary");

    operation.resume();
    operation.advance(NOW);
    operation.advance(NOW);
    assert_eq!(operation.state_name(), "undone");
}

#[test]
fn restored_cluster_neither_continues_nor_undoes_an_upgrade() {
    for position in 0..6 {
        let mut operation = upgrade_at(position);
        transitions::handle_restore(&mut operation, 2, NOW);
        assert_eq!(operation.state_name(), "blocked");
    }
}

#[test]
fn restore_with_an_unready_service_runs_its_last_step_and_ends_as_failed() {
    let plan = ProjectData { is_restore: true, needs_urls: true, ..ProjectData::default() };
    let plan = Plan::ProjectData(Box::new(plan));
    let mut operation = Operation { steps: kinds::steps(&plan), plan, ..upgrade_at(4) };

    operation.fail_at_end("web is not ready");
    operation.advance(NOW);
    assert_eq!(operation.step(), Some(Step::DeployServices));

    operation.advance(NOW);
    assert_eq!(operation.state_name(), "failed");
    assert_eq!(operation.error(), "web is not ready");
    assert_eq!(operation.finished_at, Some(NOW));
}

#[test]
fn every_step_declares_an_undo_that_agrees_with_the_advice_to_cancel() {
    let Plan::DatabaseReplacement(upgrade) = upgrade_at(0).plan else { unreachable!() };
    let password = DatabasePassword {
        database: upgrade.source.clone(),
        database_id: "1".into(),
        revokes_first: false,
        changed_at: None,
    };
    let backup = ProjectData { stopped: vec![upgrade.source.clone()], ..ProjectData::default() };
    let restore = ProjectData { is_restore: true, needs_urls: true, ..ProjectData::default() };
    let deploy = Deploy { backup: Some(Backup::Required), has_record: true, ..Deploy::default() };
    let rollout = ProjectRollout {
        name: "shop".into(),
        services: Vec::new(),
        detaches: false,
        deploy: Some(Box::new(deploy)),
    };

    for (plan, reversible_steps) in [
        (Plan::DatabaseReplacement(upgrade.clone()), 4),
        (Plan::DatabaseReplacement(DatabaseReplacement { keeps_name: true, ..upgrade }), 5),
        (Plan::DatabasePassword(password), 2),
        (Plan::ProjectData(Box::new(backup)), 3),
        (Plan::ProjectData(Box::new(restore)), 2),
        (Plan::NodeRestart(NodeRestart::default()), 5),
        (Plan::ProjectRollout(rollout), 3),
    ] {
        let steps = kinds::steps(&plan);
        for position in 0..steps.len() {
            let mut operation =
                Operation { steps: steps.clone(), plan: plan.clone(), ..upgrade_at(position) };
            assert_eq!(operation.can_undo(), position < reversible_steps, "{operation}");

            transitions::fail(&mut operation, &Error::TimedOut, NOW);
            assert_eq!(operation.blocked.is_none(), position < reversible_steps, "{operation}");
            assert!(
                operation.steps.iter().all(|step| kinds::declaration(&plan, *step).is_some()),
                "{operation}"
            );
        }
    }
}
