//! Configs: setting them, merging them into releases, showing their origins, and rolling them out.

use crate::tests::World;
use nodectl_proto::v1;
use nodectl_proto::v1::config_client::ConfigClient;
use nodectl_proto::v1::config_key::Owner;
use nodectl_proto::v1::rolled_app::What;
use tonic::Code;
use tonic::transport::Channel;

fn of(owner: Owner) -> Option<v1::ConfigKey> {
    Some(v1::ConfigKey { tenant: String::new(), owner: Some(owner) })
}

fn app(name: &str) -> Option<v1::ConfigKey> {
    of(Owner::App(name.into()))
}

fn set(name: &str) -> Option<v1::ConfigKey> {
    of(Owner::Set(name.into()))
}

fn client(world: &World) -> ConfigClient<Channel> {
    ConfigClient::new(world.channel.clone())
}

fn change(key: Option<v1::ConfigKey>, pairs: &[(&str, &str)], deploy: bool) -> v1::ChangeConfigRequest {
    v1::ChangeConfigRequest {
        key,
        set: pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        roll: Some(v1::RollRequest { deploy, ..Default::default() }),
        ..Default::default()
    }
}

async fn changed(world: &World, request: v1::ChangeConfigRequest) -> v1::ChangeConfigReply {
    client(world).change(request).await.expect("changes").into_inner()
}

async fn shown(world: &World, key: Option<v1::ConfigKey>) -> v1::ShowConfigReply {
    client(world).show(v1::ShowConfigRequest { key }).await.expect("shows").into_inner()
}

fn lines(reply: &v1::ShowConfigReply) -> Vec<String> {
    let line = |v: &v1::ConfigValue| {
        let pending = if v.pending { ", pending" } else { "" };
        format!("{}={} ({}{pending})", v.variable, v.value, v.origin)
    };
    reply.values.iter().map(line).collect()
}

fn env(world: &World, name: &str, release: u64) -> Vec<(String, String)> {
    let state = world.store.state();
    let key = nodectl_scheduler::testing::key(name);
    let release = state.release(&key, nodectl_model::ids::ReleaseNumber(release)).expect("made");
    release.spec.env.clone().into_iter().collect()
}

fn pair(name: &str, value: &str) -> (String, String) {
    (name.into(), value.into())
}

const SHOP: &str = "app = \"shop\"\nconfig = [\"common\", \"eu\"]\n[env]\nB = \"env\"\n";

#[tokio::test]
async fn deploy_merges_config_layers_in_order_and_reports_overrides() {
    let world = World::new().await;
    let refused = world.deploy(SHOP).await.expect_err("no such sets");
    assert_eq!(
        (refused.code(), refused.message()),
        (
            Code::InvalidArgument,
            "nodectl.toml:2: \"config\" refers to the config set \"common\", which does \
             not exist: create it with `nodectl config set --set common KEY=VALUE`\n\
             nodectl.toml:2: \"config\" refers to the config set \"eu\", which does \
             not exist: create it with `nodectl config set --set eu KEY=VALUE`"
        )
    );
    assert!(world.store.state().apps.is_empty(), "nothing was changed");

    changed(&world, change(set("common"), &[("A", "common"), ("B", "common"), ("C", "common")], false)).await;
    let refused = world.deploy(&SHOP.replace("\"eu\"", "\"comon\"")).await.expect_err("mistyped");
    assert!(refused.message().ends_with("did you mean \"common\"?"), "{refused}");

    changed(&world, change(set("eu"), &[("C", "eu")], false)).await;
    let before = changed(&world, change(app("shop"), &[("A", "own")], true)).await;
    assert_eq!(before.apps.len(), 0, "there is no app to roll");

    let reply = world.deploy(SHOP).await.expect("deploys");
    for note in [
        "C: the config set eu overrides the config set common",
        "B: [env] in the manifest overrides the config set common",
        "A: the value set on the app overrides the config set common",
    ] {
        assert!(reply.notes.iter().any(|actual| actual == note), "{note}: {:?}", reply.notes);
    }

    assert_eq!(env(&world, "shop", 1), [pair("A", "own"), pair("B", "env"), pair("C", "eu")]);
    world.settle();
    let again = world.deploy(SHOP).await.expect("deploys");
    assert_eq!((again.release, again.reused), (1, true), "equal input, equal release");
}

