//! Creating, attaching, changing and removing databases, and the guards around them.

use super::{World, node_facts};
use nodectl_controller::vault::Vault;
use nodectl_model::app::AppSpec;
use nodectl_model::app::secret::SecretId;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::{Action, Command, NodeFacts};
use nodectl_model::database::roles::Phase;
use nodectl_model::database::{Change, Credential};
use nodectl_model::ids::{NodeId, NodeName, ReleaseNumber, TenantName};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::network::caller_of;
use nodectl_model::tenant::quota::Quota;
use nodectl_proto::v1::database_archives_client::DatabaseArchivesClient;
use nodectl_proto::v1::{self, databases_client::DatabasesClient};
use nodectl_scheduler::testing::key;
use std::time::Duration;
use tonic::Status;
use tonic::transport::Channel;

async fn world() -> World {
    let world = World::new().await;
    for (name, variable) in [
        ("postgres:19", "PG_VERSION=19.1-1.pgdg13+2"),
        ("postgres:19.2", "PG_VERSION=19.2-1.pgdg13+1"),
        ("postgres:17", "PG_VERSION=17.6-1.pgdg13+1"),
        ("valkey/valkey:9", "VALKEY_VERSION=9.0.0"),
    ] {
        world.name_image(name, &world.host.add_image_with_variable(variable));
    }
    world
}

fn add_nodes(world: &World) {
    for number in [2, 3] {
        let name = NodeName::new(&format!("node-{number}")).unwrap();
        let facts =
            NodeFacts { id: NodeId(number), name, raft_id: None, version: String::new(), ..node_facts() };
        world.propose(Action::RegisterNode(facts));
    }
}

fn databases(world: &World) -> DatabasesClient<Channel> {
    DatabasesClient::new(world.channel.clone())
}

fn creating(engine: &str, name: &str) -> v1::CreateDatabaseRequest {
    v1::CreateDatabaseRequest { engine: engine.into(), name: name.into(), ..Default::default() }
}

async fn create(world: &World, engine: &str, name: &str) -> v1::DatabaseStatus {
    let reply = databases(world).create(creating(engine, name)).await.unwrap().into_inner();
    world.settle();
    reply.database.unwrap()
}

fn attaching(name: &str, variable: &str) -> v1::AttachDatabaseRequest {
    v1::AttachDatabaseRequest {
        name: name.into(),
        app: "shop".into(),
        variable: variable.into(),
        roll: Some(v1::RollRequest { deploy: true, ..Default::default() }),
        ..Default::default()
    }
}

fn removing(name: &str) -> v1::RemoveDatabaseRequest {
    v1::RemoveDatabaseRequest { name: name.into(), ..Default::default() }
}

fn updating(name: &str) -> v1::UpdateDatabaseRequest {
    v1::UpdateDatabaseRequest { name: name.into(), ..Default::default() }
}

fn spec(world: &World, name: &str) -> AppSpec {
    let state = world.store.state();
    AppSpec::clone(&state.base_release(state.app(&key(name)).unwrap()).unwrap().spec)
}

/// The value of a secret variable of the app `shop`.
fn variable(world: &World, name: &str) -> Option<String> {
    let secret = spec(world, "shop").secrets.remove(name)?;
    let id = SecretId { tenant: TenantName::default_tenant(), name: secret.name };
    let value = Vault::new(nodectl_pki::ClusterKey([7; 32])).open(&world.store.state(), &id, secret.version);
    value.unwrap().as_variable().map(str::to_owned)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, part: &str) {
    let status = result.unwrap_err();
    assert!(status.message().contains(part), "{status:?}");
}

#[tokio::test]
async fn database_gets_three_members_where_there_are_three_nodes() {
    let world = world().await;
    assert_eq!(create(&world, "postgres", "small").await.wanted_members, 1);
    let three = v1::CreateDatabaseRequest { members: Some(3), ..creating("postgres", "main") };
    assert_refused(databases(&world).create(three).await, "a node of its own");

    add_nodes(&world);
    let status = create(&world, "postgres", "main").await;
    assert_eq!((status.wanted_members, status.version.as_str()), (3, "19.1"));
    assert_eq!(create(&world, "valkey", "cache").await.wanted_members, 3);

    let state = world.store.state();
    let nodes: std::collections::BTreeSet<_> = state.instances_of(&key("main")).map(|it| it.node).collect();
    assert_eq!(nodes.len(), 3);

    let (view, mut snapshot) = (crate::Store::view(&*world.store), Vec::new());
    nodectl_raft::write_view(&mut snapshot, &view).unwrap();
    assert_eq!(nodectl_raft::read_view(&snapshot[..]).unwrap().state.databases, view.state.databases);
}

