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
