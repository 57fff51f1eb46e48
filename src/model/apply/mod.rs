//! `ClusterState::apply`: the only place where the state changes. It is deterministic, reading only the state
//! and the command. It can reject a command but never fails.
//!
//! User commands are handled here, releases and deployments in `deploy.rs`, and the controller's changes and
//! the agents' reports in `changes.rs`.

mod autoscale;
mod backups;
mod baselines;
pub(super) mod changes;
pub(super) mod configs;
pub(super) mod deploy;
mod edited_rollback;
mod history;
pub(super) mod holders;
mod image_eviction;
mod port;
mod rename;
pub(crate) mod restore;
mod route_change;
mod schedule;
pub(crate) mod secrets;
pub(super) mod stages;
pub(super) mod traffic;
mod transaction;
pub(super) mod trash;
mod volume_use;
pub(super) mod volumes;
mod watch;

use super::app::config::ConfigKey;
use super::app::{App, DeploymentStatus};
use super::cluster::node::{Node, NodeStatus};
use super::cluster::settings::SettingChange;
use super::command::{Action, Command, NodeFacts, Outcome, Rejection, Reply, Touched};
use super::event::{Event, EventKind, Fact};
use super::ids::{AppKey, NodeId, ProcessName};
use super::planted::{Bug, is_planted};
use super::state::ClusterState;
use changes::FilledSlots;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The accumulated effects of one command.
pub(super) struct Effects<'a> {
    pub index: u64,
    pub command: &'a Command,
    pub touched: Touched,
    pub refused: u32,
    pub events: Vec<Event>,
    /// The filled slots by app, computed on the command's first `Place` for that app.
    pub filled: BTreeMap<AppKey, FilledSlots>,
}

impl Effects<'_> {
    pub fn event(
        &mut self,
        kind: EventKind,
        app: Option<&AppKey>,
        target: String,
        message: String,
    ) -> &mut Event {
        let sub = self.events.len() as u32;
        self.events.push(Event {
            index: self.index,
            sub,
            at: self.command.at,
            kind,
            app: app.cloned(),
            instance: None,
            target,
            node: None,
            message,
            tenant: super::event::shared_tenant(&self.command.action).filter(|_| app.is_none()),
            fact: Some(Fact::Other),
        });

        self.events.last_mut().expect("just pushed")
    }
    pub fn touch(&mut self, app: &AppKey) {
        self.touched.apps.insert(app.clone());
    }
}

impl ClusterState {
    /// Applies the command at log `index`. Equal state and command give equal results on
    /// every server. Events are what watchers will see; a rejected command has none.
    pub fn apply(&mut self, index: u64, command: &Command) -> (Outcome, Vec<Event>) {
        self.index = index;
        self.now = if is_planted(Bug::TimeGoesBack) { command.at } else { self.now.max(command.at) };
        let Some(call) = &command.call else { return self.carry_out(index, command) };
        if let Some(known) = self.outcome_of(call) {
            return (known, Vec::new());
        }
        let (outcome, events) = self.carry_out(index, command);
        self.remember(index, call, &outcome);
        (outcome, events)
    }

    fn carry_out(&mut self, index: u64, command: &Command) -> (Outcome, Vec<Event>) {
        let mut effects = Effects {
            index,
            command,
            touched: Touched::default(),
            refused: 0,
            events: Vec::new(),
            filled: BTreeMap::new(),
        };
        let result = self.check_and_act(&mut effects);
        if result.is_ok() {
            self.roll_out_due_values(&mut effects);
            self.keep_fallbacks_of_lost_volumes(&mut effects);
            self.protect_last_copies(&mut effects);
            self.review_kept_secrets(&mut effects);
            self.end_orphaned_trusts(&mut effects);
        }

        let mut outcome =
            Outcome { touched: effects.touched, refused: effects.refused, ..Outcome::default() };
        match result {
            Ok(reply) => outcome.reply = reply,
            Err(rejection) => {
                debug_assert!(outcome.touched.is_empty(), "a refused command changes nothing");
                outcome.result = Some(rejection);
                return (outcome, Vec::new());
            }
        }

        self.record_request(command);
        if let Some(batch) = &command.audit {
            self.append_audit(batch);
        }
        (outcome, effects.events)
    }

