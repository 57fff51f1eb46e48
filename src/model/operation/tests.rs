//! The lifetime of an operation's records.

use super::*;
use crate::ClusterState;
use crate::cluster::settings::SettingChange;

const NOW: Timestamp = Timestamp::from_unix_ms(1000);

fn upgrade_at_last_step() -> Operation {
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
    Operation::new(
        "ab".into(),
        Some(TenantName::default_tenant()),
        plan,
        vec![Step::RollOutApps],
        author,
        1,
        NOW,
    )
}

#[test]
fn input_ends_with_the_operation_and_its_record_a_week_later() {
    let mut state = ClusterState::default();
    let unstored = upgrade_at_last_step();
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

fn with_attachments(count: usize) -> Operation {
    let mut operation = upgrade_at_last_step();
    let Plan::DatabaseReplacement(plan) = &mut operation.plan else { unreachable!() };
    let attachment = |index| (AppName::new(&format!("app-{index:05}")).unwrap(), "é".repeat(43));
    plan.attachments = (0..count).map(attachment).collect();
    operation
}

#[test]
fn large_operation_is_stored_in_parts_that_end_with_it() {
    let mut state = ClusterState::default();
    let large = with_attachments(2000);

    state.change_settings(&large.write(&state)).unwrap();
    assert_eq!(state.setting("operation/active/default/ab").unwrap().value, "4");
    let mut stored = state.operation("ab").unwrap();
    assert_eq!(stored.plan, large.plan);
    assert_eq!(stored.author, large.author);
    assert!(state.change_settings(&large.write(&state)).is_err());

    stored.plan = with_attachments(1500).plan;
    stored.advance(NOW);
    state.change_settings(&stored.write(&state)).unwrap();
    assert_eq!(state.settings_under("operation/part/default/ab/").count(), 3);
    assert_eq!(state.operations()[0].plan, stored.plan);
    assert!(state.expired_operations(NOW).is_empty());

    for _ in 0..2 {
        state.change_settings(&state.expired_operations(Timestamp::from_unix_ms(8 * 86_400_000))).unwrap();
    }
    assert!(state.settings.is_empty());
}

#[test]
fn operation_without_one_of_its_parts_is_unreadable() {
    let mut state = ClusterState::default();
    state.change_settings(&with_attachments(2000).write(&state)).unwrap();
    let tenant = TenantName::default_tenant();
    assert!(state.require_readable_operations(Some(&tenant)).is_ok());

    state.change_settings(&[SettingChange::remove("operation/part/default/ab/0003")]).unwrap();
    assert_eq!(
        state.require_readable_operations(Some(&tenant)).unwrap_err().key,
        "operation/active/default/ab"
    );
}

#[test]
fn input_without_an_operation_stays_for_five_minutes() {
    let mut state = ClusterState::default();
    state.change_settings(&[SettingChange::set("operation/data/default/ab/input/0000", "")]).unwrap();
    let expired_at = |minute: u64| state.expired_operations(Timestamp::from_unix_ms(minute * 60_000)).len();
    assert_eq!([4, 6].map(expired_at), [0, 1]);
}
