//! A removed app's own secrets stay as long as its data.

use crate::testing::{World, key};
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::secret::{Ciphertext, DataKey, Sealed, SecretId, SecretRef};
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::features::{LEVEL_7, LEVEL_8};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::SecretName;
use nodectl_model::manifest;
use nodectl_model::resources::Resources;
use std::time::Duration;

const VOLUME: &str = "volumes = ['data:/data']";
const CATALOGUE: &str = "backup/catalogue/volumes/default/shop/data.1/0000";
const NONE: [&str; 0] = [];

/// The app `shop`, with the secret `KEY` and the plain variable `COLOUR`.
fn cluster(level: u32, process: &str) -> World {
    let mut world = World::at_level(level);
    world.add_node("node-1", "a", Resources { cpu_milli: 8000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 });
    let data_key = DataKey { id: 1, wrapped: ciphertext(), made_at: world.now };
    act(&mut world, Action::AddDataKey { key: data_key, replaces: 0 });
    set_secret(&mut world, "KEY");
    let values = [("COLOUR".to_owned(), Some("red".to_owned()))].into();
    act(&mut world, Action::SetConfig { key: ConfigKey::of_app(&key("shop")), values });
    deploy(&mut world, process);
    world
}

fn ciphertext() -> Ciphertext {
    Ciphertext { nonce: [0; 24], bytes: vec![0; 20].into() }
}

fn act(world: &mut World, action: Action) {
    world.advance(Duration::from_secs(1));
    world.act(action).into_result().unwrap();
    settle(world);
}

fn settle(world: &mut World) {
    for _ in 0..6 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_ready();
        world.all_gone();
    }
}

fn set_secret(world: &mut World, variable: &str) {
    let id = world.state.secret_for_variable(&key("shop"), variable);
    let version = world.state.next_version(&id);
    let secret = SecretRef { name: id.name.clone(), version };
    act(world, Action::SetSecret { id, version, sealed: Sealed { data_key: 1, text: ciphertext() } });
    act(world, Action::GiveSecret { app: key("shop"), variable: variable.into(), secret });
}

/// Returns the release's variables.
fn deploy(world: &mut World, process: &str) -> Vec<String> {
    let text = format!("app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/web']\n{process}");
    let spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&Default::default()).unwrap().spec;
    let spec = world.state.configure(&key("shop"), &spec).unwrap().spec;
    let variables = spec.env.keys().chain(spec.secrets.keys()).cloned().collect();
    world.deploy("shop", spec, false).into_result().unwrap();
    settle(world);
    variables
}

fn remove(world: &mut World, volumes: bool) {
    act(world, Action::RemoveApp { app: key("shop"), volumes });
    assert!(world.state.app(&key("shop")).is_none());
}

fn change(world: &mut World, change: VolumeChange) {
    act(world, Action::Maintain(Maintenance::ChangeVolumes(change)));
}

fn purge_volume(world: &mut World) {
    change(
        world,
        VolumeChange::Purge(Selection { app: key("shop"), name: "data".into(), slot: None, id: None }),
    );
}

/// The stored secrets' names, without their hashes.
fn secrets(world: &World) -> Vec<&str> {
    world.state.secrets.keys().map(|id| id.name.as_str().rsplit_once('-').unwrap().0).collect()
}

#[test]
fn next_app_of_the_name_gets_the_secrets_with_the_volume_and_then_owns_them() {
    let mut world = cluster(LEVEL_8, VOLUME);
    remove(&mut world, false);
    assert!(world.state.has_kept_secrets(&key("shop")));

    assert_eq!(deploy(&mut world, ""), ["KEY"]);
    assert!(!world.state.has_kept_secrets(&key("shop")));
    purge_volume(&mut world);
    assert_eq!(secrets(&world), ["shop-key"]);
}

#[test]
fn secrets_go_with_an_app_that_has_no_data_or_is_purged_and_in_older_logs() {
    for (level, process) in [(LEVEL_8, ""), (LEVEL_7, VOLUME)] {
        let mut world = cluster(level, process);
        remove(&mut world, false);
        assert_eq!((secrets(&world).len(), world.state.configs.len()), (0, 0));
    }

    let mut world = cluster(LEVEL_8, VOLUME);
    act(&mut world, Action::ChangeSettings(vec![SettingChange::set(CATALOGUE, "[]")]));
    change(&mut world, VolumeChange::PurgeApp(key("shop")));
    assert_eq!(secrets(&world), NONE);
}

#[test]
fn secrets_last_as_long_as_the_trash() {
    let mut world = cluster(LEVEL_8, VOLUME);
    remove(&mut world, true);
    for (days, expected) in [(6, 1), (1, 0)] {
        world.advance(Duration::from_hours(24 * days));
        act(&mut world, Action::ChangeSettings(Vec::new()));
        assert_eq!((secrets(&world).len(), world.state.configs.len()), (expected, expected));
    }
}

#[test]
fn secrets_last_as_long_as_the_backups_and_a_later_secret_stays() {
    let mut world = cluster(LEVEL_8, VOLUME);
    act(&mut world, Action::ChangeSettings(vec![SettingChange::set(CATALOGUE, "[]")]));
    remove(&mut world, false);
    set_secret(&mut world, "LATER");
    purge_volume(&mut world);
    assert_eq!(secrets(&world), ["shop-key", "shop-later"]);

    act(&mut world, Action::ChangeSettings(vec![SettingChange::remove(CATALOGUE)]));
    assert_eq!(secrets(&world), ["shop-later"]);
    assert_eq!(deploy(&mut world, ""), ["LATER"]);
}

#[test]
fn removed_preview_leaves_no_secret() {
    let mut world = cluster(LEVEL_8, VOLUME);
    act(&mut world, Action::ChangeSettings(vec![SettingChange::set("forge/preview/default/shop", "{}")]));
    remove(&mut world, false);
    assert_eq!(secrets(&world), NONE);
}

#[test]
fn secrets_of_a_removed_project_stay_as_long_as_its_data() {
    let process = format!("{VOLUME}\n[project]\nname = 'site'\nnames = ['web']");
    let mut world = cluster(LEVEL_8, &process);
    let name = format!("site-token-{}", &blake3::hash(b"site").to_hex()[..6]);
    let id = SecretId { tenant: key("shop").tenant, name: SecretName::new(&name).unwrap() };
    let version = world.state.next_version(&id);
    let sealed = Sealed { data_key: 1, text: ciphertext() };
    act(&mut world, Action::SetSecret { id: id.clone(), version, sealed });
    let keepers = |world: &World| world.state.secret(&id).map(|secret| world.state.apps_keeping(secret));
    assert_eq!(keepers(&world), Some(Vec::new()));

    remove(&mut world, false);
    assert_eq!(keepers(&world), Some(vec![key("shop")]));

    purge_volume(&mut world);
    assert_eq!(keepers(&world), None);
}
