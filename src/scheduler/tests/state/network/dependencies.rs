//! Dependencies, from manifests to the environment of a release.

use crate::testing::{World, key};
use nodectl_model::app::AppSpec;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::secret::SecretId;
use nodectl_model::app::secret::{Ciphertext, DataKey, Sealed};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, Reply};
use nodectl_model::ids::{AppKey, SecretName, TenantName};
use nodectl_model::ids::{AppName, Digest};
use nodectl_model::manifest::{self, ImageFacts};
use nodectl_model::{Configured, Missing};
use std::sync::Arc;

const DB: &str = "app = \"db\"\n[process.pg]\nport = 5432\n[[tcp]]\n[publish]\nUSER = \"shop\"\n\
    PASSWORD = { secret = \"db-password\" }";

fn act(world: &mut World, action: Action) -> Result<Reply, String> {
    world.act(action).into_result().map_err(|rejection| rejection.to_string())
}

/// A cluster with the tenant `billing`, and the secret `db-password` in both tenants.
fn world() -> World {
    let mut world = World::new();
    let text = Ciphertext { nonce: [1; 24], bytes: vec![1; 20].into() };
    let data_key = DataKey { id: 1, wrapped: text.clone(), made_at: world.now };
    act(&mut world, Action::AddDataKey { key: data_key, replaces: 0 }).unwrap();
    act(&mut world, Action::ChangeSettings(vec![SettingChange::set("tenant/billing", "{}")])).unwrap();

    for tenant in ["default", "billing"] {
        let sealed = Sealed { data_key: 1, text: text.clone() };
        act(&mut world, Action::SetSecret { id: password(tenant), version: 1, sealed }).unwrap();
    }

    world
}

fn password(tenant: &str) -> SecretId {
    SecretId { tenant: TenantName::new(tenant).unwrap(), name: SecretName::new("db-password").unwrap() }
}

fn parse(tenant: &str, text: &str) -> (AppKey, AppSpec) {
    let manifest = manifest::parse("nodectl.toml", text).unwrap();
    let spec = manifest.resolve(&ImageFacts { has_command: true, ..ImageFacts::default() }).unwrap().spec;
    (AppKey { tenant: TenantName::new(tenant).unwrap(), app: manifest.app }, spec)
}

fn deploy(world: &mut World, tenant: &str, text: &str) -> Result<Configured, String> {
    let (app, spec) = parse(tenant, text);
    let configured = world.state.configure(&app, &spec).unwrap();
    let action = Action::Deploy {
        app,
        image: Digest::new(&format!("sha256:{:064x}", 1)).unwrap(),
        image_name: "image".into(),
        hash: format!("{:?}", configured.spec),
        spec: Arc::new(configured.spec.clone()),
        force: true,
        reset_scale: false,
        reads: configured.reads.clone(),
    };

    act(world, action).map(|_| configured)
}

