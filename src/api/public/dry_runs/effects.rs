//! Describes the difference that a call makes to the cluster's state.
//!
//! The sentences have no ids, times or sizes, so that they stay the same while nothing relevant happens.

use crate::auth;
use crate::public::workloads::rollout::plan::{image_difference, to_plan_differences};
use nodectl_model::ClusterState;
use nodectl_model::app::describe::differences;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::{App, Deployment, Release, Stage};
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppKey, InstanceId, NodeId, ProcessName, ReleaseNumber};
use nodectl_model::instance::Desired;
use nodectl_model::project::common::differing;
use nodectl_model::tenant::{self, rights::Role};
use nodectl_proto::v1;
use nodectl_scheduler::simulate::settled;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The state before and after a call.
pub(super) struct Change {
    pub before: ClusterState,
    pub after: ClusterState,
}

pub(super) struct States {
    pub immediate: Change,
    /// Both once the scheduler has finished, so that work in progress is not attributed to the call.
    pub settled: Change,
}

/// An instance's slot, release, generation and node, and its id if it exists already. A simulation's ids mean nothing.
type Placement = (u32, ReleaseNumber, u64, NodeId, Option<InstanceId>);

impl States {
    /// Slow in a large cluster.
    pub fn settle(before: ClusterState, after: ClusterState) -> Self {
        let settled = Change { before: settled(&before), after: settled(&after) };
        Self { immediate: Change { before, after }, settled }
    }

    /// The dry run without its reply, as the caller may see it.
    pub fn describe(&self) -> v1::DryRun {
        let Self { immediate, settled } = self;
        let mut dry_run = v1::DryRun::default();
        let mut affects_others = false;
        for key in self.apps() {
            let mut effects = immediate.of_app(&key);
            let steered = immediate.of_steered_instances(&key);
            effects.extend(steered.unwrap_or_else(|| settled.of_instances(&key, &immediate.before)));
            if !auth::sees_app(&key) {
                affects_others |= !effects.is_empty();
                continue;
            }
            dry_run.effects.extend(effects);
            dry_run.apps.extend(immediate.differences(&key));
        }
        if affects_others {
            dry_run.effects.push("Apps that you cannot see are affected too.".to_owned());
        }

        dry_run.effects.extend(settled.of_variables());
        dry_run.effects.extend(settled.of_volumes());
        dry_run.effects.extend(immediate.of_nodes());
        dry_run.effects.extend(crate::public::controls::effects(&immediate.before, &immediate.after));
        dry_run.effects.extend(immediate.of_access());
        dry_run
    }

    /// The release and the data of each affected app, which a deploy or a restore changes even if no sentence does.
    pub fn basis(&self, mut apps: BTreeSet<AppKey>) -> String {
        let before = &self.immediate.before;
        let of_app = |key: &AppKey| {
            // An app that is removed and created again starts at v1 again.
            let release = before.app(key).map(|app| (app.created_at, app.target));
            let volumes: Vec<_> = before.volumes_of(key).map(|record| record.created_at).collect();
            format!("{} {release:?} {volumes:?};", key.qualified())
        };

        apps.extend(self.apps());
        let Change { before: old, after: new } = &self.immediate;
        apps.extend(differing(&old.volumes, &new.volumes).map(|(volume, _)| volume.app.clone()));
        apps.iter().filter(|key| auth::sees_app(key)).map(of_app).collect()
    }

    pub fn apps(&self) -> BTreeSet<AppKey> {
        let Self { immediate: Change { before, after }, settled } = self;
        let mut apps: BTreeSet<AppKey> = keys(differing(&before.apps, &after.apps));
        apps.extend(differing(&before.deployments, &after.deployments).map(|((app, _), _)| app.clone()));
        apps.extend(settled.before.instances_differing(&settled.after).map(|it| it.app.clone()));
        apps
    }
}