    fn check_and_act(&mut self, fx: &mut Effects<'_>) -> Result<Reply, Rejection> {
        self.check_request_is_new(fx.command)?;
        self.check_spares_databases(&fx.command.action)?;
        let overrides = self.admit_command(fx.command)?;

        let reply = self.within_quota(fx, Self::act)?;
        if !overrides.is_empty() {
            // This fails only when the settings are full, which must not keep an app from being stopped or removed.
            let _ = self.change_settings(&overrides);
        }
        Ok(reply)
    }

    pub(crate) fn act(&mut self, fx: &mut Effects<'_>) -> Result<Reply, Rejection> {
        let command = fx.command;
        self.check_tenant_exists(&command.action)?;

        match &command.action {
            Action::InitCluster { cluster_id, timing } => self.init_cluster(*cluster_id, *timing),
            Action::RaiseFeatureLevel { level } => self.raise_feature_level(fx, *level),
            Action::Maintain(action) => self.maintain(fx, action),
            Action::CreateToken(token) => self.create_token(fx, token),
            Action::RevokeToken { id } => self.revoke_token(fx, id),
            Action::Join { token, secret_hash, wish: requested_role, facts, may_rename } => {
                self.join(fx, token, secret_hash, *requested_role, facts, *may_rename)
            }
            Action::Login { token, secret_hash, operator, name } => {
                self.login(fx, token, secret_hash, *operator, name)
            }
            Action::NewIncarnation { node } => self.new_incarnation(fx, *node),
            Action::RemoveNode { node, leaving } => self.remove_node(fx, *node, *leaving),
            Action::SetRecoveryKey { key } => self.set_recovery_key(fx, *key),
            Action::Reincarnate { survivor } => self.reincarnate(fx, *survivor),
            Action::RegisterNode(facts) => self.register_node(fx, facts),
            Action::SetNodeMode { node, cordoned, draining, drain_deadline, drain_parallel } => {
                let reply = self.change_node(fx, *node, |node| {
                    node.cordoned = cordoned.unwrap_or(node.cordoned);
                    node.draining = draining.unwrap_or(node.draining);
                    if let Some(draining) = draining {
                        node.drain_deadline = drain_deadline.filter(|_| *draining);
                        node.drain_parallel = drain_parallel.filter(|_| *draining);
                    }
                })?;
                let was_cleared = *cordoned == Some(false) && self.clear_node_failures(fx, *node);
                Ok(if was_cleared { Reply::Done } else { reply })
            }
            Action::SetNodeStatus { node, status } => {
                let (at, feature_level) = (fx.command.at, self.feature_level);
                let reply = self.change_node(fx, *node, |node| match status {
                    NodeStatus::Up => node.mark_up(),
                    NodeStatus::Down => {
                        let was_cut_off = node.is_cut_off();
                        node.down_since.get_or_insert(at);
                        node.status = NodeStatus::Down;
                        node.count_outage(was_cut_off, feature_level, at);
                    }
                })?;
                self.assign_subnets(fx);
                Ok(reply)
            }
            Action::LabelNode { node, set, remove } => self.change_node(fx, *node, |node| {
                node.labels.retain(|key, _| !remove.contains(key));
                node.labels.extend(set.clone());
            }),
            Action::Deploy { .. } => self.deploy(fx),
            Action::Rollback { app, release, force } => self.roll_back(fx, app, *release, *force),
            Action::Scale { app, counts } => self.scale(fx, app, counts),
            Action::Autoscale(decisions) => Ok(self.autoscale(fx, decisions)),
            Action::ResumeAutoscaling { app, processes } => self.resume_autoscaling(fx, app, processes),
            Action::Restart { app, process, slot } => self.restart(fx, app, process.as_ref(), *slot),
            Action::SetStopped { app, stopped } => self.set_stopped(fx, app, *stopped),
            Action::SetSuspended { app, operation, suspended } => {
                self.set_suspended(fx, app, operation, *suspended)
            }
            Action::RemoveApp { app, volumes } => self.remove_app(fx, app, *volumes),
            Action::RenameApp { app, name, settings } => self.rename_app(fx, app, name, settings),
            Action::CancelDeployment { app } => self.cancel_deployment(fx, app),
            Action::Promote { app } => self.promote(fx, app),
            Action::SetPaused { app, paused } => self.set_paused(fx, app, *paused),
            Action::SetTraffic { app, weights } => self.set_traffic(fx, app, weights),
            Action::SetConfig { key, values } => self.set_config(fx, key, values),
            Action::GiveSecret { app, variable, secret } => self.give_secret(fx, app, variable, secret),
            Action::GiveSetSecret { tenant, set, variable, secret } => {
                self.give_config_secret(fx, ConfigKey::of_set(tenant, set), variable, secret)
            }
            Action::RemoveConfigSet { tenant, set } => self.remove_config_set(fx, tenant, set),
            Action::AddDataKey { key, replaces } => self.add_data_key(key, *replaces),
            Action::SetSecret { id, version, sealed } => self.set_secret(fx, id, *version, sealed),
            Action::RemoveSecret { id } => self.remove_secret(fx, id),
            Action::Reseal { items } => self.reseal(fx, items),
            Action::ChangeSettings(changes) => {
                let reply = self.change_settings(changes)?;
                self.touch_setting_users(fx, changes);
                self.note_task_mounts(fx, changes);
                self.keep_trash_for_restores(fx, changes);
                self.follow_sign_in_settings(fx, changes);
                Ok(reply)
            }
            Action::Record { changes, notices } => {
                let reply = self.record(fx, changes, notices)?;
                self.touch_setting_users(fx, changes);
                self.note_job_mounts(fx, changes);
                self.renew_deadline_after_point(fx, changes);
                Ok(reply)
            }
            Action::ChangeDependency { change, values } => self.change_dependency(fx, change, values),
            Action::ChangeTenant(change) => self.change_tenant(fx, change),
            Action::Audit(batch) => {
                self.append_audit(batch);
                Ok(Reply::Done)
            }
            Action::SetImage { tenant, name, image } => {
                self.check_image_quota(tenant, (name.as_str(), image), 0)?;
                self.note_unnamed_image(tenant, name);
                fx.event(
                    EventKind::ImageChanged,
                    None,
                    name.clone(),
                    format!("image {name} is {}", image.digest),
                );
                self.images.insert((tenant.clone(), name.clone()), Arc::new(image.clone()));
                fx.touched.images = true;
                Ok(Reply::Done)
            }
            Action::RemoveImage { tenant, name } => {
                self.note_unnamed_image(tenant, name);
                if self.images.remove(&(tenant.clone(), name.clone())).is_none() {
                    return Err(Rejection::NotFound(format!(
                        "there is no image {name}: see `nodectl image ls`"
                    )));
                }
                fx.event(EventKind::ImageChanged, None, name.clone(), format!("image name {name} removed"));
                fx.touched.images = true;
                Ok(Reply::Done)
            }
            Action::SetHolders { changes } => self.set_holders(fx, changes),
            Action::RemoveVolume { app, name, slot } => {
                self.remove_volumes(fx, app, name, *slot, trash::Disposal::Trash)
            }
            Action::ChangeDatabase { app, change, steps } => self.change_database(fx, app, change, steps),
            Action::Transaction { reads, steps } => self.apply_transaction(fx, reads, steps),
            Action::Apply { changes, .. } => {
                for change in changes {
                    self.apply_change(fx, change);
                }
                Ok(Reply::Done)
            }
            Action::Observe { node, reports } => {
                for report in reports {
                    self.observe(fx, *node, report);
                }
                Ok(Reply::Done)
            }
        }
    }