fn variables(spec: &AppSpec) -> Vec<String> {
    spec.env.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn http_and_tcp_dependencies_provide_addresses_and_published_variables() {
    let mut world = world();
    deploy(&mut world, "default", DB).unwrap();
    let api = "app = \"my-api\"\n[process.web]\n[process.rpc]\nport = 9000\n[[tcp]]\nprocess = \"rpc\"";
    deploy(&mut world, "default", api).unwrap();
    deploy(&mut world, "default", "app = \"mailer\"\n[process.worker]").unwrap();

    let shop = "app = \"shop\"\ndepends_on = [\"db\", \"my-api\", \"mailer\"]";
    let shop = deploy(&mut world, "default", shop).unwrap().spec;
    assert_eq!(
        variables(&shop),
        [
            "DB_HOST=db.internal",
            "DB_PORT=5432",
            "DB_URL=tcp://db.internal:5432",
            "DB_USER=shop",
            "MY_API_HOST=my-api.internal",
            "MY_API_PORT=80",
            "MY_API_RPC_PORT=9000",
            "MY_API_URL=http://my-api.internal"
        ]
    );
    assert_eq!(shop.secrets["DB_PASSWORD"].version, 1);
    assert_eq!(shop.origin("DB_PASSWORD").to_string(), "dependency db");
    assert_eq!(world.state.configure(&key("shop"), &shop).unwrap().spec, shop, "merging is idempotent");
}

#[test]
fn the_apps_own_variables_and_the_longer_prefix_win() {
    let mut world = world();
    deploy(&mut world, "default", "app = \"db\"\n[publish]\nURL = \"pg://db\"\nRO_HOST = \"stolen\"")
        .unwrap();
    deploy(&mut world, "default", "app = \"db-ro\"").unwrap();

    let values = [("DB_PORT".to_owned(), Some("1".to_owned()))].into();
    act(&mut world, Action::SetConfig { key: ConfigKey::of_app(&key("shop")), values }).unwrap();
    let shop = "app = \"shop\"\ndepends_on = [\"db-ro\", \"db\"]\n[env]\nDB_HOST = \"mine\"";
    let env = deploy(&mut world, "default", shop).unwrap().spec.env;
    let values = ["DB_HOST", "DB_PORT", "DB_URL", "DB_RO_HOST"].map(|name| env[name].as_str());
    assert_eq!(values, ["mine", "1", "pg://db", "db-ro.internal"]);
}

#[test]
fn a_changed_value_is_noted_and_reaches_the_next_release_of_a_dependent() {
    let mut world = world();
    deploy(&mut world, "default", DB).unwrap();
    let shop = deploy(&mut world, "default", "app = \"shop\"\ndepends_on = [\"db\"]").unwrap().spec;
    let note = |text: &str| world.state.note_outdated_dependents(&key("db"), &parse("default", text).1);
    assert_eq!(note(&DB.replace("port = 5432", "port = 5432\ncount = 2")), None);

    let changed = DB.replace("USER = \"shop\"", "NAME = \"orders\"");
    assert!(note(&changed).unwrap().ends_with(": shop"));
    deploy(&mut world, "default", &changed).unwrap();
    let env = world.state.configure(&key("shop"), &shop).unwrap().spec.env;
    assert_eq!((env["DB_NAME"].as_str(), env.get("DB_USER")), ("orders", None));
}

#[test]
fn a_missing_dependency_or_egress_group_is_refused_by_the_state_machine() {
    let mut world = world();
    for (keys, expected) in [
        ("depends_on = [\"db\"]", "unresolved dependency \"db\": the app does not exist"),
        ("depends_on = [\"default/shop\"]", "cannot depend on itself"),
        ("[network]\negress = [\"payments\"]", "\"payments\""),
    ] {
        let refusal = deploy(&mut world, "default", &format!("app = \"shop\"\n{keys}")).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
    assert!(world.state.app(&key("shop")).is_none());
}

#[test]
fn another_tenants_app_is_hidden_until_it_allows_the_caller_and_keeps_its_secrets() {
    let mut world = world();
    let shop = "app = \"shop\"\ndepends_on = [\"billing/db\"]";
    let while_missing = deploy(&mut world, "default", shop).unwrap_err();
    deploy(&mut world, "billing", DB).unwrap();
    assert_eq!(deploy(&mut world, "default", shop).unwrap_err(), while_missing);
    let refused = world.state.configure(&key("shop"), &parse("default", shop).1).unwrap();
    assert!(refused.spec.env.is_empty() && refused.warnings.is_empty());

    let allowance = SettingChange::set("network/billing/allow/db/default/shop", "");
    act(&mut world, Action::ChangeSettings(vec![allowance])).unwrap();
    let allowed = deploy(&mut world, "default", shop).unwrap();
    assert_eq!(allowed.spec.env["BILLING_DB_URL"], "tcp://db.billing.tenant.internal:5432");
    assert!(allowed.spec.secrets.is_empty(), "not even the caller's own secret of that name");
    assert!(allowed.warnings[0].contains("BILLING_DB_PASSWORD from billing/db is not set"));
    let with_own = format!("{shop}\n[env]\nBILLING_DB_PASSWORD = {{ secret = \"db-password\" }}");
    assert!(deploy(&mut world, "default", &with_own).unwrap().warnings.is_empty());

    let db = AppKey { tenant: TenantName::new("billing").unwrap(), app: AppName::new("db").unwrap() };
    act(&mut world, Action::RemoveApp { app: db, volumes: false }).expect("other tenants cannot prevent it");
}

#[test]
fn a_dependency_and_its_published_secret_are_not_removed_while_in_use() {
    let mut world = world();
    deploy(&mut world, "default", DB).unwrap();
    let refusal = act(&mut world, Action::RemoveSecret { id: password("default") }).unwrap_err();
    assert!(refusal.contains("published by db"), "{refusal}");

    deploy(&mut world, "default", "app = \"shop\"\ndepends_on = [\"db\"]").unwrap();
    let remove = |app: &str| Action::RemoveApp { app: key(app), volumes: false };
    let refusal = act(&mut world, remove("db")).unwrap_err();
    assert!(refusal.contains("app db is a dependency of shop"), "{refusal}");

    act(&mut world, remove("shop")).unwrap();
    act(&mut world, remove("db")).unwrap();
}

#[test]
fn a_published_secret_must_exist() {
    let (app, spec) = parse("default", &DB.replace("db-password", "nope"));
    assert_eq!(world().state.configure(&app, &spec), Err(Missing::Secret(SecretName::new("nope").unwrap())));
}

#[test]
fn a_secret_from_a_dependency_does_not_count_as_named_by_the_app() {
    let mut world = world();
    deploy(&mut world, "default", DB).unwrap();
    let shop = deploy(&mut world, "default", "app = \"shop\"\ndepends_on = [\"db\"]").unwrap().spec;
    assert_eq!(world.state.newly_named_secrets(&key("shop"), &shop), []);
    assert_eq!(world.state.newly_named_secrets(&key("db"), &parse("default", DB).1), []);

    for keys in [
        "[env]\nA = { secret = \"db-password\" }",
        "[publish]\nA = { secret = \"db-password\" }",
        "[process.web]\nsecrets = [\"db-password\"]",
        "[[job]]\nname = \"j\"\ncommand = \"env\"\nenv = { A = { secret = \"db-password\" } }",
    ] {
        let (app, spec) = parse("default", &format!("app = \"shop\"\n{keys}"));
        assert_eq!(world.state.newly_named_secrets(&app, &spec), [password("default").name], "{keys}");
    }
}
