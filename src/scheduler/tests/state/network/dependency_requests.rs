//! Requests for another tenant's app: the network path, the values, and their rollouts.

use crate::testing::{World, key};
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::secret::{Ciphertext, DataKey, Sealed};
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::command::{Action, Reply};
use nodectl_model::dependencies::change::{Change, ValueEdit};
use nodectl_model::dependencies::requests::{RequestKey, Status};
use nodectl_model::dependencies::values::Delivery;
use nodectl_model::ids::{AppKey, AppName, Digest, ReleaseNumber, TenantName};
use nodectl_model::manifest::{self, ImageFacts};
use nodectl_model::resources::Resources;
use nodectl_model::tenant::change::TenantChange;
use std::sync::Arc;
use std::time::Duration;

const SHOP: &str = "app = 'shop'\ndepends_on = ['billing/api']";
const TOKEN: &str = "BILLING_API_TOKEN";

fn billing(app: &str) -> AppKey {
    AppKey { tenant: TenantName::new("billing").unwrap(), app: AppName::new(app).unwrap() }
}

/// The request of `shop` for `billing/api`.
fn shop(environment: Option<&str>) -> RequestKey {
    RequestKey {
        consumer: key("shop"),
        provider: billing("api"),
        environment: environment.map(str::to_owned),
    }
}

fn ciphertext() -> Ciphertext {
    Ciphertext { nonce: [1; 24], bytes: vec![1; 20].into() }
}

fn act(world: &mut World, action: Action) -> Result<Reply, String> {
    world.act(action).into_result().map_err(|rejection| rejection.to_string())
}

fn change(world: &mut World, change: Change) -> Result<Reply, String> {
    act(world, Action::ChangeDependency { change: Box::new(change), values: Vec::new() })
}

fn request(world: &mut World, key: RequestKey) -> Result<Reply, String> {
    change(world, Change::Request { key, reason: String::new() })
}

fn revoke(world: &mut World) {
    change(world, Change::Revoke { key: shop(None), reason: "unpaid".into() }).unwrap();
}

/// Approves with a new version of the value `TOKEN`.
fn approve(world: &mut World, key: RequestKey) {
    let id = key.secret("TOKEN");
    let values =
        vec![(id.clone(), world.state.next_version(&id), Sealed { data_key: 1, text: ciphertext() })];
    let edit = ValueEdit { set: ["TOKEN".to_owned()].into(), ..ValueEdit::default() };
    act(world, Action::ChangeDependency { change: Box::new(Change::Approve { key, edit }), values }).unwrap();
}

fn settle(world: &mut World) {
    for _ in 0..20 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_gone();
        world.all_ready();
    }
}

fn start_deploy(
    world: &mut World,
    tenant: &str,
    text: &str,
    environment: Option<&str>,
) -> Result<Reply, String> {
    let manifest = manifest::parse("nodectl.toml", text).unwrap();
    let mut spec = manifest.resolve(&ImageFacts { has_command: true, ..ImageFacts::default() }).unwrap().spec;
    spec.network.environment = environment.map(str::to_owned);
    let app = AppKey { tenant: TenantName::new(tenant).unwrap(), app: manifest.app };

    let spec = world.state.configure(&app, &spec).unwrap().spec;
    let hash = match spec.split_dependency_values() {
        Some((rest, suffix)) => format!("{rest:?}{suffix}"),
        None => format!("{spec:?}"),
    };
    let action = Action::Deploy {
        app,
        image: Digest::new(&format!("sha256:{:064x}", 1)).unwrap(),
        image_name: "image".into(),
        hash,
        spec: Arc::new(spec),
        force: false,
        reset_scale: false,
        reads: Default::default(),
    };
    act(world, action)
}

fn deploy_shop(world: &mut World, text: &str) {
    start_deploy(world, "default", text, None).unwrap();
    settle(world);
}

/// A cluster in which the tenant `billing` runs `api`.
fn world() -> World {
    let mut world = World::new();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    world.join("node-1", "a", capacity, Default::default(), "", false);

    let data_key = DataKey { id: 1, wrapped: ciphertext(), made_at: world.now };
    act(&mut world, Action::AddDataKey { key: data_key, replaces: 0 }).unwrap();
    let create = TenantChange::Create { tenant: billing("api").tenant, quota: Default::default() };
    act(&mut world, Action::ChangeTenant(create)).unwrap();

    start_deploy(&mut world, "billing", "app = 'api'", None).unwrap();
    settle(&mut world);
    world
}

