//! Calls that meet a stored record which this version cannot read.

use super::World;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_proto::v1;
use tonic::Code;

async fn world_with(unreadable_keys: &[&str]) -> World {
    let world = World::new().await;
    let changes = unreadable_keys.iter().map(|key| SettingChange::set(*key, "?")).collect();
    world.store.apply("test", Action::ChangeSettings(changes)).expect("stored");
    world
}

#[tokio::test]
async fn an_unreadable_record_is_named_and_not_changed() {
    let world = world_with(&["scheduler/rebalance"]).await;

    let mut cluster = v1::cluster_client::ClusterClient::new(world.channel.clone());
    let status = cluster.status(v1::ClusterStatusRequest {}).await.expect("answered").into_inner();
    let condition = status.conditions.iter().find(|it| it.kind == "record-unreadable").expect("named");
    assert_eq!(condition.message, "the stored record scheduler/rebalance cannot be read (at column 1)");

    let mut rebalancer = v1::rebalancer_client::RebalancerClient::new(world.channel.clone());
    let policy = v1::RebalancePolicy { parallel: Some(3), ..Default::default() };
    assert_eq!(rebalancer.configure(policy).await.expect_err("refused").code(), Code::FailedPrecondition);
    assert_eq!(world.store.state().setting("scheduler/rebalance").expect("kept").value, "?");
}

#[tokio::test]
async fn an_unreadable_record_is_not_reported_as_off_or_idle() {
    let world = world_with(&["backup/store", "cluster/key-rotation"]).await;

    let mut backups = v1::backups_client::BackupsClient::new(world.channel.clone());
    let refusal = backups.turn_off(v1::TurnOffBackupsRequest::default()).await.expect_err("refused");
    assert!(refusal.message().contains("the stored record backup/store cannot be read"), "{refusal}");

    let mut keys = v1::keys_client::KeysClient::new(world.channel.clone());
    let refusal = keys.get_rotation(v1::GetKeyRotationRequest::default()).await.expect_err("refused");
    assert!(refusal.message().contains("the stored record cluster/key-rotation cannot be read"), "{refusal}");
}

#[tokio::test]
async fn an_unreadable_sink_address_or_stack_can_be_removed() {
    let keys = ["logs/sink/loki", "address/192.0.2.10", "stack/tenant/default/base", "stack/cluster/base"];
    let world = world_with(&keys).await;

    let mut logs = v1::logs_client::LogsClient::new(world.channel.clone());
    logs.remove_sink(v1::LogSinkName { name: "loki".into() }).await.expect("removed");

    let mut addresses = v1::addresses_client::AddressesClient::new(world.channel.clone());
    addresses.remove(v1::RemoveAddressRequest { address: "192.0.2.10/24".into() }).await.expect("removed");

    let mut stacks = v1::stacks_client::StacksClient::new(world.channel.clone());
    let stack = Some(v1::StackRequest { name: "base".into(), ..Default::default() });
    stacks.remove(v1::RemoveStackRequest { stack, force: false }).await.expect("removed");

    let state = world.store.state();
    assert_eq!(keys.map(|key| state.setting(key).is_some()), [false, false, false, true]);
}

#[tokio::test]
async fn only_unreadable_records_are_shown_and_removed() {
    let world = world_with(&["scheduler/rebalance"]).await;
    let readable = SettingChange::set("alert/destinations", "[]");
    world.store.apply("test", Action::ChangeSettings(vec![readable])).expect("stored");
    let mut records = v1::unreadable_records_client::UnreadableRecordsClient::new(world.channel.clone());
    let named = |key: &str| v1::UnreadableRecordRequest { key: key.into() };

    let list = records.list(v1::ListUnreadableRecordsRequest {}).await.expect("listed").into_inner();
    assert_eq!((list.total, list.records[0].key.as_str()), (1, "scheduler/rebalance"));
    assert_eq!(records.get(named("scheduler/rebalance")).await.expect("shown").get_ref().value(), "?");

    for key in ["alert/destinations", "scheduler/", ""] {
        assert_eq!(records.remove(named(key)).await.expect_err("refused").code(), Code::NotFound);
    }
    records.remove(named("scheduler/rebalance")).await.expect("removed");
    assert!(world.store.state().setting("scheduler/rebalance").is_none());
    assert!(world.store.state().setting("alert/destinations").is_some());
}

#[tokio::test]
async fn tenant_keeps_its_creation_time_when_its_unreadable_record_is_removed() {
    let world = World::new().await;
    let broken = SettingChange::set("tenant/red", r#"{"created_at_ms":7,"quota":"?"}"#);
    world.store.apply("test", Action::ChangeSettings(vec![broken])).expect("stored");

    let mut records = v1::unreadable_records_client::UnreadableRecordsClient::new(world.channel.clone());
    records.remove(v1::UnreadableRecordRequest { key: "tenant/red".into() }).await.expect("removed");

    let red = nodectl_model::ids::TenantName::new("red").expect("a name");
    let tenant = world.store.state().tenant_record(&red).expect("readable").expect("kept");
    assert_eq!(tenant.created_at_ms, Some(7));
}
