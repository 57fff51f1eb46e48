//! The model's rules for config changes.

use crate::testing::{World, key};
use nodectl_model::app::AppSpec;
use nodectl_model::app::config::{Config, ConfigKey, Origin};
use nodectl_model::command::Action;
use nodectl_model::command::Command;
use nodectl_model::command::{Rejection, Reply};
use nodectl_model::ids::{ConfigSetName, TenantName};
use nodectl_model::{Configured, SETS_MAX};
use std::collections::BTreeMap;
use std::sync::Arc;

fn act(world: &mut World, action: Action) -> Result<Reply, Rejection> {
    let command = Command::new(world.now, "ann", action);
    let index = world.state.index + 1;
    world.state.apply(index, &command).0.into_result()
}

fn set(name: &str) -> ConfigKey {
    ConfigKey::of_set(&TenantName::default_tenant(), &ConfigSetName::new(name).unwrap())
}

fn values(pairs: &[(&str, Option<&str>)]) -> BTreeMap<String, Option<String>> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned))).collect()
}

fn change(world: &mut World, key: ConfigKey, pairs: &[(&str, Option<&str>)]) -> Result<Reply, Rejection> {
    act(world, Action::SetConfig { key, values: values(pairs) })
}

fn spec(sets: &[&str], env: &[(&str, &str)]) -> AppSpec {
    let env: BTreeMap<String, String> =
        env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let sets: Vec<_> = sets.iter().map(|name| ConfigSetName::new(name).unwrap()).collect();
    let config = (!sets.is_empty()).then(|| Config { sets, manifest: env.clone(), ..Config::default() });
    AppSpec { env, config, ..AppSpec::default() }
}

fn deploy(world: &mut World, configured: Configured) -> Result<Reply, Rejection> {
    let image = nodectl_model::ids::Digest::new(&format!("sha256:{:064x}", 1)).unwrap();
    act(
        world,
        Action::Deploy {
            app: key("shop"),
            image,
            image_name: "shop".into(),
            hash: format!("{:?}", configured.spec),
            spec: Arc::new(configured.spec),
            force: true,
            reset_scale: false,
            reads: configured.reads,
        },
    )
}

#[test]
fn spec_is_unchanged_without_config() {
    let world = World::new();
    let plain = spec(&[], &[("A", "1")]);
    let configured = world.state.configure(&key("shop"), &plain).unwrap();
    assert_eq!(configured.spec, plain);
    assert_eq!(configured.reads, [(ConfigKey::of_app(&key("shop")), 0)].into(), "that there is none");
}

#[test]
fn emptied_config_does_not_change_a_release_from_before_it() {
    let mut world = World::new();
    let (app, manifest) = (key("shop"), spec(&[], &[("A", "1")]));
    let first = world.state.configure(&app, &manifest).unwrap();
    deploy(&mut world, first).unwrap();

    // A rollback, or a change that fails, leaves the same state.
    change(&mut world, ConfigKey::of_app(&app), &[("B", Some("2"))]).unwrap();
    change(&mut world, ConfigKey::of_app(&app), &[("B", None)]).unwrap();
    assert_eq!(world.state.configure(&app, &manifest).unwrap().spec, manifest);
}

#[test]
fn release_from_an_emptied_config_is_unchanged_with_or_without_that_config() {
    let (app, manifest) = (key("shop"), spec(&[], &[("A", "1")]));
    let origins = [("A".to_owned(), Origin::Manifest)].into();
    let config = Config { manifest: manifest.env.clone(), origins, ..Config::default() };
    let released = AppSpec { config: Some(config), ..manifest.clone() };

    // A project's restore brings back the release, but no empty config.
    let mut world = World::new();
    let restored = Configured { spec: released.clone(), ..world.state.configure(&app, &manifest).unwrap() };
    deploy(&mut world, restored).unwrap();
    assert_eq!(world.state.configure(&app, &manifest).unwrap().spec, released);

    change(&mut world, ConfigKey::of_app(&app), &[("B", Some("2"))]).unwrap();
    change(&mut world, ConfigKey::of_app(&app), &[("B", None)]).unwrap();
    assert_eq!(world.state.configure(&app, &manifest).unwrap().spec, released);
}

#[test]
fn manifest_that_drops_its_set_records_no_origins() {
    let mut world = World::new();
    let (app, manifest) = (key("shop"), spec(&[], &[("A", "1")]));
    change(&mut world, set("common"), &[]).unwrap();
    let with_set = world.state.configure(&app, &spec(&["common"], &[("A", "1")])).unwrap();
    deploy(&mut world, with_set).unwrap();

    assert_eq!(world.state.configure(&app, &manifest).unwrap().spec, manifest);
}