/// As [`world`], with `shop` approved and serving.
fn approved_world() -> World {
    let mut world = world();
    request(&mut world, shop(None)).unwrap();
    approve(&mut world, shop(None));
    deploy_shop(&mut world, SHOP);
    world
}

fn serving(world: &World) -> Arc<Release> {
    let number = world.state.app(&key("shop")).unwrap().serving.unwrap();
    world.state.release(&key("shop"), number).unwrap().clone()
}

fn token_version(spec: &AppSpec) -> Option<u64> {
    spec.secrets.get(TOKEN).map(|secret| secret.version)
}

fn may_connect(world: &World, caller: &str, callee: &str) -> bool {
    world.state.explain_connection(world.state.app(&key(caller)).unwrap(), &billing(callee)).0
}

fn remove(world: &mut World, app: AppKey) {
    act(world, Action::RemoveApp { app, volumes: false }).unwrap();
    settle(world);
}

#[test]
fn a_refused_deploy_names_the_state_of_the_request() {
    let world = &mut world();
    let refusal = |world: &mut World| start_deploy(world, "default", SHOP, None).unwrap_err();

    assert!(refusal(world).contains("nodectl network dependency request billing/api -a shop"));
    request(world, shop(None)).unwrap();
    assert!(refusal(world).contains("is pending until an owner of tenant billing approves it"));
    change(world, Change::Refuse { key: shop(None), reason: "too slow".into() }).unwrap();
    assert!(refusal(world).contains("was refused (\"too slow\")"));

    request(world, shop(Some("staging"))).unwrap();
    approve(world, shop(Some("staging")));
    assert!(refusal(world).contains("was refused"));
    start_deploy(world, "default", SHOP, Some("staging")).unwrap();
}

#[test]
fn an_approval_opens_one_path_until_it_is_revoked() {
    let world = &mut approved_world();
    start_deploy(world, "billing", "app = 'ledger'", None).unwrap();
    deploy_shop(world, "app = 'blog'");

    assert!(may_connect(world, "shop", "api"));
    assert!(!may_connect(world, "shop", "ledger") && !may_connect(world, "blog", "api"));
    assert!(change(world, Change::Withdraw { key: shop(None) }).unwrap_err().contains("uses this approval"));

    world.touched = Default::default();
    revoke(world);
    assert!(!may_connect(world, "shop", "api") && world.touched.apps.contains(&billing("api")));
    let why = world.state.explain_network(world.state.app(&key("shop")).unwrap()).join("\n");
    assert!(why.contains("was revoked (\"unpaid\")"), "{why}");
    assert_eq!(world.state.missing_secret(&key("shop").tenant, &serving(world).spec), None, "it can restart");
}

#[test]
fn the_values_of_an_environment_replace_the_general_ones() {
    let world = &mut world();
    request(world, shop(None)).unwrap();
    approve(world, shop(None));
    approve(world, shop(Some("production")));

    for (environment, source) in
        [(None, None), (Some("staging"), None), (Some("production"), Some("production"))]
    {
        start_deploy(world, "default", SHOP, environment).unwrap();
        settle(world);
        assert_eq!(serving(world).spec.secrets[TOKEN].name, shop(source).secret("TOKEN").name);
    }
}

#[test]
fn a_new_value_rolls_out_without_the_consumers_saved_config() {
    let world = &mut approved_world();
    let values = [("SAVED".to_owned(), Some("for later".to_owned()))].into();
    act(world, Action::SetConfig { key: ConfigKey::of_app(&key("shop")), values }).unwrap();

    approve(world, shop(None));
    assert_eq!(world.state.value_delivery(&key("shop")), Delivery::RollingOut);
    settle(world);

    let release = serving(world);
    assert_eq!((token_version(&release.spec), release.spec.env.get("SAVED")), (Some(2), None));
    assert_eq!(world.state.value_delivery(&key("shop")), Delivery::Current);
}

#[test]
fn the_consumers_own_variable_wins_and_causes_no_rollout() {
    let world = &mut approved_world();
    deploy_shop(world, &format!("{SHOP}\nenv.{TOKEN} = 'mine'"));

    approve(world, shop(None));

    assert_eq!(world.state.app(&key("shop")).unwrap().deployment, None);
    assert_eq!(serving(world).spec.env[TOKEN], "mine");
}