#[tokio::test]
async fn refused_creation_leaves_nothing_behind() {
    let world = world().await;
    world.deployed("app = 'shop'").await;
    let tenant = TenantName::default_tenant();
    let quota = Quota { memory_bytes: Some(400_000_000), ..Quota::default() };
    world.propose(Action::ChangeTenant(TenantChange::SetQuota { tenant, quota }));

    let main = creating("postgres", "main");
    for (request, cause) in [
        (main.clone(), "quota"),
        (creating("mysql", "main"), "postgres or valkey"),
        (creating("postgres", "shop"), "an app is named shop"),
        (v1::CreateDatabaseRequest { members: Some(2), ..main.clone() }, "1 or 3"),
        (v1::CreateDatabaseRequest { image: "shop".into(), ..main.clone() }, "not a postgres image"),
        (v1::CreateDatabaseRequest { memory_bytes: Some(1_000_000), ..main.clone() }, "at least 128 MB"),
        (v1::CreateDatabaseRequest { reuse_volumes: true, ..main.clone() }, "no volumes"),
    ] {
        assert_refused(databases(&world).create(request).await, cause);
    }

    let state = world.store.state();
    assert!(state.databases.is_empty() && state.secrets.is_empty() && state.app(&key("main")).is_none());
}

#[tokio::test]
async fn attachment_precedes_the_first_deploy_and_outlives_manifests() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    databases(&world).attach(attaching("main", "")).await.unwrap();

    for manifest in ["app = 'shop'", "app = 'shop'\nenv.A = '1'"] {
        world.deployed(manifest).await;
        let url = variable(&world, "DATABASE_URL").unwrap();
        let password = url.strip_prefix("postgresql://app:").unwrap();
        assert_eq!(password.strip_suffix("@main.internal:5432/app?sslmode=disable").unwrap().len(), 32);
    }
    assert!(caller_of(&key("shop"), &spec(&world, "shop").network).depends_on.contains(&key("main")));
    assert_refused(databases(&world).remove(removing("main")).await, "attached to shop");

    databases(&world).detach(attaching("main", "")).await.unwrap();
    world.settle();
    assert_eq!(variable(&world, "DATABASE_URL"), None);
    assert_eq!(spec(&world, "shop").env["A"], "1");
}

#[tokio::test]
async fn import_keeps_an_attached_database_and_setting_its_variable_warns() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    world.deployed("app = 'shop'\ndatabases = ['main']").await;
    let file = [("DATABASE_URL", "postgres://localhost/dev"), ("MODE", "1")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let roll = Some(v1::RollRequest { deploy: true, ..Default::default() });

    let request = v1::SetAppSecretRequest {
        app: "shop".into(),
        variables: file.clone().into(),
        roll: roll.clone(),
        ..Default::default()
    };
    let reply = v1::edits_client::EditsClient::new(world.channel.clone()).set_secret(request).await.unwrap();
    assert_eq!(reply.into_inner().changed_variables, ["MODE"]);
    world.settle();

    for (is_import, warning) in [(true, "skipping DATABASE_URL"), (false, "replaces that of database main")] {
        assert!(variable(&world, "DATABASE_URL").unwrap().contains("@main.internal"));
        let key = Some(v1::ConfigKey {
            tenant: String::new(),
            owner: Some(v1::config_key::Owner::App("shop".into())),
        });
        let request = v1::ChangeConfigRequest {
            key,
            set: file.clone().into(),
            roll: roll.clone(),
            is_import,
            ..Default::default()
        };
        let reply =
            v1::config_client::ConfigClient::new(world.channel.clone()).change(request).await.unwrap();
        assert!(reply.into_inner().notes.concat().contains(warning), "{warning}");
        world.settle();
    }
}

