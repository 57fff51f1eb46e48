//! The model's rules for secrets.

use crate::testing::{World, key};
use nodectl_model::app::AppSpec;
use nodectl_model::app::secret::Ciphertext;
use nodectl_model::app::secret::{DataKey, Sealed, SecretId, SecretRef, VALUE_BYTES_MAX};
use nodectl_model::cluster::features::{LEVEL_7, LEVEL_8};
use nodectl_model::command::Action;
use nodectl_model::command::{Rejection, Reply};
use nodectl_model::ids::Digest;
use nodectl_model::ids::{SecretName, TenantName};
use std::sync::Arc;

fn act(world: &mut World, action: Action) -> Result<Reply, Rejection> {
    world.act(action).into_result()
}

fn id(name: &str) -> SecretId {
    SecretId { tenant: TenantName::default_tenant(), name: SecretName::new(name).unwrap() }
}

fn text(byte: u8) -> Ciphertext {
    Ciphertext { nonce: [byte; 24], bytes: vec![byte; 20].into() }
}

fn new_key(world: &mut World, key: u64) -> Result<Reply, Rejection> {
    let replaces = world.state.data_key;
    let key = DataKey { id: key, wrapped: text(0), made_at: world.now };
    act(world, Action::AddDataKey { key, replaces })
}

fn set(world: &mut World, name: &str, version: u64) -> Result<Reply, Rejection> {
    let sealed = Sealed { data_key: world.state.data_key, text: text(version as u8) };
    act(world, Action::SetSecret { id: id(name), version, sealed })
}

fn remove(world: &mut World, name: &str) -> Result<Reply, Rejection> {
    act(world, Action::RemoveSecret { id: id(name) })
}

fn spec(secret: &str) -> AppSpec {
    let secret = SecretRef::newest(SecretName::new(secret).unwrap());
    AppSpec { secrets: [("PASSWORD".to_owned(), secret)].into(), ..AppSpec::default() }
}

/// Deploys the spec with the newest secret versions, and completes the deployment.
fn deploy(world: &mut World, app: &str, spec: &AppSpec) {
    let configured = world.state.configure(&key(app), spec).expect("it is there");
    let action = Action::Deploy {
        app: key(app),
        image: Digest::new(&format!("sha256:{:064x}", 1)).unwrap(),
        image_name: "shop".into(),
        hash: format!("{:?}", configured.spec),
        spec: Arc::new(configured.spec),
        force: true,
        reset_scale: false,
        reads: configured.reads,
    };
    act(world, action).expect("deploys");

    let deployment = world.state.app(&key(app)).and_then(|app| app.deployment).unwrap();
    let kind = nodectl_model::command::ChangeKind::EndDeployment {
        app: key(app),
        deployment,
        status: nodectl_model::app::DeploymentStatus::Done,
        message: "".into(),
    };
    let changes = vec![nodectl_model::command::Change { expects: Vec::new(), kind }];
    act(world, Action::Apply { term: 1, changes }).unwrap();
}

fn versions(world: &World, name: &str) -> Vec<u64> {
    world.state.secret(&id(name)).unwrap().versions.keys().copied().collect()
}

#[test]
fn release_pins_a_secret_version_and_unpinned_versions_are_dropped() {
    let mut world = World::new();
    new_key(&mut world, 7).unwrap();
    let unknown = world.state.configure(&key("shop"), &spec("db")).expect_err("not there");
    assert_eq!(unknown, nodectl_model::Missing::Secret(SecretName::new("db").unwrap()));

    set(&mut world, "db", 1).unwrap();
    set(&mut world, "db", 2).unwrap();
    assert_eq!(versions(&world, "db"), [2]);

    deploy(&mut world, "shop", &spec("db"));
    set(&mut world, "db", 3).unwrap();
    set(&mut world, "db", 4).unwrap();
    assert_eq!(versions(&world, "db"), [2, 4]);
    assert_eq!(world.state.apps_with_secret(&id("db")), [(key("shop"), 2)].into());

    deploy(&mut world, "shop", &spec("db"));
    assert_eq!(world.state.apps_with_secret(&id("db")), [(key("shop"), 4)].into());
    assert_eq!(versions(&world, "db"), [2, 4], "v1 is kept, and can be gone back to");
    assert!(set(&mut world, "db", 4).is_err(), "somebody was faster");
}

