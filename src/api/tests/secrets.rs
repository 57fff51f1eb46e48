//! Secrets are never shown, are pinned by releases, can be re-encrypted, and are rejected where invalid.

use super::World;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::secret::SecretId;
use nodectl_model::ids::{ReleaseNumber, SecretName, TenantName};
use nodectl_proto::v1;
use nodectl_proto::v1::rolled_app::What;
use nodectl_proto::v1::secrets_client::SecretsClient;
use nodectl_scheduler::testing::key;
use std::ops::Range;
use std::sync::Arc;
use tonic::Code;
use tonic::transport::Channel;

const SHOP: &str = "app = \"shop\"\n[env]\nPASSWORD = { secret = \"db\" }\n";

fn client(world: &World) -> SecretsClient<Channel> {
    SecretsClient::new(world.channel.clone())
}

fn set(name: &str, value: &[u8], deploy: bool) -> v1::SetSecretRequest {
    let roll = Some(v1::RollRequest { deploy, ..Default::default() });
    v1::SetSecretRequest { name: name.into(), value: value.to_vec(), roll, ..Default::default() }
}

async fn put(world: &World, request: v1::SetSecretRequest) -> v1::SetSecretReply {
    client(world).set(request).await.expect("sets").into_inner()
}

fn pinned(world: &World, release: u64) -> u64 {
    let state = world.store.state();
    let release = state.release(&key("shop"), ReleaseNumber(release)).expect("made");
    release.spec.secrets["PASSWORD"].version
}

fn id(name: &str) -> SecretId {
    SecretId { tenant: TenantName::default_tenant(), name: SecretName::new(name).unwrap() }
}

fn opened(world: &World, version: u64) -> Vec<u8> {
    let vault = nodectl_controller::vault::Vault::new(nodectl_pki::ClusterKey([7; 32]));
    vault.open(&world.store.state(), &id("db"), version).expect("opens").expose().to_vec()
}

#[tokio::test]
async fn deploy_requires_existing_secrets_and_pins_their_versions() {
    let world = World::new().await;
    let refused = world.deploy(SHOP).await.expect_err("not there");
    assert_eq!(
        (refused.code(), refused.message()),
        (
            Code::InvalidArgument,
            "nodectl.toml:3: \"env.PASSWORD.secret\" refers to the secret \"db\", which \
             does not exist: set it with `nodectl secret set db`"
        )
    );
    assert!(world.store.state().apps.is_empty(), "nothing was changed");
    assert_eq!(put(&world, set("db", b"hunter2", false)).await.version, 1);

    world.deployed(SHOP).await;
    assert_eq!((pinned(&world, 1), opened(&world, 1)), (1, b"hunter2".to_vec()));
    // The same value is no change.
    assert!(!put(&world, set("db", b"hunter2", false)).await.changed);

    let noted = put(&world, set("db", b"hunter3", false)).await;
    assert_eq!((noted.version, &noted.apps[0].what), (2, &Some(What::Pending(true))));
    let restart = v1::RestartRequest { target: "shop/web".into(), ..Default::default() };
    let notes = world.apps().restart(restart.clone()).await.expect("restarts").into_inner().notes;
    assert!(notes.iter().any(|note| note.contains("v1 keeps its own")), "{notes:?}");
    world.settle();
    assert_eq!(world.deploy(SHOP).await.expect("deploys").release, 2, "a changed secret, a new release");

    world.settle();
    assert_eq!(world.apps().restart(restart).await.expect("restarts").into_inner().notes, [""; 0]);
    world.settle();
    let rolled = put(&world, set("db", b"hunter4", true)).await;
    assert!(matches!(&rolled.apps[0].what, Some(What::Started(started)) if started.release == 3));
    world.settle();
    assert_eq!((pinned(&world, 3), opened(&world, 3)), (3, b"hunter4".to_vec()));

    let back = v1::RollbackRequest { app: "shop".into(), release: Some(1), ..Default::default() };
    let refused = world.apps().rollback(back.clone()).await.expect_err("the secret would stay");
    assert!(refused.message().contains("rollback shop v1 --with-secrets"), "{refused}");
    let back = v1::RollbackRequest { with_secrets: true, ..back };
    world.apps().rollback(back).await.expect("v1 is kept with its secret");
    world.settle();
    assert_eq!(opened(&world, 1), b"hunter2");

    let used = client(&world)
        .remove(v1::RemoveSecretRequest { name: "db".into(), ..Default::default() })
        .await
        .expect_err("in use");
    assert!(used.message().contains("in use by shop"), "{used}");
}