impl Change {
    fn of_app(&self, key: &AppKey) -> Vec<String> {
        let Some(after) = self.after.app(key) else { return Vec::new() };
        let Some(before) = self.before.app(key) else {
            let noun = if self.after.database(key).is_some() { "database" } else { "app" };
            return vec![format!("Creates the {noun} {key}.")];
        };
        let mut effects = Vec::new();
        if after.removing && !before.removing {
            effects.push(match self.before.database(key) {
                Some(_) => format!("Database {key} is removed."),
                None => format!("{key} is removed, with its releases and routes."),
            });
            let kept = self.before.volumes_of(key).filter(|_| !after.discard);
            effects.extend(kept.map(|record| format!("Volume {} is kept.", record.key)));
        } else if after.stopped && !before.stopped {
            effects.push(format!("{key} serves no requests and runs no jobs until it is started."));
        } else if before.stopped && !after.stopped {
            effects.push(format!("Starts {key}."));
        }
        for (process, count) in
            after.scale.iter().filter(|(name, count)| before.scale.get(*name) != Some(*count))
        {
            effects.push(format!("Sets the number of instances of {key}/{process} to {count}."));
        }
        effects.extend(self.of_rollout(before, after));
        effects
    }

    fn of_rollout(&self, before: &App, after: &App) -> Vec<String> {
        let key = &before.key;
        let old = running_deployment(&self.before, before);
        let new = running_deployment(&self.after, after);
        let mut effects = Vec::new();
        if let Some((old, new)) = old.zip(new).filter(|(old, new)| old.id == new.id) {
            let number = new.release;
            if new.promoted && !old.promoted {
                effects.push(format!("v{number} of {key} gets all traffic."));
            }
            if new.paused_at.is_some() != old.paused_at.is_some() {
                let verb = if new.paused_at.is_some() { "waits" } else { "continues" };
                effects.push(format!("The rollout of v{number} of {key} {verb}."));
            }
            return effects;
        }

        effects.extend(old.map(|old| format!("The rollout of v{} of {key} is cancelled.", old.release)));
        if let Some(number) = after.target.filter(|_| after.target != before.target || new.is_some()) {
            let replaced = before.serving.filter(|serving| *serving != number);
            effects.push(match replaced {
                Some(serving) => format!("v{number} of {key} replaces v{serving}."),
                None => format!("{key} runs v{number}."),
            });
        }
        if new.is_some_and(|new| new.stage == Stage::Preparing) {
            effects.push(format!("The release command of {key} runs first."));
        }
        effects
    }

    fn differences(&self, key: &AppKey) -> Option<v1::AppDifferences> {
        let old = intended_release(&self.before, key)?;
        let new = intended_release(&self.after, key)?;
        let mut changed = differences(Some(&old.spec), &new.spec);
        changed.splice(0..0, image_difference(Some(&old.image), &new.image));
        let may_read = auth::has_role(&key.tenant, Some(&key.app), Role::Deployer);
        (may_read && !changed.is_empty()).then(|| v1::AppDifferences {
            app: key.to_string(),
            differences: to_plan_differences(changed, false),
        })
    }

    /// For a call that pauses, resumes, promotes or ends a rollout. A simulation would finish that rollout on both sides,
    /// and the present counts change all the time.
    fn of_steered_instances(&self, key: &AppKey) -> Option<Vec<String>> {
        let old = running_deployment(&self.before, self.before.app(key)?)?;
        let app = self.after.app(key).filter(|app| !app.stopped && !app.removing)?;
        let continued = running_deployment(&self.after, app).filter(|new| new.id == old.id);
        if let Some(new) = continued.filter(|new| new.promoted == old.promoted) {
            return (new.paused_at.is_some() != old.paused_at.is_some()).then(Vec::new);
        }

        let release = intended_release(&self.after, key)?;
        let number = release.number;
        let describe =
            |process| format!("Replaces the instances of {key}/{process} that do not run v{number}.");
        Some(release.spec.processes.keys().map(describe).collect())
    }

    /// `present` is the cluster's real state.
    fn of_instances(&self, key: &AppKey, present: &ClusterState) -> Vec<String> {
        // A release that changes only routes takes over the instances of the serving one.
        let serving = self.before.app(key).and_then(|app| self.before.release(key, app.serving?));
        let original = |number: ReleaseNumber| match serving.zip(self.after.release(key, number)) {
            Some((old, new)) if self.before.is_route_change(old, &new.image, &new.spec) => old.number,
            _ => number,
        };

        let mut processes = BTreeMap::<&ProcessName, [BTreeSet<Placement>; 2]>::new();
        for (side, state) in [&self.before, &self.after].into_iter().enumerate() {
            for it in state.instances_of(key).filter(|it| it.desired == Desired::Run) {
                let placements = &mut processes.entry(&it.process).or_default()[side];
                let id = present.instance(it.id).map(|_| it.id);
                placements.insert((it.slot, original(it.release), it.generation, it.node, id));
            }
        }

        let app = app_name(key);
        let mut effects = Vec::new();
        for (process, [before, after]) in processes {
            let ended = before.difference(&after).count();
            let started = after.difference(&before).count();
            let replaced = ended.min(started);
            for (verb, count) in
                [("Replaces", replaced), ("Stops", ended - replaced), ("Starts", started - replaced)]
            {
                let noun = if count == 1 { "instance" } else { "instances" };
                effects.extend((count > 0).then(|| format!("{verb} {count} {noun} of {app}/{process}.")));
            }
        }
        effects
    }