#[tokio::test]
async fn new_password_needs_consent_if_an_attached_app_has_its_own_copy() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    world.deployed("app = 'shop'\ndatabases = ['main']").await;
    let url = variable(&world, "DATABASE_URL").unwrap();
    let request = v1::SetAppSecretRequest {
        app: "shop".into(),
        variable: "REPORTS_URL".into(),
        value: format!("{url}&application_name=reports").into(),
        roll: Some(v1::RollRequest { deploy: true, ..Default::default() }),
        ..Default::default()
    };
    v1::edits_client::EditsClient::new(world.channel.clone()).set_secret(request).await.unwrap();
    world.settle();

    let request = v1::ChangeDatabasePasswordRequest { name: "main".into(), ..Default::default() };
    let mut admin = v1::database_admin_client::DatabaseAdminClient::new(world.channel.clone());
    assert_refused(admin.change_password(request).await, "the password of main in REPORTS_URL, and");
}

#[tokio::test]
async fn manifest_names_databases_and_their_variables() {
    let world = world().await;
    for (engine, name) in [("postgres", "main"), ("postgres", "stats"), ("valkey", "cache")] {
        create(&world, engine, name).await;
    }

    assert_refused(world.deploy("app = 'shop'\ndatabases = ['mian']").await, "nodectl.toml:2");
    assert_refused(
        world.deploy("app = 'shop'\ndatabases = ['main', 'stats']").await,
        "both set DATABASE_URL",
    );
    world.deployed("app = 'shop'\ndatabases = ['main', 'cache']").await;
    assert!(variable(&world, "REDIS_URL").unwrap().ends_with("@cache.internal:6379"));

    assert_refused(databases(&world).attach(attaching("stats", "")).await, "from database main");
    assert_refused(databases(&world).detach(attaching("main", "")).await, "the manifest of app shop");

    world.deployed("app = 'shop'\nenv.OWN = 'x'\n[databases]\nSTATS_URL = 'stats'").await;
    assert!(variable(&world, "STATS_URL").unwrap().contains("@stats.internal"));
    assert_eq!(variable(&world, "DATABASE_URL"), None);
    assert_refused(databases(&world).attach(attaching("main", "OWN")).await, "from [env]");
}

#[tokio::test]
async fn rollback_keeps_the_present_attachments() {
    let world = world().await;
    let roll_back = async |release| {
        let request = v1::RollbackRequest { app: "shop".into(), release, ..Default::default() };
        let reply = world.apps().rollback(request).await;
        world.settle();
        reply
    };
    create(&world, "postgres", "main").await;
    create(&world, "postgres", "restored").await;
    world.deployed("app = 'shop'\nenv.CODE = '1'").await;
    databases(&world).attach(attaching("main", "")).await.unwrap();
    world.settle();
    assert_refused(roll_back(None).await, "only in edits or databases");
    world.deployed("app = 'shop'\nenv.CODE = '2'").await;

    roll_back(Some(1)).await.unwrap();
    assert_eq!(spec(&world, "shop").env["CODE"], "1");
    assert!(variable(&world, "DATABASE_URL").unwrap().contains("@main.internal"));
    assert!(caller_of(&key("shop"), &spec(&world, "shop").network).depends_on.contains(&key("main")));

    databases(&world).detach(attaching("main", "")).await.unwrap();
    world.settle();
    databases(&world).attach(attaching("restored", "OTHER_URL")).await.unwrap();
    world.settle();
    roll_back(Some(3)).await.unwrap();
    assert_eq!(spec(&world, "shop").env["CODE"], "2");
    assert_eq!(variable(&world, "DATABASE_URL"), None);
    assert!(variable(&world, "OTHER_URL").unwrap().contains("@restored.internal"));
    assert!(!caller_of(&key("shop"), &spec(&world, "shop").network).depends_on.contains(&key("main")));
}