#[test]
fn secret_in_use_cannot_be_removed_and_versions_are_never_reused() {
    let mut world = World::new();
    new_key(&mut world, 7).unwrap();
    set(&mut world, "db", 1).unwrap();
    deploy(&mut world, "shop", &spec("db"));
    let refused = remove(&mut world, "db").expect_err("in use").to_string();
    assert!(refused.contains("in use by shop"), "{refused}");

    deploy(&mut world, "shop", &AppSpec::default());
    remove(&mut world, "db").expect("no more in use");
    assert!(matches!(remove(&mut world, "db"), Err(Rejection::NotFound(_))));

    // The rollback is rejected even after the secret is set again, since versions are not reused.
    let back = |world: &mut World| {
        let release = nodectl_model::ids::ReleaseNumber(1);
        act(world, Action::Rollback { app: key("shop"), release, force: false })
    };

    let refused = back(&mut world).expect_err("it is gone").to_string();
    assert!(refused.contains("the secret db (version 1)"), "{refused}");
    assert_eq!(world.state.next_version(&id("db")), 2);
    assert!(set(&mut world, "db", 1).is_err());

    set(&mut world, "db", 2).unwrap();
    assert!(back(&mut world).is_err());
}

#[test]
fn unused_data_key_is_deleted() {
    let mut world = World::new();
    new_key(&mut world, 7).unwrap();
    set(&mut world, "a", 1).unwrap();
    set(&mut world, "b", 1).unwrap();
    new_key(&mut world, 8).unwrap();
    let keys = |world: &World| world.state.data_keys.keys().copied().collect::<Vec<_>>();
    assert_eq!((keys(&world), world.state.data_key), (vec![7, 8], 8));

    let item = |name: &str, data_key| (id(name), 1, Sealed { data_key, text: text(9) });
    let stale = Action::Reseal { items: vec![item("a", 7)] };
    assert!(act(&mut world, stale).is_err(), "under the old one");

    act(&mut world, Action::Reseal { items: vec![item("a", 8), item("gone", 8)] }).unwrap();
    assert_eq!(keys(&world), [7, 8]);
    assert_eq!(world.state.sealed(&id("a"), 1).unwrap().sealed.data_key, 8);
    act(&mut world, Action::Reseal { items: vec![item("b", 8)] }).unwrap();
    assert_eq!(keys(&world), [8]);

    let replaced = DataKey { id: 9, wrapped: text(0), made_at: world.now };
    assert!(act(&mut world, Action::AddDataKey { key: replaced, replaces: 7 }).is_err());
}

#[test]
fn tenant_at_its_secret_size_limit_can_still_replace_secrets() {
    for (level, full, message) in
        [(LEVEL_7, 256, "already take 16 MiB"), (LEVEL_8, 1024, "already take 64 MiB")]
    {
        let mut world = World::at_level(level);
        new_key(&mut world, 7).unwrap();

        let long = Ciphertext { nonce: [0; 24], bytes: vec![0; VALUE_BYTES_MAX].into() };
        let put = |name: &str, version| {
            let sealed = Sealed { data_key: 7, text: long.clone() };
            Action::SetSecret { id: id(name), version, sealed }
        };
        for n in 0..full {
            act(&mut world, put(&format!("s-{n}"), 1)).unwrap();
        }

        for action in [put("more", 1), together(vec![put("s-0", 2), put("more", 1)])] {
            let refused = act(&mut world, action).expect_err("full").to_string();
            assert!(refused.contains(message), "{refused}");
        }
        act(&mut world, put("s-0", 2)).expect("nothing keeps its first version");
        act(&mut world, together(vec![put("s-0", 3), put("s-1", 2)])).unwrap();
        assert_eq!(world.state.secrets.len(), full);
        assert_eq!((versions(&world, "s-0"), versions(&world, "s-1")), (vec![3], vec![2]));
    }
}