#[tokio::test]
async fn app_config_change_creates_a_release_unless_deferred() {
    let world = World::new().await;
    world.deployed("app = \"shop\"\n[env]\nA = \"env\"\n[process.web]\nenv = { D = \"own\" }").await;
    let noted = changed(&world, change(app("shop"), &[("B", "1")], false)).await;
    assert_eq!(noted.apps[0].what, Some(What::Pending(true)));
    assert_eq!(lines(&shown(&world, app("shop")).await), ["A=env ([env])", "B=1 (config set, pending)"]);

    let reply = changed(&world, change(app("shop"), &[("A", "app"), ("D", "app")], true)).await;
    let Some(What::Started(started)) = &reply.apps[0].what else { panic!("{reply:?}") };
    assert_eq!(started.release, 2);
    assert_eq!(env(&world, "shop", 2), [pair("A", "app"), pair("B", "1"), pair("D", "app")]);

    let busy = client(&world).change(change(app("shop"), &[("A", "x")], true)).await.expect_err("it runs");
    assert!(busy.message().contains("--no-deploy"), "{busy}");
    let actual = shown(&world, app("shop")).await;
    assert_eq!(lines(&actual)[0], "A=app (config set)", "nothing was written");
    assert!(
        actual.notes.contains(&"A: the value set on the app overrides [env] in the manifest".to_owned()),
        "{:?}",
        actual.notes
    );
    assert!(actual.notes.contains(&"[process.web] overrides: D".to_owned()), "{:?}", actual.notes);
    world.settle();

    // Unsetting restores the first release's values, but creates a new release because the origins differ.
    let unset = v1::ChangeConfigRequest {
        unset: ["A", "B", "D"].map(String::from).into(),
        ..change(app("shop"), &[], true)
    };
    let reply = changed(&world, unset.clone()).await;
    let Some(What::Started(started)) = &reply.apps[0].what else { panic!("{reply:?}") };
    assert_eq!((started.release, started.reused), (3, false), "its origins are another's");

    world.settle();
    let missing = client(&world).change(unset).await.expect_err("unset already");
    assert_eq!(missing.code(), Code::NotFound);
}

#[tokio::test]
async fn config_set_change_rolls_out_selected_apps_and_explains_skips() {
    let world = World::new().await;
    changed(&world, change(set("common"), &[("A", "1")], false)).await;
    for name in ["blog", "shop", "wins"] {
        let env = if name == "wins" { "[env]\nA = \"mine\"" } else { "" };
        world.deployed(&format!("app = \"{name}\"\nconfig = [\"common\"]\n{env}")).await;
    }

    let roll = |only: &[&str], dry_run| v1::ChangeConfigRequest {
        roll: Some(v1::RollRequest {
            deploy: true,
            only: only.iter().map(|name| (*name).to_owned()).collect(),
            dry_run,
            ..Default::default()
        }),
        ..change(set("common"), &[("A", "2")], true)
    };

    let what = |reply: &v1::ChangeConfigReply| {
        let describe = |rolled: &v1::RolledApp| match &rolled.what {
            Some(What::Started(started)) => format!("{} v{}", rolled.app, started.release),
            Some(What::Skipped(reason)) => format!("{} {reason}", rolled.app),
            other => format!("{} {other:?}", rolled.app),
        };
        reply.apps.iter().map(describe).collect::<Vec<_>>()
    };

    let dry = changed(&world, roll(&[], true)).await;
    let stays = "wins is unchanged: v1 is not affected";
    assert_eq!(what(&dry), ["blog Some(Pending(true))", "shop Some(Pending(true))", stays]);
    assert_eq!(lines(&shown(&world, set("common")).await), ["A=1 (set common)"], "nothing was changed");

    let wrong = client(&world).change(roll(&["other"], false)).await.expect_err("names no such");
    assert!(wrong.message().contains("blog, shop, wins"), "{wrong}");
    let some = changed(&world, roll(&["shop"], false)).await;
    assert_eq!(what(&some), ["blog was not selected", "shop v2", "wins was not selected"]);

    world.settle();
    let rest = changed(&world, roll(&[], false)).await;
    assert!(!rest.changed, "it was so already");
    assert_eq!(what(&rest), ["blog v2", "shop is unchanged: v2 is not affected", stays]);

    world.settle();
    assert_eq!(env(&world, "blog", 2), [pair("A", "2")]);

    let history =
        client(&world).history(v1::ShowConfigRequest { key: set("common") }).await.expect("is kept");
    let history = history.into_inner().changes;
    assert_eq!((history.len(), history[0].number), (2, 2), "newest first");

    let sets = client(&world).list_sets(v1::ListConfigSetsRequest::default()).await.expect("lists");
    assert_eq!(sets.into_inner().sets[0].used_by, ["blog", "shop", "wins"]);
    let remove = v1::RemoveConfigSetRequest { set: "common".into(), ..Default::default() };
    let used = client(&world).remove_set(remove).await.expect_err("in use");
    assert!(used.message().contains("in use by blog, shop, wins"), "{used}");
}