#[tokio::test]
async fn minor_upgrade_rolls_and_growth_restarts_nothing() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    add_nodes(&world);
    let to_image = |image: &str| v1::UpdateDatabaseRequest { image: Some(image.into()), ..updating("main") };
    let to_members = |members| v1::UpdateDatabaseRequest { members: Some(members), ..updating("main") };

    let grown = databases(&world).update(to_members(3)).await.unwrap().into_inner();
    assert_eq!((grown.changed, grown.deployment), (true, 0));
    assert!(!databases(&world).update(to_image("postgres:19")).await.unwrap().into_inner().changed);
    assert_refused(databases(&world).update(to_members(1)).await, "no running primary");
    assert_refused(databases(&world).update(to_image("postgres:17")).await, "--into NEW");

    let request = v1::UpdateDatabaseRequest { memory_bytes: Some(1 << 30), ..to_image("postgres:19.2") };
    let upgraded = databases(&world).update(request).await.unwrap().into_inner();
    assert_ne!(upgraded.deployment, 0);
    assert_eq!(upgraded.database.unwrap().version, "19.2");
    assert!(format!("{:?}", spec(&world, "main")).contains("shared_buffers = 256MB"));
}

#[tokio::test]
async fn app_and_volume_commands_cannot_harm_a_database() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    assert_refused(world.deploy("app = 'main'").await, "managed database");

    let (app, before) = (key("main"), world.store.state());
    let url = before.database(&app).unwrap().secret(Credential::Url);
    let selection = Selection { app: app.clone(), name: "data".into(), slot: None, id: None };
    let on_volumes = |change| Action::Maintain(Maintenance::ChangeVolumes(change));
    let record = before.volume(&app, "data", 1).unwrap().as_ref().clone();
    for action in [
        Action::Rollback { app: app.clone(), release: ReleaseNumber(1), force: true },
        Action::Scale { app: app.clone(), counts: Default::default() },
        Action::RemoveApp { app: app.clone(), volumes: false },
        Action::RemoveSecret { id: SecretId { tenant: app.tenant.clone(), name: url } },
        Action::RemoveVolume { app: app.clone(), name: "data".into(), slot: None },
        on_volumes(VolumeChange::PurgeApp(app.clone())),
        on_volumes(VolumeChange::Reset(selection)),
        on_volumes(VolumeChange::Restore(vec![record])),
    ] {
        let refusal = world.store.apply("test", action.clone()).unwrap_err().to_string();
        assert!(refusal.contains("database"), "{action:?}: {refusal}");
    }
}

#[tokio::test]
async fn removed_database_leaves_only_its_trash_and_can_be_brought_back() {
    let world = world().await;
    create(&world, "valkey", "cache").await;
    databases(&world).remove(removing("cache")).await.unwrap();
    world.plan();
    for instance in world.store.state().instances() {
        world.report(instance, nodectl_model::instance::Phase::Stopped, false, "");
    }
    world.plan();

    let state = world.store.state();
    assert!(state.databases.is_empty() && state.secrets.is_empty() && state.apps.is_empty());
    let selection = Selection { app: key("cache"), name: "data".into(), slot: None, id: None };
    world.propose(Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Undelete {
        selection,
        replace: false,
    })));

    assert_refused(databases(&world).create(creating("valkey", "cache")).await, "--reuse-volumes");
    let reusing = v1::CreateDatabaseRequest { reuse_volumes: true, ..creating("valkey", "cache") };
    databases(&world).create(reusing).await.unwrap();
}

#[tokio::test]
async fn old_release_starts_with_the_present_password_and_without_a_detached_database() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    databases(&world).attach(attaching("main", "")).await.unwrap();
    world.deployed("app = 'shop'").await;

    let instance = world.store.state().instances_of(&key("shop")).next().unwrap().clone();
    let mut projections = nodectl_model::project::shared::Shared::of(&world.store.state());
    let mut assigned_url = || {
        let state = world.store.state();
        projections.follow(&state);
        let assigned = &projections.assigned(instance.node).unwrap().instances;
        let (id, version) =
            assigned.iter().find(|it| it.instance.id == instance.id).unwrap().secrets().next()?;
        let value = Vault::new(nodectl_pki::ClusterKey([7; 32])).open(&state, &id, version).unwrap();
        value.as_variable().map(str::to_owned)
    };

    // The rollout that this starts does not advance.
    let password = "a".repeat(32);
    let login = Some(v1::DatabaseLogin { user: "app".into(), password: password.clone() });
    let request = v1::SetDatabaseLoginRequest { name: "main".into(), login, ..Default::default() };
    databases(&world).set_login(request).await.unwrap();
    assert_eq!(
        assigned_url(),
        Some(format!("postgresql://app:{password}@main.internal:5432/app?sslmode=disable"))
    );

    let roll = Some(v1::RollRequest::default());
    databases(&world).detach(v1::AttachDatabaseRequest { roll, ..attaching("main", "") }).await.unwrap();
    assert_eq!(assigned_url(), None);
}

