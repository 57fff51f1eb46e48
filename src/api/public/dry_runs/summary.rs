//! Chooses the one sentence that names the main effect of a call, in its user's terms. Start at [`choose`].

use super::effects::{Change, States, intended_release, keys, running_deployment};
use super::forecast::{EffectKind, Forecast};
use crate::auth;
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::{App, Release};
use nodectl_model::ids::{AppKey, InstanceId, ProcessName};
use nodectl_model::instance::Desired;
use nodectl_model::project::common::differing;
use nodectl_proto::v1;
use std::collections::BTreeSet;

/// More names than these are counted instead.
const NAMES_MAX: usize = 3;
/// A longer value of a setting is left to the differences.
const VALUE_CHARS_MAX: usize = 40;

/// The handler's own sentence, or else the most important change of the state. `described` has all those changes.
pub(super) fn choose(states: &States, forecast: &Forecast, described: &v1::DryRun) -> String {
    let first =
        |kind: EffectKind| forecast.effects.iter().find(|it| it.kind == kind).map(|it| it.text.clone());
    let change = &states.immediate;
    let sentence = forecast
        .summary
        .clone()
        .or_else(|| first(EffectKind::Main))
        .or_else(|| first(EffectKind::Loss))
        .or_else(|| change.of_nodes().into_iter().next())
        .or_else(|| of_attachments(change))
        .or_else(|| of_variables(change, &forecast.skipped_variables))
        .or_else(|| of_apps(states, described))
        .or_else(|| change.of_access().pop())
        .or_else(|| described.effects.first().cloned())
        .or_else(|| first(EffectKind::Side));
    sentence.unwrap_or_default()
}

/// The summary of a rollback to `release`.
pub(crate) fn of_rollback(app: &App, release: &Release) -> String {
    let Release { app: key, number, .. } = release;
    let mut content = content_of(release);
    if release.spec.metadata.commit_subject().is_empty() {
        content += &format!(" as deployed on {}", format_time(release.created_at.unix_ms, "UTC"));
    }

    match app.serving.is_none_or(|serving| *number > serving) {
        true => format!("Deploys v{number} of {key} again: {content}."),
        false => format!("Takes {key} back to v{number}: {content}."),
    }
}