#[tokio::test]
async fn config_change_builds_on_the_serving_release_not_the_failed_one() {
    let world = World::new().await;
    world.deployed("app = \"shop\"\n[env]\nA = \"good\"").await;
    world.deploy("app = \"shop\"\n[env]\nA = \"bad\"").await.expect("deploys");
    assert_eq!(shown(&world, app("shop")).await.release, Some(2), "what is being deployed");

    world.fail("shop");
    let actual = shown(&world, app("shop")).await;
    assert_eq!((actual.release, lines(&actual)), (Some(1), vec!["A=good ([env])".to_owned()]));

    let reply = changed(&world, change(app("shop"), &[("B", "1")], true)).await;
    let Some(What::Started(started)) = &reply.apps[0].what else { panic!("{reply:?}") };
    assert_eq!(env(&world, "shop", started.release), [pair("A", "good"), pair("B", "1")]);
}

#[tokio::test]
async fn undoing_a_variable_replaces_the_failed_release_that_has_it() {
    for manifest in ["app = \"shop\"", "app = \"shop\"\nconfig = [\"common\"]"] {
        let world = World::new().await;
        changed(&world, change(set("common"), &[], false)).await;
        world.deployed(manifest).await;
        changed(&world, change(app("shop"), &[("B", "bad")], true)).await;
        world.fail("shop");

        let unset = v1::ChangeConfigRequest { unset: vec!["B".into()], ..change(app("shop"), &[], true) };
        let reply = changed(&world, unset).await;
        let Some(What::Started(started)) = &reply.apps[0].what else { panic!("{reply:?}") };
        assert_eq!((started.release, started.reused), (1, true), "{manifest}");
        world.settle();
    }
}

#[tokio::test]
async fn change_that_affects_neither_release_keeps_a_failed_one() {
    let world = World::new().await;
    changed(&world, change(set("common"), &[("A", "1")], false)).await;
    let manifest = |value| format!("app = \"shop\"\nconfig = [\"common\"]\n[env]\nA = \"{value}\"");
    world.deployed(&manifest("good")).await;
    world.deploy(&manifest("bad")).await.expect("deploys");
    world.fail("shop");

    let reply = changed(&world, change(set("common"), &[("A", "2")], true)).await;
    assert_eq!(reply.apps[0].what, Some(What::Skipped("is unchanged: v1 is not affected".into())));
}

#[tokio::test]
async fn first_app_config_does_not_show_unchanged_manifest_variables_in_diff() {
    let world = World::new().await;
    world.deployed("app = \"shop\"\n[env]\nA = \"1\"\nB = \"1\"").await;
    changed(&world, change(app("shop"), &[("B", "1"), ("C", "1")], true)).await;
    world.settle();
    let compare = v1::CompareRequest { app: "shop".into(), from: Some(1), to: 2, ..Default::default() };
    let reply = world.apps().compare(compare).await.expect("compares").into_inner();
    let keys: Vec<&str> = reply.differences.iter().map(|difference| difference.key.as_str()).collect();
    assert_eq!(keys, ["env.B", "env.C"], "B comes from elsewhere now, A does not");
}

#[tokio::test]
async fn config_for_unknown_app_is_accepted_with_a_name_suggestion() {
    let world = World::new().await;
    world.deployed("app = \"shop\"").await;
    let reply = changed(&world, change(app("shpo"), &[("A", "1")], true)).await;
    assert_eq!(reply.notes, ["there is no app shpo: did you mean shop?"]);
    assert_eq!(changed(&world, change(app("shop"), &[("A", "1")], true)).await.notes.len(), 0);
    assert_eq!(changed(&world, change(app("another"), &[("A", "1")], true)).await.notes.len(), 0);
}

