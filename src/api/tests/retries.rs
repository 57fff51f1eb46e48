//! A program can repeat a write, and an interrupted write leaves nothing half done.

use super::{World, soon};
use crate::schema;
use nodectl_model::cluster::requests;
use nodectl_model::command::{Action, Command};
use nodectl_model::time::Timestamp;
use nodectl_proto::raw::RawClient;
use nodectl_scheduler::testing::key;
use prost::Message;
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};
use tonic::transport::Channel;
use tonic::{Code, Status};

pub(super) fn with_header(channel: &Channel, name: &'static str, value: &str) -> RawClient {
    let client = RawClient::from_channel(channel.clone());
    let value = http::HeaderValue::from_bytes(value.trim().as_bytes()).unwrap();
    RawClient::new(move |mut request| {
        request.headers_mut().insert(name, value.clone());
        tower::Service::call(&mut client.clone(), request)
    })
}

async fn call(world: &World, id: &str, method: &str, request: Value) -> Result<Value, Status> {
    let descriptor = schema::method(method).unwrap();
    let request = DynamicMessage::deserialize(descriptor.input(), request).unwrap();
    let client = with_header(&world.channel, "nodectl-request-id", id);
    let mut replies = soon(method, client.call(method, vec![request.encode_to_vec().into()], false)).await?;
    let reply = replies.message().await?.unwrap();
    assert_eq!(replies.message().await?, None);
    Ok(serde_json::to_value(DynamicMessage::decode(descriptor.output(), reply).unwrap()).unwrap())
}

async fn shop() -> World {
    let world = World::new().await;
    world.deployed("app = 'shop'\n[env]\nOLD = '1'").await;
    world
}

fn sixty_secrets() -> Value {
    let variables: serde_json::Map<_, _> = (0..60).map(|n| (format!("KEY_{n}"), json!("a-value"))).collect();
    json!({"app": "shop", "variables": variables, "roll": {"deploy": true}})
}