#[tokio::test]
async fn secret_value_never_appears_in_responses_or_state() {
    let world = World::new().await;
    put(&world, set("db", b"correct-horse", false)).await;
    world.deployed(SHOP).await;
    put(&world, set("db", b"correct-horse-2", true)).await;
    world.settle();
    let list = client(&world).list(v1::ListSecretsRequest::default()).await.expect("lists").into_inner();
    assert_eq!((list.secrets[0].version, list.secrets[0].used_by[0].version), (2, 2));

    let compare = v1::CompareRequest { app: "shop".into(), from: Some(1), to: 2, ..Default::default() };
    let compared = world.apps().compare(compare).await.expect("compares").into_inner();
    let [only] = &compared.differences[..] else { panic!("{compared:?}") };
    assert_eq!(only.key, "env.PASSWORD.secret");
    assert_eq!(
        (only.before.as_deref(), only.after.as_deref()),
        (Some("db (version 1)"), Some("db (version 2)"))
    );

    let config = v1::config_client::ConfigClient::new(world.channel.clone())
        .show(v1::ShowConfigRequest {
            key: Some(v1::ConfigKey {
                tenant: String::new(),
                owner: Some(v1::config_key::Owner::App("shop".into())),
            }),
        })
        .await
        .expect("shows")
        .into_inner();
    assert_eq!(config.values[0].value, "(secret db, version 2)");

    let request = set("db", b"correct-horse", false);
    let state = world.store.state();
    let mut sealed = Vec::new();
    for version in state.secrets.values().flat_map(|secret| secret.versions.values()) {
        sealed.extend_from_slice(&version.sealed.text.bytes);
    }

    let printed = format!("{list:?}{compared:?}{config:?}{request:?}{state:?}");
    let raw = [printed.as_bytes(), &sealed].concat();
    assert!(!raw.windows(13).any(|part| part == b"correct-horse"), "in the clear");
}

#[tokio::test]
async fn setting_an_undecryptable_secret_repairs_it() {
    for is_key_broken in [false, true] {
        let world = World::new().await;
        put(&world, set("db", b"hunter2", false)).await;
        put(&world, set("other", b"sound", false)).await;

        world.store.change(|state| {
            if is_key_broken {
                let key = state.data_keys.get_mut(&state.data_key).expect("the key");
                Arc::make_mut(key).wrapped.nonce[0] ^= 1;
            } else {
                let secret = state.secrets.get_mut(&id("db")).expect("the secret");
                Arc::make_mut(secret).versions.get_mut(&1).expect("its value").sealed.text.nonce[0] ^= 1;
            }
        });

        let broken = world.deploy(SHOP).await.expect_err("it does not open");
        assert!(broken.message().contains("nodectl secret set"), "{broken}");

        let before = world.store.state().data_key;
        let reply = put(&world, set("db", b"hunter2", false)).await;
        assert_eq!((reply.version, reply.changed), (2, true), "the same value, but it opens");
        assert_eq!(opened(&world, 2), b"hunter2");
        assert_eq!(world.store.state().data_key != before, is_key_broken, "a new key where it is needed");
        world.deployed(SHOP).await;
    }
}

#[tokio::test]
async fn key_rotation_reencrypts_every_secret() {
    let world = World::new().await;
    let none = client(&world).rotate_key(v1::RotateKeyRequest {}).await.expect_err("nothing to seal");
    assert_eq!(none.code(), Code::FailedPrecondition);

    put(&world, set("db", b"hunter2", false)).await;
    world.deployed(SHOP).await;
    put(&world, set("db", b"hunter3", false)).await;

    for n in 0..30 {
        put(&world, set(&format!("long-{n}"), &[n; 60_000], false)).await;
    }

    let before = world.store.state();
    let reply = client(&world).rotate_key(v1::RotateKeyRequest {}).await.expect("rotates").into_inner();
    assert_eq!(reply.values, 32, "pinned versions as well");

    let after = world.store.state();
    assert_ne!(before.data_key, after.data_key);
    assert_eq!(after.data_keys.keys().collect::<Vec<_>>(), [&after.data_key], "the old one is gone");
    assert_eq!((opened(&world, 1), opened(&world, 2)), (b"hunter2".to_vec(), b"hunter3".to_vec()));
    assert_eq!(after.app(&key("shop")).unwrap().next_release, 2, "no release is made of it");
    put(&world, set("db", b"hunter4", false)).await;
}