#[tokio::test]
async fn rollout_error_for_one_app_does_not_hide_other_results() {
    let world = World::new().await;
    changed(&world, change(set("common"), &[("A", "1")], false)).await;
    for name in ["blog", "shop"] {
        world.deployed(&format!("app = \"{name}\"\nconfig = [\"common\"]")).await;
    }

    world.store.fail_deploys_of("blog");
    let reply = changed(&world, change(set("common"), &[("A", "2")], true)).await;
    let [blog, shop] = &reply.apps[..] else { panic!("{reply:?}") };
    let Some(What::Refused(reason)) = &blog.what else { panic!("{blog:?}") };
    assert!(reason.contains("was not rolled out") && reason.contains("the disk is full"), "{reason}");
    assert!(matches!(&shop.what, Some(What::Started(started)) if started.release == 2), "{shop:?}");
}

#[tokio::test]
async fn release_diff_includes_variable_origin() {
    let world = World::new().await;
    changed(&world, change(set("common"), &[("A", "1")], false)).await;
    world.deployed("app = \"shop\"\nconfig = [\"common\"]").await;
    changed(&world, change(app("shop"), &[("A", "1")], true)).await;
    world.settle();

    let compare = v1::CompareRequest { app: "shop".into(), from: Some(1), to: 2, ..Default::default() };
    let reply = world.apps().compare(compare).await.expect("compares").into_inner();
    let [only] = &reply.differences[..] else { panic!("{reply:?}") };
    assert_eq!((only.key.as_str(), only.after.as_deref()), ("env.A", Some("…")));

    let origins = (only.before_origin.as_deref(), only.after_origin.as_deref());
    assert_eq!(origins, (Some("set common"), Some("config set")));
}

/// The new instance must start before the old one stops.
#[tokio::test]
async fn config_change_is_not_saved_if_its_release_is_unschedulable() {
    let world = World::new().await;
    world.deployed("app = \"big\"\n[process.web]\nmemory = \"40GB\"").await;
    world
        .deployed("app = \"shop\"\n[deploy]\nstrategy = \"bluegreen\"\n[process.web]\nmemory = \"20GB\"")
        .await;

    let wanted = |deploy| change(app("shop"), &[("A", "1")], deploy);
    let refused = client(&world).change(wanted(true)).await.expect_err("4 GB are free");
    let text = refused.message();
    assert!(text.contains("can't be placed") && text.contains("--no-deploy saves it"), "{text}");
    assert!(world.store.state().configs.is_empty(), "it was noted");

    changed(&world, wanted(false)).await;
    assert_eq!(world.store.state().configs.len(), 1);
}

#[tokio::test]
async fn rollback_restores_own_variables_and_names_shared_ones() {
    let world = World::new().await;
    changed(&world, change(set("common"), &[("SHARED", "old")], false)).await;
    world.deployed("app = \"shop\"\nconfig = [\"common\"]\n[process.web]\nport = 80\n").await;
    changed(&world, change(set("common"), &[("SHARED", "hush")], false)).await;
    changed(&world, change(app("shop"), &[("MODE", "hush")], true)).await;
    world.settle();

    let back = v1::RollbackRequest { app: "shop".into(), ..Default::default() };
    let notes = world.apps().rollback(back).await.expect("rolls back").into_inner().notes;
    assert!(notes[1].starts_with("warning: config rolled back too: MODE;"), "{notes:?}");
    assert_eq!(notes[2], "warning: the next release will change SHARED (set common)");
    world.settle();

    let notes = changed(&world, change(app("shop"), &[("OTHER", "1")], true)).await.notes;
    assert_eq!(notes, ["warning: compared with v1, this release also changes SHARED (set common)"]);
    assert_eq!(env(&world, "shop", 3), [pair("OTHER", "1"), pair("SHARED", "hush")]);

    let request = v1::AppRequest { app: "shop".into(), ..Default::default() };
    let releases = world.apps().releases(request).await.expect("lists").into_inner().releases;
    let changes: Vec<String> = releases.iter().map(|release| release.changes.join(", ")).collect();
    assert_eq!(changes, ["set OTHER, set SHARED", "set MODE, set SHARED", "first release"]);
}