#[tokio::test]
async fn repeated_rollback_does_not_return_to_the_bad_release() {
    let world = shop().await;
    world.deployed("app = 'shop'\n[env]\nBAD = '1'").await;

    let first = call(&world, "a", "Apps/Rollback", json!({"app": "shop"})).await.unwrap();
    world.settle();
    let second = call(&world, "a", "Apps/Rollback", json!({"app": "shop"})).await.unwrap();

    assert_eq!(first["release"], "1");
    assert_eq!(second, first);
    assert_eq!(world.store.state().app(&key("shop")).unwrap().target.unwrap().0, 1);
    let other = call(&world, "a", "Apps/Rollback", json!({"app": "shop", "release": 2})).await;
    assert_eq!(other.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn repetition_on_a_lagging_server_gets_the_first_result() {
    let world = shop().await;
    world.deployed("app = 'shop'\n[[job]]\nname = 'report'\ncommand = 'x'\nschedule = '0 0 * * *'").await;
    let before = crate::Store::view(&*world.store);
    let run = || call(&world, "a", "Jobs/Run", json!({"app": "shop", "job": "report"}));

    let first = run().await.unwrap();
    world.store.lag_at(before);

    assert_eq!(run().await.unwrap(), first);
    let state = world.store.state();
    let (job, _) = state.jobs_of(&key("shop")).next().unwrap();
    assert_eq!(state.job_state(&job).queue.len(), 1);
}

#[tokio::test]
async fn refused_request_can_be_repeated_and_the_order_of_a_map_does_not_matter() {
    let world = shop().await;
    world.deploy("app = 'shop'").await.unwrap();
    let set = || call(&world, "a", "Edits/SetSecret", sixty_secrets());
    assert_eq!(set().await.unwrap_err().code(), Code::FailedPrecondition);
    world.settle();

    let first = set().await.unwrap();

    assert_eq!(first["changed"], true);
    assert_eq!(set().await.unwrap(), first);
}

#[tokio::test]
async fn change_and_its_release_are_one_log_entry() {
    let world = shop().await;
    let config = |set: Value, unset: Value| json!({"key": {"app": "shop"}, "set": set, "unset": unset, "roll": {"deploy": true}});
    for (method, request, release) in [
        ("Edits/SetSecret", sixty_secrets(), "2"),
        ("Config/Change", config(json!({"A": "1", "KEY_1": "other"}), json!([])), "3"),
        ("Config/Change", config(json!({"B": "1"}), json!(["OLD"])), "4"),
    ] {
        let index = world.store.state().index;
        let reply = call(&world, "", method, request).await.unwrap();

        assert_eq!(world.store.state().index, index + 1, "{method}");
        assert_eq!(reply["apps"][0]["started"]["release"], release, "{reply}");
        assert_eq!(reply["apps"][0]["started"]["deployment"], release, "{reply}");
        world.settle();
    }

    let state = world.store.state();
    let spec = &state.release(&key("shop"), nodectl_model::ids::ReleaseNumber(4)).unwrap().spec;
    assert_eq!(spec.env.keys().collect::<Vec<_>>(), ["A", "B"]);
    assert_eq!(spec.secrets.len(), 60);
}

#[tokio::test]
async fn deploy_and_its_build_secrets_are_one_log_entry() {
    let world = shop().await;
    let text = "app = 'shop'\n[build]\ndockerfile = 'Dockerfile'\nsecrets = { npm = 'npm-token' }";
    let index = world.store.state().index;

    call(&world, "", "Apps/Deploy", json!({"manifest": {"text": text}, "image_override": "shop"}))
        .await
        .unwrap();

    let state = world.store.state();
    let granted = crate::public::workloads::configuration::build_secrets::granted(&state, &key("shop"));
    assert_eq!(Vec::from_iter(granted), ["npm-token"]);
    assert_eq!(state.index, index + 1);
}

#[tokio::test]
async fn rejected_step_undoes_the_earlier_ones() {
    let world = shop().await;
    let steps = ["shop", "absent"].map(|app| Action::SetStopped { app: key(app), stopped: true }).to_vec();

    world.store.apply("test", Action::Transaction { reads: Default::default(), steps }).unwrap_err();

    assert!(!world.store.state().app(&key("shop")).unwrap().stopped);
}

#[tokio::test]
async fn identical_change_joins_its_rollout_without_an_id() {
    let world = shop().await;
    let config = json!({"key": {"app": "shop"}, "set": {"A": "1"}, "roll": {"deploy": true}});
    let changes = [
        (
            "Apps/Deploy",
            json!({"manifest": {"text": "app = 'shop'"}, "image_override": "shop"}),
            "/deployment",
        ),
        ("Apps/Rollback", json!({"app": "shop", "release": 1}), "/deployment"),
        ("Config/Change", config, "/apps/0/started/deployment"),
        ("Edits/SetSecret", sixty_secrets(), "/apps/0/started/deployment"),
        ("Apps/Deploy", json!({"image": {"image": "shop", "app": "blog"}}), "/deployment"),
    ];
    for (deployment, (method, request, pointer)) in (2..).zip(changes) {
        for _ in 0..2 {
            let reply = call(&world, "", method, request.clone()).await.expect(method);
            assert_eq!(reply.pointer(pointer), Some(&json!(format!("{deployment}"))), "{method}: {reply}");
        }
        world.settle();
    }
}

#[test]
fn records_expire_and_a_busy_caller_displaces_only_its_own() {
    let mut state = nodectl_model::ClusterState::default();
    for index in 1..=502 {
        let caller = if index == 1 { "calm" } else { "busy" };
        let mut command =
            Command::new(Timestamp::from_unix_ms(index), "test", Action::ChangeSettings(Vec::new()));
        command.request_key = Some(requests::key(caller, &index.to_string()));
        state.apply(index, &command).0.into_result().unwrap();
    }
    let removed = |now_ms| -> Vec<String> {
        let removals = state.plan_request_expiry("busy", Timestamp::from_unix_ms(now_ms));
        removals.into_iter().map(|removal| removal.key).collect()
    };

    assert_eq!(removed(1_000), ["request-id/busy/2"]);
    assert_eq!(removed(3_600_002), ["request-id/busy/2", "request-id/calm/1"]);
}

#[tokio::test]
async fn scale_auto_returns_a_fixed_process_to_its_manifest() {
    let world = shop().await;
    call(&world, "", "Apps/Scale", json!({"app": "shop", "counts": {"web": 0}})).await.unwrap();

    call(&world, "", "Apps/Scale", json!({"app": "shop", "autoscale": ["web"]})).await.unwrap();

    let state = world.store.state();
    let app = state.app(&key("shop")).unwrap();
    assert!(app.scale.is_empty());
    assert!(app.autoscaled.is_empty());
}