/// Such as `a`, `a and b`, or `a, b, c and 4 more`.
pub(super) fn enumerate(names: impl IntoIterator<Item = impl ToString>) -> String {
    let mut names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    if names.len() > NAMES_MAX + 1 {
        let more = names.split_off(NAMES_MAX).len();
        names.push(format!("{more} more"));
    }

    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The commit's message, or else the image's name.
fn content_of(release: &Release) -> String {
    let is_built = release.spec.metadata.source.as_ref().is_some_and(|source| source.image.is_empty());
    let name = release.image_name.split('@').next().unwrap_or_default();
    match release.spec.metadata.commit_subject() {
        "" if is_built || name.starts_with("sha256:") => "a build of its source".to_owned(),
        "" => format!("the image {name}"),
        subject => format!("“{subject}”"),
    }
}

fn of_attachments(Change { before, after }: &Change) -> Option<String> {
    for key in keys(differing(&before.databases, &after.databases)).iter().filter(|key| auth::sees_app(key)) {
        let Some((old, new)) = before.database(key).zip(after.database(key)) else { continue };
        let mut attached = new.attachments.iter();
        if let Some((app, variable)) = attached.find(|(app, it)| old.attachments.get(*app) != Some(*it)) {
            return Some(format!("Attaches the database {key} to {app} as {variable}."));
        }
        let mut detached = old.attachments.iter();
        if let Some((app, variable)) = detached.find(|(app, _)| !new.attachments.contains_key(*app)) {
            return Some(format!("Detaches the database {key} from {app}, which loses {variable}."));
        }
    }
    None
}

/// For a change of one config, unless it only accompanies a new image.
fn of_variables(Change { before, after }: &Change, skipped: &[String]) -> Option<String> {
    let changed_configs = Vec::from_iter(keys(differing(&before.configs, &after.configs)));
    let [config] = changed_configs.as_slice() else { return None };
    let app = config.app().filter(auth::sees_app)?;
    let [old_release, new_release] = [before, after].map(|state| intended_release(state, &app));
    if old_release.map(|it| &it.image) != new_release.map(|it| &it.image) {
        return None;
    }

    let value = |state: &ClusterState, name: &str| {
        let record = state.config(config)?;
        let value = (record.values.get(name).cloned(), record.secrets.get(name).cloned());
        (value.0.is_some() || value.1.is_some()).then_some(value)
    };
    let mut added = Vec::new();
    let mut changed = Vec::new();
    let mut deleted = Vec::new();
    let mut reset = Vec::new();
    for name in &variable_names(before, config) | &variable_names(after, config) {
        let was_deployed = old_release
            .is_some_and(|it| it.spec.env.contains_key(&name) || it.spec.secrets.contains_key(&name));
        let is_in_manifest = new_release.is_some_and(|it| it.spec.manifest_env().contains_key(&name));
        match (value(before, &name), value(after, &name)) {
            (old, new) if old == new => {}
            (None, _) if !was_deployed => added.push(name),
            (_, None) if is_in_manifest => reset.push(format!("{name} to its earlier value")),
            (_, None) => deleted.push(name),
            _ => changed.push(name),
        }
    }

    let groups =
        [("adds", &added[..]), ("changes", &changed[..]), ("deletes", &deleted[..]), ("resets", &reset[..])];
    let mut parts: Vec<String> = groups.into_iter().filter_map(describe_variables).collect();
    if parts.is_empty() {
        return None;
    }
    parts.extend(describe_variables(("skips", skipped)));

    let is_deployed = old_release.map(|it| it.number) != new_release.map(|it| it.number);
    let ending =
        if is_deployed { format!(", and deploys {app}") } else { format!(" for the next deploy of {app}") };
    Some(format!("{}{ending}.", capitalized(&parts.join(", "))))
}

fn variable_names(state: &ClusterState, key: &ConfigKey) -> BTreeSet<String> {
    let record = state.config(key);
    record.iter().flat_map(|it| it.values.keys().chain(it.secrets.keys())).cloned().collect()
}

fn describe_variables((verb, names): (&str, &[String])) -> Option<String> {
    match names.len() {
        0 => None,
        1 | 2 => Some(format!("{verb} {}", enumerate(names))),
        count => Some(format!("{verb} {count} variables")),
    }
}

fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

fn of_apps(states: &States, described: &v1::DryRun) -> Option<String> {
    let Change { before, after } = &states.immediate;
    let mut apps = states.apps();
    apps.retain(|key| auth::sees_app(key) && before.app(key) != after.app(key));

    let is_deployed = |key: &&AppKey| {
        after.app(key).is_some_and(|app| before.app(key).is_none_or(|old| old.target != app.target))
    };
    let deployed: Vec<&AppKey> = apps.iter().filter(is_deployed).collect();
    if deployed.len() > 1 {
        return Some(format!("Deploys {}.", enumerate(deployed)));
    }

    let key = deployed.first().copied().or(apps.first())?;
    let differences = described.apps.iter().find(|it| it.app == key.to_string());
    of_app(states, after.app(key)?, differences.map_or(&[][..], |it| it.differences.as_slice()))
}

/// `None` for a call that steers a rollout, whose first effect says it all.
fn of_app(states: &States, new: &App, differences: &[v1::PlanDifference]) -> Option<String> {
    let Change { before, after } = &states.immediate;
    let key = &new.key;
    let noun = if before.database(key).or(after.database(key)).is_some() { "database" } else { "app" };
    let release = intended_release(after, key);
    let Some(old) = before.app(key) else {
        let origin = release.map(|it| format!(" from {}", content_of(it))).unwrap_or_default();
        return Some(format!("Creates the {noun} {key}{origin}."));
    };

    if new.removing && !old.removing {
        let keeps_volumes = !new.discard && before.volumes_of(key).next().is_some();
        return Some(format!(
            "Removes the {noun} {key}{}.",
            if keeps_volumes { ", and keeps its volumes" } else { "" }
        ));
    }
    if new.stopped && !old.stopped {
        return Some(format!("Stops {key}: it serves no requests and runs no jobs until it is started."));
    }
    if old.deployment.is_some() && new.deployment != old.deployment && new.target == old.serving {
        return None;
    }

    let has_new_rollout = running_deployment(after, new).is_some() && new.deployment != old.deployment;
    if let Some((old, new)) = intended_release(before, key).zip(release)
        && !differences.is_empty()
    {
        return Some(of_release(old, new, differences));
    }
    if old.stopped && !new.stopped {
        return Some(format!("Starts {key}."));
    }
    if has_new_rollout {
        return release.map(|it| format!("Deploys v{} of {key} again: {}.", it.number, content_of(it)));
    }
    of_counts(&states.settled, old, new).or_else(|| of_restart(&states.settled, old, new))
}

fn of_release(old: &Release, new: &Release, differences: &[v1::PlanDifference]) -> String {
    let key = &new.app;
    if old.image != new.image {
        return format!("Deploys {} to {key}, as v{}.", content_of(new), new.number);
    }

    let old_hosts = hosts_of(old);
    let new_hosts = hosts_of(new);
    let has_only_routes = differences.iter().all(|it| it.key.starts_with("route."));
    if has_only_routes && old_hosts != new_hosts {
        if new_hosts.is_superset(&old_hosts) {
            return format!("Serves {key} at {} too.", enumerate(&new_hosts - &old_hosts));
        }
        if new_hosts.is_subset(&old_hosts) {
            return format!("Stops serving {key} at {}.", enumerate(&old_hosts - &new_hosts));
        }
    }

    let name = |it: &v1::PlanDifference| {
        let name = it.key.strip_prefix("process.").or(it.key.strip_prefix("env."));
        name.unwrap_or(&it.key).to_owned()
    };
    let is_shown = |value: &str| value != "…" && value.chars().count() <= VALUE_CHARS_MAX;
    // A job inherits the settings of its process.
    let has_process = differences.iter().any(|it| it.key.starts_with("process."));
    let stated = Vec::from_iter(differences.iter().filter(|it| !has_process || !it.key.starts_with("job.")));
    let [only] = stated[..] else {
        return format!("Changes {} of {key}.", enumerate(stated.iter().copied().map(name)));
    };
    match (only.before.as_deref(), only.after.as_deref()) {
        (Some(before), Some(after)) if is_shown(before) && is_shown(after) => {
            format!("Changes {} of {key} from {before} to {after}.", name(only))
        }
        (_, Some(after)) if is_shown(after) => format!("Sets {} of {key} to {after}.", name(only)),
        (_, Some(_)) => format!("Changes {} of {key}.", name(only)),
        (_, None) => format!("Removes {} from {key}.", name(only)),
    }
}

/// The host names that the release's routes state.
pub(super) fn hosts_of(release: &Release) -> BTreeSet<&str> {
    release.spec.routes.iter().filter_map(|route| route.host.as_deref()).collect()
}

fn of_counts(settled: &Change, old: &App, new: &App) -> Option<String> {
    let key = &new.key;
    let present = |process: &ProcessName| {
        let instances = settled.before.instances_of(key);
        instances.filter(|it| it.process == *process && it.desired == Desired::Run).count()
    };

    let mut parts = Vec::new();
    for process in BTreeSet::from_iter(old.scale.keys().chain(new.scale.keys())) {
        match new.scale.get(process) {
            count if count == old.scale.get(process) => {}
            Some(count) => {
                let instances = counted(*count as usize, "instance");
                parts.push(format!("{process} from {} to {instances}", present(process)));
            }
            None => parts.push(format!("{process} automatically")),
        }
    }
    (!parts.is_empty()).then(|| format!("Scales {key}: {}.", enumerate(parts)))
}

fn of_restart(settled: &Change, old: &App, new: &App) -> Option<String> {
    let is_running = |state: &ClusterState, id: InstanceId| {
        state.instance(id).is_some_and(|it| it.desired == Desired::Run)
    };
    let instances = settled.before.instances_of(&new.key);
    let ended =
        instances.filter(|it| it.desired == Desired::Run && !is_running(&settled.after, it.id)).count();
    (new.generation != old.generation && ended > 0)
        .then(|| format!("Restarts {} of {}.", counted(ended, "instance"), new.key))
}