fn together(steps: Vec<Action>) -> Action {
    Action::Transaction { reads: Default::default(), steps }
}

#[test]
fn number_of_a_tenants_secrets_is_limited() {
    for (level, limit) in [(LEVEL_7, 1000), (LEVEL_8, 100_000)] {
        let mut world = World::at_level(level);
        new_key(&mut world, 7).unwrap();
        let sealed = Sealed { data_key: 7, text: text(1) };
        let put = |n| Action::SetSecret { id: id(&format!("s-{n}")), version: 1, sealed: sealed.clone() };
        act(&mut world, together((0..limit).map(put).collect())).unwrap();

        let refused = set(&mut world, "more", 1).expect_err("full").to_string();
        assert!(refused.starts_with(&format!("there are {limit} secrets already")), "{refused}");
        set(&mut world, "s-0", 2).unwrap();
        assert_eq!(world.state.secrets.len(), limit);
    }
}

/// Sets the variables `KEY_0` to `KEY_49` as the API does, and deploys the app.
fn import(world: &mut World, app: &str) {
    let variables: Vec<String> = (0..50).map(|n| format!("KEY_{n}")).collect();
    let ids = world.state.secrets_for_variables(&key(app), variables.iter());
    let mut steps = Vec::new();
    for (variable, id) in variables.into_iter().zip(ids) {
        let secret = SecretRef { name: id.name.clone(), version: world.state.next_version(&id) };
        // 50,000 of these exceed 16 MiB.
        let text = Ciphertext { nonce: [0; 24], bytes: vec![0; 400].into() };
        steps.push(Action::SetSecret { id, version: secret.version, sealed: Sealed { data_key: 7, text } });
        steps.push(Action::GiveSecret { app: key(app), variable, secret });
    }
    act(world, together(steps)).unwrap();
    deploy(world, app, &AppSpec::default());
}

#[test]
fn a_thousand_apps_have_fifty_secrets_each() {
    let mut world = World::unchecked();
    new_key(&mut world, 7).unwrap();
    for n in 0..1000 {
        import(&mut world, &format!("app-{n}"));
    }
    import(&mut world, "app-500");

    let users = world.state.secret_users(&TenantName::default_tenant(), |_| true);
    assert_eq!((world.state.secrets.len(), users.len()), (50_000, 50_000));
    assert_eq!(
        world.state.sealed_values().count(),
        50_050,
        "the first release of app-500 keeps its versions"
    );
    assert_eq!(users[&SecretName::of_variable(&key("app-500").app, "KEY_7")], [(key("app-500"), 2)].into());
}

#[test]
fn uninitialized_cluster_rejects_data_keys() {
    let mut world = World::new();
    world.state.cluster_id = 0;
    let refused = new_key(&mut world, 7).expect_err("it would be bound to cluster 0").to_string();
    assert!(refused.contains("still being initialized"), "{refused}");
    assert!(world.state.data_keys.is_empty());
}

#[test]
fn app_config_shadows_a_secret_until_unset() {
    use nodectl_model::app::config::ConfigKey;

    let mut world = World::new();
    new_key(&mut world, 7).unwrap();
    set(&mut world, "db", 1).unwrap();

    let shop = key("shop");
    let own = |value: Option<&str>| Action::SetConfig {
        key: ConfigKey::of_app(&shop),
        values: [("PASSWORD".to_owned(), value.map(str::to_owned))].into(),
    };
    act(&mut world, own(Some("plain"))).unwrap();

    let hidden = world.state.configure(&shop, &spec("db")).unwrap();
    assert_eq!((hidden.spec.env["PASSWORD"].as_str(), hidden.spec.secrets.len()), ("plain", 0));
    assert_eq!(hidden.overrides.len(), 1);

    act(&mut world, own(None)).unwrap();
    let back = world.state.configure(&shop, &hidden.spec).unwrap();
    assert!(back.spec.env.is_empty());
    assert_eq!(back.spec.secrets["PASSWORD"].version, 1);
}