#[tokio::test]
async fn interrupted_key_rotation_resumes_with_the_same_key() {
    let world = World::new().await;
    put(&world, set("db", b"hunter2", false)).await;
    put(&world, set("other", b"sound", false)).await;

    let state = world.store.state();
    let vault = nodectl_controller::vault::Vault::new(nodectl_pki::ClusterKey([7; 32]));
    let key = vault.new_data_key(state.cluster_id, state.now);
    let new = key.id;
    world.propose(nodectl_model::command::Action::AddDataKey { key, replaces: state.data_key });

    let rotate = async || client(&world).rotate_key(v1::RotateKeyRequest {}).await.expect("rotates");
    assert_eq!(rotate().await.into_inner().values, 2);
    assert_eq!(world.store.state().data_keys.keys().collect::<Vec<_>>(), [&new], "none is added");
    assert_eq!(opened(&world, 1), b"hunter2");

    rotate().await;
    assert_ne!(world.store.state().data_key, new, "that was over");
}

#[tokio::test]
async fn uninitialized_cluster_rejects_secrets() {
    let world = World::new().await;
    world.store.change(|state| state.cluster_id = 0);
    let refused = client(&world).set(set("db", b"hunter2", false)).await.expect_err("bound to cluster 0");
    assert_eq!(refused.code(), Code::Unavailable);
    let refused = client(&world).rotate_key(v1::RotateKeyRequest {}).await.expect_err("so is a new key");
    assert_eq!(refused.code(), Code::Unavailable);
    world.store.change(|state| state.cluster_id = 7);
    put(&world, set("db", b"hunter2", false)).await;
    assert_eq!(opened(&world, 1), b"hunter2");
}

#[tokio::test]
async fn invalid_secret_names_and_values_are_rejected() {
    let world = World::new().await;
    for (name, value, part) in
        [("db", &b""[..], "is empty"), ("Db", b"x", "a-z"), ("db", &[b'x'; 70_000], "the limit is 65536")]
    {
        let refused = client(&world).set(set(name, value, false)).await.expect_err(part);
        assert!(refused.message().contains(part), "{refused}");
    }

    put(&world, set("db", b"a\0b", false)).await;
    let binary = world.deploy(SHOP).await.expect_err("no variable");
    assert!(binary.message().contains("it is not text; mount it as a file"), "{binary}");

    let file = "app = \"shop\"\n[process.web]\nsecrets = [\"db\"]";
    world.deploy(file).await.expect("a file may have any bytes");
    world.settle();
    let mistyped = world.deploy(&file.replace("\"db\"", "\"dv\"")).await.expect_err("not there");
    assert!(mistyped.message().contains("nodectl.toml:3: \"process.web.secrets\" refers to"), "{mistyped}");

    let missing = v1::RemoveSecretRequest { name: "bd".into(), ..Default::default() };
    let missing = client(&world).remove(missing).await.expect_err("not there");
    assert_eq!(missing.code(), Code::NotFound);

    let dry = v1::SetSecretRequest {
        roll: Some(v1::RollRequest { dry_run: true, ..Default::default() }),
        ..set("db", b"other", false)
    };
    let reply = put(&world, dry).await;
    assert_eq!((reply.version, &reply.apps[0].what), (2, &Some(What::Pending(true))));
    assert_eq!(opened(&world, 1), b"a\0b", "nothing was changed");
}