#[tokio::test]
async fn replacing_an_attached_database_takes_one_release_or_changes_nothing() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    create(&world, "postgres", "next").await;
    world.deployed("app = 'shop'").await;
    databases(&world).attach(attaching("main", "")).await.unwrap();
    let attached = || {
        let state = world.store.state();
        ["main", "next"].map(|name| state.database(&key(name)).unwrap().attachments.len())
    };
    let replacing = || v1::AttachDatabaseRequest { replace: true, ..attaching("next", "") };

    let refusal = databases(&world).attach(replacing()).await.unwrap_err();
    assert!(refusal.message().contains("is being deployed"), "{refusal}");
    world.settle();
    let refusal = databases(&world).attach(attaching("next", "")).await.unwrap_err();
    assert!(refusal.message().contains("already gets DATABASE_URL"), "{refusal}");
    assert_eq!(attached(), [1, 0]);

    let reply = databases(&world).attach(replacing()).await.unwrap().into_inner();
    assert_eq!(reply.notes, ["it replaces database main, which is detached"]);
    assert_eq!(attached(), [0, 1]);
    assert_eq!(world.store.state().app(&key("shop")).unwrap().target, Some(ReleaseNumber(3)));
}

#[tokio::test]
async fn single_valkey_stays_a_plain_server_until_it_is_resized() {
    let world = world().await;
    create(&world, "valkey", "cache").await;
    add_nodes(&world);
    let is_supervised = || spec(&world, "cache").processes.values().all(|process| process.has_supervisor());
    let findings = || {
        let state = world.store.state();
        crate::public::failover::single_member::check(&state, state.app(&key("cache")).unwrap())
    };
    assert!(!is_supervised());
    assert!(findings()[0].sentence().contains("would cost all its data, which has no backup"));

    let three = v1::UpdateDatabaseRequest { members: Some(3), ..updating("cache") };
    let reply = databases(&world).update(three).await.unwrap().into_inner();
    assert!(reply.notes.contains(&"cache is unavailable while its member restarts".to_owned()), "{reply:?}");
    assert!(is_supervised() && findings().is_empty());

    let state = world.store.state();
    let roles = &state.database(&key("cache")).unwrap().roles;
    assert_eq!((roles.phase, roles.primary.map(|it| it.slot)), (Phase::Creating, Some(1)));
}

#[tokio::test]
async fn status_of_an_app_warns_of_its_valkey_with_one_member() {
    let world = world().await;
    create(&world, "valkey", "cache").await;
    add_nodes(&world);
    world.deployed("app = 'shop'\ndatabases = ['cache']").await;
    world.deployed("app = 'blog'").await;

    for (app, expected) in [("shop", 1), ("cache", 1), ("blog", 0)] {
        let request = v1::StatusRequest { target: app.into(), ..Default::default() };
        let mut client = v1::apps_client::AppsClient::new(world.channel.clone());
        let mut replies = client.status(request).await.unwrap().into_inner();
        let warnings = replies.message().await.unwrap().unwrap().apps.remove(0).warnings;
        let count = warnings.iter().filter(|it| it.starts_with("database cache has one member")).count();
        assert_eq!(count, expected, "{app}: {warnings:?}");
    }
}

#[tokio::test]
async fn members_of_a_valkey_follow_a_restored_volume_and_none_can_be_reset() {
    let world = world().await;
    add_nodes(&world);
    create(&world, "valkey", "cache").await;
    let change = |change| Action::Maintain(Maintenance::ChangeVolumes(change));

    let mut state = world.store.state();
    let selection = Selection { app: key("cache"), name: "data".into(), slot: None, id: None };
    let reset = Command::new(state.now, "test", change(VolumeChange::Reset(selection)));
    let refusal = state.apply(state.index + 1, &reset).0.into_result().unwrap_err();
    assert!(refusal.to_string().contains("belong to the members of a database"), "{refusal}");

    let second = VolumeRecord::clone(state.volume(&key("cache"), "data", 2).unwrap());
    let created_at = second.created_at.saturating_add(Duration::from_secs(1));
    world.propose(change(VolumeChange::Restore(vec![VolumeRecord { created_at, ..second }])));

    let state = world.store.state();
    let roles = &state.database(&key("cache")).unwrap().roles;
    assert_eq!((roles.phase, roles.primary.map(|it| it.slot)), (Phase::Creating, Some(2)));
    let backed_up = nodectl_controller::backups::series::subjects(&state);
    let slots: Vec<u32> = backed_up.iter().filter_map(|subject| Some(subject.volume()?.slot)).collect();
    assert_eq!(slots, [2]);
}