    fn of_variables(&self) -> Vec<String> {
        let Self { before, after } = self;
        let mut effects = Vec::new();
        for key in keys(differing(&before.configs, &after.configs)) {
            if !auth::has_role(&key.tenant, key.app().as_ref().map(|it| &it.app), Role::Viewer) {
                continue;
            }
            let [old, new] = [before, after].map(|state| {
                let config = state.config(&key);
                let values =
                    config.iter().flat_map(|it| &it.values).map(|(name, value)| (name, (Some(value), None)));
                let secrets =
                    config.iter().flat_map(|it| &it.secrets).map(|(name, it)| (name, (None, Some(it))));
                values.chain(secrets).collect::<BTreeMap<_, _>>()
            });
            let set = new.iter().filter(|(name, value)| old.get(*name) != Some(*value)).map(|(name, _)| name);
            effects.extend(listed(set).map(|names| format!("Sets {names} in the config of {key}.")));
            let unset = old.keys().filter(|name| !new.contains_key(*name));
            effects.extend(listed(unset).map(|names| format!("Deletes {names} from the config of {key}.")));
        }

        // An app's own secrets are the variables above, a database's are internal, and a dependency's handler names its
        // values.
        for id in keys(differing(&before.secrets, &after.secrets)) {
            let newest = |state: &ClusterState| state.secrets.get(&id)?.versions.keys().last().copied();
            let is_own = [before, after].iter().any(|state| state.owner_of_secret(&id).is_some());
            let is_of_database =
                [before, after].iter().any(|state| state.database_with_secret(&id).is_some());
            if is_own
                || is_of_database
                || id.name.is_dependency_value()
                || !auth::has_role(&id.tenant, None, Role::Viewer)
            {
                continue;
            }
            match (newest(before), newest(after)) {
                (Some(_), None) => effects.push(format!("Deletes the secret {id}.")),
                (None, Some(_)) => effects.push(format!("Creates the secret {id}.")),
                (old, new) if old != new => effects.push(format!("Changes the secret {id}.")),
                _ => {}
            }
        }
        effects
    }

    fn of_volumes(&self) -> Vec<String> {
        let Self { before, after } = self;
        let mut effects = Vec::new();
        let mut trashed = BTreeSet::new();
        for entry in keys(differing(&before.trash, &after.trash)) {
            let volume = &entry.0;
            let effect = match (before.trash.contains_key(&entry), after.trash.contains_key(&entry)) {
                (false, true) if after.volumes.contains_key(volume) => {
                    format!("The present data of volume {volume} goes to the trash.")
                }
                (false, true) => format!("Volume {volume} goes to the trash."),
                (true, false)
                    if after.volumes.get(volume) != before.volumes.get(volume)
                        && after.volumes.contains_key(volume) =>
                {
                    format!("The data of volume {volume} with ID {} returns from the trash.", entry.1)
                }
                (true, false) => {
                    format!("Volume {volume} with ID {} is deleted from the trash for good.", entry.1)
                }
                _ => continue,
            };
            effects.extend(auth::sees_app(&volume.app).then_some(effect));
            trashed.insert(volume.clone());
        }

        for (volume, _) in differing(&before.volumes, &after.volumes) {
            if !after.volumes.contains_key(volume) && !trashed.contains(volume) && auth::sees_app(&volume.app)
            {
                effects.push(format!("Volume {volume} is deleted for good."));
            }
        }
        effects
    }