/// Gives the app a variable `KEY_n` for each number, and returns how many have changed.
async fn import(world: &World, app: &str, numbers: Range<u32>, value: &str) -> Result<usize, tonic::Status> {
    let variables = numbers.map(|n| (format!("KEY_{n}"), value.to_owned())).collect();
    let request = v1::SetAppSecretRequest { app: app.into(), variables, ..Default::default() };
    let reply = v1::edits_client::EditsClient::new(world.channel.clone()).set_secret(request).await?;
    Ok(reply.into_inner().changed_variables.len())
}

#[tokio::test]
async fn number_of_secret_variables_is_limited_for_each_app() {
    let world = World::new().await;
    let refused = import(&world, "shop", 0..700, "a").await.unwrap_err();
    assert!(refused.message().starts_with("app shop would have 700 secret variables, but the limit is 500"));
    assert!(world.store.state().secrets.is_empty());

    for app in ["shop", "blog", "wiki"] {
        assert_eq!(import(&world, app, 0..500, "a").await.unwrap(), 500);
    }
    assert_eq!(import(&world, "shop", 499..501, "b").await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(import(&world, "shop", 0..10, "b").await.unwrap(), 10);
    assert_eq!(import(&world, "shop", 0..30, "b").await.unwrap(), 20);

    let state = world.store.state();
    assert_eq!((state.secrets.len(), state.sealed_values().count(), state.data_keys.len()), (1500, 1500, 1));
}

#[tokio::test]
async fn size_of_secret_variables_is_limited_for_each_app() {
    let world = World::new().await;
    let long = "x".repeat(60_000);
    let refused = import(&world, "shop", 0..15, &long).await.unwrap_err();
    assert!(refused.message().contains("would take 879 KiB, but the limit is 256 KiB"), "{refused}");

    import(&world, "shop", 0..4, &long).await.unwrap();
    import(&world, "shop", 4..5, "short").await.unwrap();
    import(&world, "shop", 4..5, &long).await.expect_err("a longer value counts too");
    import(&world, "blog", 0..4, &long).await.unwrap();
}

#[tokio::test]
async fn app_above_the_limits_can_replace_its_secrets_but_add_none() {
    let world = World::new().await;
    import(&world, "shop", 0..400, &"a".repeat(600)).await.unwrap();
    import(&world, "blog", 400..700, &"a".repeat(600)).await.unwrap();
    // Version 0.7 accepted all of them for one app.
    world.store.change(|state| {
        let blog = state.configs.remove(&ConfigKey::of_app(&key("blog"))).unwrap();
        let shop = state.configs.get_mut(&ConfigKey::of_app(&key("shop"))).unwrap();
        Arc::make_mut(shop).secrets.extend(blog.secrets.clone());
    });

    assert_eq!(import(&world, "shop", 0..700, &"b".repeat(601)).await.unwrap(), 700);
    import(&world, "shop", 700..701, "c").await.expect_err("one more");
}

#[tokio::test]
async fn list_of_fifty_thousand_secrets_fits_in_a_reply() {
    let world = World::new().await;
    put(&world, set("db", b"1", false)).await;
    world.store.change(|state| {
        let template = state.secret(&id("db")).unwrap().clone();
        for number in 1..50_000 {
            let mut secret = template.as_ref().clone();
            secret.id = id(&format!("{number:040}"));
            secret.versions.values_mut().for_each(|version| version.by = "a".repeat(40));
            state.secrets.insert(secret.id.clone(), Arc::new(secret));
        }
    });

    let mut client = client(&world).max_decoding_message_size(nodectl_proto::STATUS_BYTES_MAX);
    let reply = client.list(v1::ListSecretsRequest::default()).await.unwrap().into_inner();
    assert_eq!(reply.secrets.len(), 50_000);
}

#[tokio::test]
async fn restart_of_an_app_takes_the_present_value_of_a_shared_secret() {
    let world = World::new().await;
    put(&world, set("db", b"hunter2", false)).await;
    world.deployed(SHOP).await;
    put(&world, set("db", b"hunter3", false)).await;

    let restart = v1::RestartRequest { target: "shop".into(), ..Default::default() };
    world.apps().restart(restart).await.expect("restarts");
    world.settle();

    assert_eq!(world.store.state().app(&key("shop")).unwrap().serving, Some(ReleaseNumber(2)));
    assert_eq!(opened(&world, pinned(&world, 2)), b"hunter3");
}