/// Stands in for the leader's loop, until `call` has ended.
async fn with_own_databases_provided<T>(world: &World, call: impl Future<Output = T>) -> T {
    let provide = async {
        loop {
            let server = world.store.state().database(&key("main")).unwrap().clone();
            if server.own.is_pending() {
                let id = server.id.clone();
                let change =
                    Change::ProvideOwn { id, revision: server.own.revision, problems: Default::default() };
                world.propose(change.of(&server.key, Vec::new()));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        reply = Box::pin(call) => reply,
        () = provide => unreachable!("it never ends"),
    }
}

#[tokio::test]
async fn app_gets_only_the_url_of_its_own_database() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    create(&world, "valkey", "cache").await;
    with_own_databases_provided(&world, world.deployed("app = 'shop'\ndatabases = ['main/orders']")).await;

    let url = variable(&world, "DATABASE_URL").unwrap();
    assert!(
        url.starts_with("postgresql://orders:")
            && url.ends_with("@main.internal:5432/orders?sslmode=disable"),
        "{url}"
    );
    assert_eq!(spec(&world, "shop").all_secrets().len(), 1);

    let mut client = databases(&world);
    assert_refused(
        client.attach(attaching("main", "")).await,
        "already gets DATABASE_URL from database main/orders",
    );
    assert_refused(client.attach(attaching("main/other", "")).await, "already gets DATABASE_URL");
    assert_refused(client.attach(attaching("cache/other", "")).await, "only Postgres");
    assert_refused(client.attach(attaching("main/postgres", "")).await, "reserved");
    assert_refused(client.remove(removing("main/orders")).await, "is attached to shop");
    assert_eq!(world.store.state().database(&key("main")).unwrap().own.databases.len(), 1);

    with_own_databases_provided(&world, client.attach(attaching("main/stats", "STATS_URL"))).await.unwrap();
    world.settle();
    assert!(variable(&world, "STATS_URL").unwrap().starts_with("postgresql://stats:"));
    assert_refused(client.attach(attaching("main", "STATS_URL")).await, "add --replace");
}

#[tokio::test]
async fn masked_fork_starts_without_data_and_masks_previews_only_once_it_has_succeeded() {
    let world = world().await;
    create(&world, "postgres", "main").await;
    let mut archives = DatabaseArchivesClient::new(world.channel.clone());
    let forking = |new: &str, mask: &str| v1::CopyDatabaseRequest {
        name: "main".into(),
        new_name: new.into(),
        mask: Some(mask.into()),
        ..Default::default()
    };
    let preview_mask = || {
        let mask = world.store.state().database(&key("main")).unwrap().masks.previews.clone();
        mask.map(|mask| mask.sql().to_owned())
    };
    let fill = |name: &str, problem: Option<&str>| {
        let id = world.store.state().database(&key(name)).unwrap().id.clone();
        world.propose(Change::Fill { id, problem: problem.map(str::to_owned) }.of(&key(name), Vec::new()));
    };

    assert_refused(archives.fork(forking("staging", "")).await, "no statement");
    archives.fork(forking("staging", "TRUNCATE a;")).await.unwrap();
    world.advance();
    assert_eq!(world.store.state().instances_of(&key("staging")).count(), 0);
    fill("staging", Some("the mask failed"));
    assert_eq!(preview_mask(), None);
    fill("staging", None);
    assert_eq!(preview_mask().as_deref(), Some("TRUNCATE a;"));

    archives.fork(forking("reports", "TRUNCATE b;")).await.unwrap();
    fill("reports", None);
    assert_eq!(preview_mask().as_deref(), Some("TRUNCATE a;"));
}