    pub fn of_nodes(&self) -> Vec<String> {
        let changed = keys(differing(&self.before.nodes, &self.after.nodes));
        let nodes = changed.iter().filter_map(|id| self.after.nodes.get(id));
        let describe = |node: &Arc<Node>| {
            let effect = match (node.draining, node.cordoned) {
                (true, _) => "gets no new instances, and hands those that can move to other nodes",
                (false, true) => "gets no new instances",
                (false, false) => "accepts instances",
            };
            format!("Node {} {effect}.", node.name)
        };
        let mut effects: Vec<String> = nodes.map(describe).collect();

        let removed = changed.iter().filter(|id| !self.after.nodes.contains_key(*id));
        for node in removed.filter_map(|id| self.before.nodes.get(id)) {
            effects.push(format!("Node {} is removed from the cluster.", node.name));
            effects.extend(keys_on_disk(node));
            let volumes = self.before.volumes_on(node.id);
            effects.extend(volumes.map(|record| {
                format!("The copy of volume {} on its disk is out of reach.", volume_name(&record.key))
            }));
        }
        effects.retain(|_| auth::is_administrator());
        effects
    }

    /// Only owners and administrators can make these changes, and the methods' replies name the same users and tokens.
    pub fn of_access(&self) -> Vec<String> {
        let Self { before, after } = self;
        let tokens = keys(differing(&before.tokens, &after.tokens));
        let mut effects = Vec::new();
        for id in tokens.iter().filter(|id| !after.tokens.contains_key(*id)) {
            let Some(token) = before.tokens.get(id) else { continue };
            let kind = match &token.trust {
                Some(_) => "CI trust".to_owned(),
                None if token.is_invitation() => "invitation".to_owned(),
                None => format!("{} token", token.kind.as_str()),
            };
            effects.push(format!("The {kind} {id}, which {} created, is revoked.", token.created_by));
        }

        for (name, _) in before.settings_under(tenant::PREFIX) {
            if after.setting(&format!("{}{name}", tenant::PREFIX)).is_none() {
                effects.push(format!("Tenant {name} is removed."));
            }
        }

        for id in keys(differing(&before.operators, &after.operators)) {
            match (before.operators.get(&id), after.operators.get(&id)) {
                (Some(old), None) => effects.push(format!("The login of {} ends.", old.name)),
                (Some(old), Some(new)) if old.memberships != new.memberships => {
                    let [old_roles, new_roles] = [old, new].map(|login| {
                        BTreeSet::from_iter(login.memberships.iter().flatten().map(|it| it.grant.to_string()))
                    });
                    let lost = old_roles.difference(&new_roles).map(|role| format!("no longer {role}"));
                    let gained = new_roles.difference(&old_roles).map(|role| format!("now {role}"));
                    let change = listed(lost.chain(gained))
                        .unwrap_or_else(|| "only their tokens or expiry".to_owned());
                    effects.push(format!("The roles of {} change: {change}.", old.name));
                }
                _ => {}
            }
        }
        effects
    }
}

/// With its tenant, unless that is the call's. The work on a node affects the apps of all tenants.
pub(super) fn app_name(key: &AppKey) -> String {
    let is_own = auth::current().is_none_or(|call| call.tenant == key.tenant);
    if is_own { key.to_string() } else { format!("{}/{}", key.tenant, key.app) }
}

pub(super) fn volume_name(key: &VolumeKey) -> String {
    format!("{}/{}.{}", app_name(&key.app), key.name, key.slot)
}

/// For a server that is removed.
pub(super) fn keys_on_disk(node: &Node) -> Option<String> {
    node.raft_id.map(|_| {
        format!("The disk of {} keeps the cluster's keys, until you erase it or rotate them.", node.name)
    })
}

pub(super) fn keys<'a, K: Ord + Clone + 'a, V: 'a>(
    entries: impl Iterator<Item = (&'a K, &'a V)>,
) -> BTreeSet<K> {
    entries.map(|(key, _)| key.clone()).collect()
}

pub(crate) fn listed(names: impl Iterator<Item = impl ToString>) -> Option<String> {
    let names: Vec<String> = names.map(|name| name.to_string()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

pub(super) fn running_deployment<'a>(state: &'a ClusterState, app: &App) -> Option<&'a Arc<Deployment>> {
    state.deployments.get(&(app.key.clone(), app.deployment?))
}

pub(super) fn intended_release<'a>(state: &'a ClusterState, key: &AppKey) -> Option<&'a Arc<Release>> {
    let app = state.app(key)?;
    state.release(key, app.target.or(app.serving)?)
}
