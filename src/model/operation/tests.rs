//! The transitions of an operation, and the lifetime of its records.

use super::*;
use crate::ClusterState;
use crate::cluster::settings::SettingChange;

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
    });
    let author = Author {
        name: "ann".into(),
        credential: Credential::Login(u128::MAX),
        rights: Rights::Administrator,
    };
    Operation {
        position,
        ..Operation::new("ab".into(), Some(TenantName::default_tenant()), plan, author, 1, NOW)
    }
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
        operation.fail("no", NOW);
        assert_eq!(operation.to_string(), format!("operation ab (database-upgrade of main) {expected}"));
    }
}

#[test]
fn failed_undo_waits_for_a_person_and_keeps_both_causes() {
    let mut operation = upgrade_at(3);
    operation.fail("disk full", NOW);
    operation.fail("no primary", NOW);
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
        operation.handle_restore(2, NOW);
        assert_eq!(operation.state_name(), "blocked");
    }
}

#[test]
fn input_ends_with_the_operation_and_its_record_a_week_later() {
    let mut state = ClusterState::default();
    let unstored = upgrade_at(5);
    state.change_settings(&unstored.write(&state)).unwrap();
    state.change_settings(&[SettingChange::set("operation/data/default/ab/input/0", "")]).unwrap();
    assert!(state.change_settings(&unstored.write(&state)).is_err());
    assert!(state.expired_operations(NOW).is_empty());

    let mut operation = state.operation("ab").unwrap();
    operation.advance(NOW);
    state.change_settings(&operation.write(&state)).unwrap();
    assert_eq!(Vec::from_iter(state.settings.keys()), ["operation/finished/default/ab"]);

    let expired_on = |day: u64| state.expired_operations(Timestamp::from_unix_ms(day * 86_400_000)).len();
    assert_eq!([6, 8].map(expired_on), [0, 1]);
}

#[test]
fn restore_with_an_unready_service_runs_its_last_step_and_ends_as_failed() {
    let plan = ProjectData { is_restore: true, needs_urls: true, ..ProjectData::default() };
    let plan = Plan::ProjectData(Box::new(plan));
    let mut operation = Operation { steps: plan.steps(), plan, ..upgrade_at(4) };

    operation.fail_at_end("web is not ready");
    operation.advance(NOW);
    assert_eq!(operation.step(), Some(Step::DeployServices));

    operation.advance(NOW);
    assert_eq!(operation.state_name(), "failed");
    assert_eq!(operation.error(), "web is not ready");
    assert_eq!(operation.finished_at, Some(NOW));
}