#[test]
fn remerge_starts_from_the_original_manifest_values() {
    let mut world = World::new();
    let app = key("shop");
    change(&mut world, set("common"), &[("A", Some("set")), ("B", Some("set"))]).unwrap();

    let first = world.state.configure(&app, &spec(&["common"], &[("B", "env")])).unwrap();
    assert_eq!(first.spec.env["B"], "env");
    assert_eq!(first.spec.origin("A").to_string(), "set common");

    change(&mut world, ConfigKey::of_app(&app), &[("B", Some("app")), ("C", Some("app"))]).unwrap();
    change(&mut world, set("common"), &[("A", None)]).unwrap();
    let second = world.state.configure(&app, &first.spec).unwrap();
    assert_eq!(second.spec.env.keys().collect::<Vec<_>>(), ["B", "C"], "what the set has lost is gone");
    assert_eq!(second.spec.env["B"], "app");

    change(&mut world, ConfigKey::of_app(&app), &[("B", None), ("C", None)]).unwrap();
    let third = world.state.configure(&app, &second.spec).unwrap();
    assert_eq!(third.spec.env["B"], "env", "the manifest's own is not lost below");
}

#[test]
fn deploy_is_rejected_if_config_changed_since_the_merge() {
    let mut world = World::new();
    let app = key("shop");
    change(&mut world, set("common"), &[("A", Some("1"))]).unwrap();

    let merged = world.state.configure(&app, &spec(&["common"], &[])).unwrap();
    for moves in [set("common"), ConfigKey::of_app(&app)] {
        let state = world.state.clone();
        let mut world = World::new();
        world.state = state;
        change(&mut world, moves, &[("A", Some("2"))]).unwrap();
        let refused = deploy(&mut world, merged.clone()).expect_err("it has moved").to_string();
        assert!(refused.contains("deploy again"), "{refused}");
        assert_eq!(world.state.apps.len(), 0);
    }

    // An app's first config is created concurrently with its deploy.
    let plain = world.state.configure(&app, &spec(&[], &[("A", "1")])).unwrap();
    let mut beside = World::new();
    change(&mut beside, ConfigKey::of_app(&app), &[("B", Some("2"))]).unwrap();
    let refused = deploy(&mut beside, plain).expect_err("it would lack B").to_string();
    assert!(refused.contains("deploy again"), "{refused}");

    deploy(&mut world, merged).expect("nothing has moved");
    assert_eq!(world.state.apps_with_set(&app.tenant, &ConfigSetName::new("common").unwrap()), [app]);
}

#[test]
fn set_in_use_cannot_be_removed_and_app_removal_deletes_its_config() {
    let mut world = World::new();
    let app = key("shop");
    change(&mut world, set("common"), &[]).expect("an empty set is one");
    change(&mut world, ConfigKey::of_app(&app), &[("A", Some("1"))]).unwrap();

    let merged = world.state.configure(&app, &spec(&["common"], &[])).unwrap();
    deploy(&mut world, merged).unwrap();
    let remove = || Action::RemoveConfigSet {
        tenant: TenantName::default_tenant(),
        set: ConfigSetName::new("common").unwrap(),
    };
    let refused = act(&mut world, remove()).expect_err("in use").to_string();
    assert!(refused.contains("in use by shop"), "{refused}");

    act(&mut world, Action::RemoveApp { app: app.clone(), volumes: false }).unwrap();
    let kind = nodectl_model::command::ChangeKind::ForgetApp { app: app.clone() };
    let changes = vec![nodectl_model::command::Change { expects: Vec::new(), kind }];
    act(&mut world, Action::Apply { term: 1, changes }).unwrap();
    assert!(world.state.config(&ConfigKey::of_app(&app)).is_none());

    act(&mut world, remove()).expect("nobody names it");
    assert!(matches!(act(&mut world, remove()), Err(Rejection::NotFound(_))));
    assert!(world.state.configs.is_empty());
}

#[test]
fn config_of_undeployed_app_counts_toward_the_limit_until_emptied() {
    let mut world = World::new();
    let own = |name: &str| ConfigKey::of_app(&key(name));
    for n in 0..SETS_MAX {
        change(&mut world, own(&format!("app-{n}")), &[("A", Some("1"))]).unwrap();
    }

    let refused = change(&mut world, own("shpo"), &[("A", Some("1"))]).expect_err("full").to_string();
    assert!(refused.contains("configs of undeployed apps"), "{refused}");
    change(&mut world, set("common"), &[]).expect_err("sets count too");
    change(&mut world, own("app-0"), &[("A", Some("2"))]).expect("it is there");
    change(&mut world, own("app-0"), &[("A", None)]).unwrap();
    assert!(world.state.config(&own("app-0")).is_none(), "nothing is left of it");
    change(&mut world, own("shpo"), &[("A", Some("1"))]).expect("one has gone");
}

#[test]
fn config_history_records_author_and_previous_value() {
    let mut world = World::new();
    change(&mut world, set("common"), &[("A", Some("1"))]).unwrap();
    assert_eq!(change(&mut world, set("common"), &[("A", Some("1"))]), Ok(Reply::Unchanged));

    change(&mut world, set("common"), &[("A", Some("2")), ("B", Some("1"))]).unwrap();
    let record = world.state.config(&set("common")).unwrap();
    let last = record.history.back().unwrap();
    assert_eq!((record.number, last.by.as_str(), last.changes.len()), (2, "ann", 2));
    assert_eq!(last.changes["A"].before.as_deref(), Some("1"));

    let refused = change(&mut world, set("common"), &[("PORT", Some("1"))]).expect_err("not for it");
    assert!(matches!(refused, Rejection::Invalid(_)));
}
