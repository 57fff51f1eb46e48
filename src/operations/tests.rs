//! The transitions of an operation, and its driver.

use crate::*;
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::operation::*;
use nodectl_model::tenant::credential::Credential;
use nodectl_model::tenant::rights::Rights;
use nodectl_model::time::Timestamp;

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