#[test]
fn a_new_value_waits_for_a_running_deployment_and_for_a_stopped_app() {
    let world = &mut approved_world();
    start_deploy(world, "default", &format!("{SHOP}\nenv.A = '1'"), None).unwrap();
    approve(world, shop(None));
    assert_eq!(world.state.value_delivery(&key("shop")), Delivery::Waiting("it is being deployed".into()));
    settle(world);
    assert_eq!((token_version(&serving(world).spec), &*serving(world).spec.env["A"]), (Some(2), "1"));

    act(world, Action::SetStopped { app: key("shop"), stopped: true }).unwrap();
    approve(world, shop(None));
    settle(world);
    assert_eq!(world.state.value_delivery(&key("shop")), Delivery::Waiting("it is stopped".into()));

    act(world, Action::SetStopped { app: key("shop"), stopped: false }).unwrap();
    settle(world);
    assert_eq!(token_version(&serving(world).spec), Some(3));
}

#[test]
fn a_cancelled_rollout_of_values_is_not_repeated() {
    let world = &mut approved_world();
    approve(world, shop(None));

    act(world, Action::CancelDeployment { app: key("shop") }).unwrap();
    settle(world);

    assert_eq!(token_version(&serving(world).spec), Some(1));
    assert_eq!(world.state.value_delivery(&key("shop")), Delivery::Outdated);
}

#[test]
fn a_rollback_restores_the_code_but_not_replaced_or_revoked_values() {
    let world = &mut approved_world();
    deploy_shop(world, &format!("{SHOP}\nenv.A = '1'"));
    approve(world, shop(None));
    settle(world);
    let roll_back = |world: &mut World| {
        act(world, Action::Rollback { app: key("shop"), release: ReleaseNumber(1), force: false }).unwrap();
        settle(world);
        (token_version(&serving(world).spec), serving(world).spec.env.contains_key("A"))
    };

    assert_eq!(world.state.served_before(&key("shop")), Some(ReleaseNumber(1)));
    assert_eq!(roll_back(world), (Some(2), false));
    revoke(world);
    assert_eq!(roll_back(world), (None, false));
}

#[test]
fn rotations_do_not_displace_the_consumers_own_releases() {
    let world = &mut approved_world();
    deploy_shop(world, &format!("{SHOP}\nenv.A = '1'"));

    for _ in 0..60 {
        approve(world, shop(None));
        settle(world);
    }

    let kept: Vec<u64> = world.state.releases_of(&key("shop")).map(|release| release.number.0).collect();
    assert_eq!(kept, [1, 2, 60, 61, 62]);
    assert_eq!(world.state.served_before(&key("shop")), Some(ReleaseNumber(1)));
    assert_eq!(world.state.secret(&shop(None).secret("TOKEN")).unwrap().versions.len(), 4);
}

#[test]
fn a_new_app_inherits_nothing_from_a_removed_one_on_either_side() {
    let world = &mut approved_world();
    remove(world, billing("api"));
    start_deploy(world, "billing", "app = 'api'", None).unwrap();
    assert_eq!(world.state.dependency_request(&shop(None)).unwrap().status, Status::Revoked);
    assert!(!may_connect(world, "shop", "api"));

    approve(world, shop(None));
    remove(world, key("shop"));
    assert!(world.state.secrets.is_empty() && world.state.requests_by_app(&key("shop")).is_empty());
    assert!(start_deploy(world, "default", SHOP, None).is_err());
}

#[test]
fn a_removed_tenant_takes_its_requests_and_approvals_along() {
    let world = &mut world();
    deploy_shop(world, "app = 'shop'");
    let reverse = RequestKey { consumer: billing("later"), provider: key("shop"), environment: None };
    request(world, reverse.clone()).unwrap();
    approve(world, reverse);
    request(world, shop(None)).unwrap();

    remove(world, billing("api"));
    act(world, Action::ChangeTenant(TenantChange::Remove { tenant: billing("api").tenant })).unwrap();

    let left: Vec<&String> = world.state.settings.keys().filter(|key| key.contains("billing")).collect();
    assert_eq!(left, ["tenancy/removed/billing"], "only the name stays reserved");
    assert!(world.state.secrets.is_empty());
}

#[test]
fn neither_many_requests_nor_repeated_ones_flood_an_owner() {
    let world = &mut world();
    let of_app = |number: u32| RequestKey { consumer: key(&format!("app-{number}")), ..shop(None) };
    for number in 0..20 {
        request(world, of_app(number)).unwrap();
    }

    assert_eq!(request(world, of_app(0)), Ok(Reply::Unchanged));
    assert!(request(world, of_app(20)).unwrap_err().contains("are pending"));
    change(world, Change::Withdraw { key: of_app(0) }).unwrap();
    assert!(request(world, of_app(0)).unwrap_err().contains("an hour"));

    world.advance(Duration::from_secs(3600));
    request(world, of_app(0)).unwrap();
}