    pub(super) fn touch_setting_users(&self, fx: &mut Effects<'_>, changes: &[SettingChange]) {
        self.touch_domain_users(fx, changes);
        self.touch_preemptors(fx, changes);
        self.touch_policy_users(fx, changes);
    }

    fn init_cluster(
        &mut self,
        cluster_id: u128,
        timing: super::cluster::members::Timing,
    ) -> Result<Reply, Rejection> {
        if self.cluster_id != 0 {
            return Err(Rejection::Conflict("the cluster exists already".into()));
        }
        self.cluster_id = cluster_id;
        self.timing = timing;
        self.incarnation = 1;
        self.feature_level = 1;
        Ok(Reply::Done)
    }

    pub(super) fn register_node(
        &mut self,
        fx: &mut Effects<'_>,
        facts: &NodeFacts,
    ) -> Result<Reply, Rejection> {
        if let Some(other) = self.nodes.values().find(|n| n.name == facts.name && n.id != facts.id) {
            return Err(Rejection::Conflict(format!(
                "another node is named {}: choose another name",
                other.name
            )));
        }
        self.check_node_version(facts)?;

        let old = self.nodes.get(&facts.id);
        let node = Node {
            id: facts.id,
            name: facts.name.clone(),
            zone: facts.zone.clone(),
            pool: facts.pool.clone(),
            labels: old.map_or_else(|| facts.labels.clone(), |old| old.labels.clone()),
            capacity: self.capacity_to_register(facts),
            platform: facts.platform.clone(),
            version: facts.version.clone(),
            addresses: facts.addresses.clone(),
            hops: facts.hops.clone(),
            witness: facts.witness,
            // A worker's registration may arrive after its promotion.
            raft_id: facts
                .raft_id
                .or(old.filter(|old| old.health.joined_as_standby).and_then(|old| old.raft_id)),
            cordoned: old.is_some_and(|old| old.cordoned),
            draining: old.is_some_and(|old| old.draining),
            status: NodeStatus::Up,
            down_since: None,
            drain_deadline: old.and_then(|old| old.drain_deadline),
            drain_parallel: old.and_then(|old| old.drain_parallel),
            health: crate::cluster::NodeHealth {
                absence: None,
                handover: None,
                ..old.map(|old| old.health.clone()).unwrap_or_default()
            },
            joined_at: old.map_or(fx.command.at, |old| old.joined_at),
            modified: fx.index,
        };

        let (message, fact) = match old {
            Some(_) => ("is up again", Fact::NodeUp { is_draining: false }),
            None => ("joined", Fact::NodeJoined),
        };
        fx.event(
            EventKind::NodeChanged,
            None,
            node.name.to_string(),
            format!("node {} {message}", node.name),
        )
        .stating(fact)
        .node = Some(node.id);
        fx.touched.nodes.insert(node.id);
        self.settings.remove(&crate::ingress::serving::leaving_key(node.id));
        self.nodes.insert(node.id, Arc::new(node));

        Ok(Reply::Done)
    }

