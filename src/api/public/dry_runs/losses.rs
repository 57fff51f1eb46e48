//! Lists what a call deletes, replaces or cuts off, with one sentence for each kind of thing.

use super::effects::{Change, States, intended_release, keys};
use super::forecast::{EffectKind, Forecast};
use super::summary::{counted, enumerate, hosts_of};
use crate::auth;
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::ids::AppKey;
use nodectl_model::project::common::differing;
use std::collections::BTreeSet;

pub(super) fn list(states: &States, forecast: &Forecast) -> Vec<String> {
    let reported = forecast.effects.iter().filter(|effect| effect.kind == EffectKind::Loss);
    let mut losses: Vec<String> = reported.map(|effect| effect.text.clone()).collect();
    // A handler that reports losses has named those of its volumes.
    if losses.is_empty() {
        losses = of_volumes(&states.settled);
    }

    let Change { before, after } = &states.immediate;
    let mut removed = states.apps();
    removed.retain(|key| {
        let is_removing = |state: &ClusterState| state.app(key).map(|app| app.removing);
        auth::sees_app(key) && is_removing(before) == Some(false) && is_removing(after) == Some(true)
    });
    losses.extend(of_removed_apps(before, &removed));
    losses
}

fn of_volumes(Change { before, after }: &Change) -> Vec<String> {
    let mut trashed = BTreeSet::new();
    for entry in keys(differing(&before.trash, &after.trash)) {
        if !before.trash.contains_key(&entry) {
            trashed.insert(entry.0);
        }
    }
    let mut deleted = keys(differing(&before.volumes, &after.volumes));
    deleted.retain(|volume| !after.volumes.contains_key(volume) && !trashed.contains(volume));

    let describe = |mut volumes: BTreeSet<VolumeKey>, singular: &str, plural: &str| {
        volumes.retain(|volume| auth::sees_app(&volume.app));
        match volumes.len() {
            0 => None,
            1 => Some(format!("Volume {} {singular}.", enumerate(volumes))),
            _ => Some(format!("The volumes {} {plural}.", enumerate(volumes))),
        }
    };
    let deleted = describe(deleted, "is deleted for good", "are deleted for good");
    let (replaced, trashed): (BTreeSet<_>, BTreeSet<_>) =
        trashed.into_iter().partition(|volume| after.volumes.contains_key(volume));
    let replaced =
        describe(replaced, "loses its present data to the trash", "lose their present data to the trash");
    let trashed = describe(trashed, "goes to the trash", "go to the trash");
    [deleted, replaced, trashed].into_iter().flatten().collect()
}

fn of_removed_apps(state: &ClusterState, apps: &BTreeSet<AppKey>) -> Vec<String> {
    let mut hosts = BTreeSet::<&str>::new();
    let mut databases = BTreeSet::<String>::new();
    let mut releases = 0;
    let mut blocks = 0;
    let mut has_config = false;
    // The releases and variables of a database are not the user's.
    for key in apps.iter().filter(|key| state.database(key).is_none()) {
        hosts.extend(intended_release(state, key).into_iter().flat_map(|release| hosts_of(release)));
        let of_tenant = state.databases.values().filter(|database| database.key.tenant == key.tenant);
        let attached = of_tenant.filter(|database| state.users_of_database(database).contains_key(&key.app));
        databases.extend(attached.map(|database| database.key.to_string()));
        releases += state.releases_of(key).count();
        blocks += state.blocks(Some(key)).len();
        has_config |= state.config(&ConfigKey::of_app(key)).is_some();
    }

    let mut deleted = Vec::<String>::new();
    deleted.extend((releases > 0).then(|| counted(releases, "release")));
    deleted.extend(has_config.then(|| "the variables with their history".to_owned()));
    deleted.extend((blocks > 0).then(|| format!("the list of {}", counted(blocks, "blocked client"))));

    let mut losses = Vec::new();
    if !hosts.is_empty() {
        losses.push(format!("Takes {} offline.", enumerate(hosts)));
    }
    if !deleted.is_empty() {
        losses.push(format!("Deletes {}.", enumerate(deleted)));
    }
    match databases.len() {
        0 => {}
        1 => losses.push(format!("Detaches the database {}, which keeps its data.", enumerate(databases))),
        _ => losses.push(format!("Detaches the databases {}, which keep their data.", enumerate(databases))),
    }
    losses
}