    fn change_node(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        change: impl FnOnce(&mut Node),
    ) -> Result<Reply, Rejection> {
        let old = self.nodes.get(&id).ok_or_else(|| Rejection::NotFound(format!("there is no node {id}")))?;
        let mut node = Node::clone(old);
        change(&mut node);
        if node == **old {
            return Ok(Reply::Unchanged);
        }
        node.modified = fx.index;

        let message = format!(
            "node {} is {}{}{}",
            node.name,
            if node.status == NodeStatus::Up { "up" } else { "down" },
            if node.cordoned { ", cordoned" } else { "" },
            if node.draining { ", draining" } else { "" },
        );
        let is_up = node.status == NodeStatus::Up;
        let fact = if is_up { Fact::NodeUp { is_draining: node.draining } } else { Fact::NodeDown };
        fx.event(EventKind::NodeChanged, None, node.name.to_string(), message).stating(fact).node = Some(id);
        fx.touched.nodes.insert(id);
        self.nodes.insert(id, Arc::new(node));

        Ok(Reply::Done)
    }

    /// A copy of the app; rejected if it does not exist or is being removed.
    pub(super) fn living_app(&self, key: &AppKey) -> Result<App, Rejection> {
        match self.apps.get(key) {
            Some(app) if app.removing => Err(Rejection::Conflict(format!("app {key} is being removed"))),
            Some(app) => Ok(App::clone(app)),
            None => Err(Rejection::NotFound(format!("there is no app {key}: see `nodectl app ls`"))),
        }
    }

    pub(super) fn put_app(&mut self, fx: &mut Effects<'_>, mut app: App) {
        app.modified = fx.index;
        fx.touch(&app.key);
        self.apps.insert(app.key.clone(), Arc::new(app));
    }

    fn check_process(&self, app: &App, process: &ProcessName) -> Result<(), Rejection> {
        let known = app.target.and_then(|n| self.release(&app.key, n));
        match known {
            Some(release) if release.spec.processes.contains_key(process) => Ok(()),
            Some(release) => {
                let names: Vec<&str> = release.spec.processes.keys().map(|p| p.as_str()).collect();
                Err(Rejection::NotFound(format!(
                    "app {} has no process {process}: it has {}",
                    app.key,
                    names.join(", ")
                )))
            }
            None => Err(Rejection::Conflict(format!("app {} has no release yet: deploy one first", app.key))),
        }
    }

    fn scale(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        counts: &std::collections::BTreeMap<ProcessName, u32>,
    ) -> Result<Reply, Rejection> {
        let mut app = self.living_app(key)?;
        for (process, count) in counts {
            self.check_process(&app, process)?;
            self.check_scale(&app, process, *count)?;
        }

        app.scale.extend(counts.iter().map(|(p, n)| (p.clone(), *n)));
        let text: Vec<String> = counts.iter().map(|(p, n)| format!("{p}={n}")).collect();
        fx.event(EventKind::Scaled, Some(key), key.to_string(), format!("scaled to {}", text.join(" ")))
            .stating(Fact::Scaled { counts: counts.iter().map(|(p, n)| (p.to_string(), *n)).collect() });
        self.put_app(fx, app);

        Ok(Reply::Done)
    }

    fn restart(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        process: Option<&ProcessName>,
        slot: Option<u32>,
    ) -> Result<Reply, Rejection> {
        let mut app = self.living_app(key)?;
        let Some(process) = process else {
            app.generation += 1;
            fx.event(EventKind::Restarted, Some(key), key.to_string(), "restart of every instance".into());
            self.put_app(fx, app);
            return Ok(Reply::Done);
        };
        self.check_process(&app, process)?;

        let release = app.target.and_then(|number| self.release(key, number));
        if release.is_some_and(|release| release.spec.processes.get(process).is_some_and(|spec| spec.once)) {
            return Err(Rejection::Invalid(format!(
                "{key}/{process} runs once with each deploy, and is never started again: `nodectl deploy` runs it"
            )));
        }

        let named: Vec<_> = self
            .instances_of(key)
            .filter(|i| i.process == *process && slot.is_none_or(|s| s == i.slot))
            .cloned()
            .collect();

        let chosen: Vec<_> = named.iter().filter(|i| !i.superseded).cloned().collect();
        if chosen.is_empty() && !named.is_empty() {
            return Ok(Reply::Unchanged);
        }
        if chosen.is_empty() {
            let name = slot.map_or(process.to_string(), |slot| format!("{process}.{slot}"));
            return Err(Rejection::NotFound(format!(
                "app {key} has no instance {name}: see `nodectl status {key}`"
            )));
        }

        for old in chosen {
            let mut instance = super::instance::Instance::clone(&old);
            instance.superseded = true;
            instance.modified = fx.index;
            fx.event(EventKind::Restarted, Some(key), instance.name(), "restart".into()).instance =
                Some(instance.id);
            self.put_instance(instance);
        }

        fx.touch(key);
        Ok(Reply::Done)
    }

    pub(super) fn set_stopped(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        stopped: bool,
    ) -> Result<Reply, Rejection> {
        let mut app = self.living_app(key)?;
        if app.stopped == stopped {
            return Ok(Reply::Unchanged);
        }
        if !stopped && app.target.is_none() {
            return Err(Rejection::Conflict(format!("app {key} has no release to start: deploy one first")));
        }
        if stopped && let Some(running) = app.deployment {
            self.end_deployment(fx, key, running, DeploymentStatus::Cancelled, "the app was stopped".into());
            app = self.living_app(key)?;
        }
        app.stopped = stopped;

        let (kind, text) =
            if stopped { (EventKind::Stopped, "app stopped") } else { (EventKind::Started, "app started") };
        fx.event(kind, Some(key), key.to_string(), text.into());
        self.put_app(fx, app);

        Ok(Reply::Done)
    }

    fn remove_app(&mut self, fx: &mut Effects<'_>, key: &AppKey, volumes: bool) -> Result<Reply, Rejection> {
        let mut app = self.living_app(key)?;
        self.check_no_dependents(key)?;
        if volumes {
            self.volumes_of(key).try_for_each(|record| self.check_no_command_mounts(&record.key))?;
        }
        if let Some(running) = app.deployment {
            self.end_deployment(fx, key, running, DeploymentStatus::Cancelled, "the app was removed".into());
            app = self.living_app(key)?;
        }

        app.removing = true;
        app.discard = volumes;
        app.stopped = true;
        fx.event(EventKind::Removed, Some(key), key.to_string(), "app is being removed".into())
            .stating(Fact::RemovalBegan);
        self.put_app(fx, app);

        Ok(Reply::Done)
    }
}
