//! Applies the controller's changes. Each is rejected individually if the state it read has
//! changed.

use super::Effects;
use crate::app::DeploymentStatus;
use crate::app::config::ConfigKey;
use crate::cluster::features::{LEVEL_5, LEVEL_7};
use crate::cluster::node::NodeStatus;
use crate::command::{Change, ChangeKind, Expect};
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, InstanceId, NodeId, ProcessName, ReleaseNumber};
use crate::instance::{Cause, Desired, Instance, Observed, Phase};
use crate::planted::{Bug, is_planted};
use crate::reason::{Message, Reason};
use crate::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};

/// Slots of an app, by release, with the newest generation that fills each.
pub(crate) type FilledSlots = BTreeMap<(ProcessName, u32, ReleaseNumber), u64>;

impl ClusterState {
    pub(crate) fn apply_change(&mut self, fx: &mut Effects<'_>, change: &Change) {
        let holds = change.expects.iter().all(|expect| self.holds(expect));
        if !holds && !is_planted(Bug::IgnoresWhatChangesExpect) {
            fx.refused += 1;
            return;
        }

        match &change.kind {
            ChangeKind::Place { app, process, slot, release, generation, node, reason } => {
                let filled = (process.clone(), *slot, *release);
                let taken = self.filled(fx, app).get(&filled).is_some_and(|made| made >= generation);
                let taken = taken && !is_planted(Bug::PlacesTwice);
                let found = self.release(app, *release).cloned();
                let Some(found) =
                    found.filter(|_| !taken && self.has_capacity(app, process, *release, *node))
                else {
                    fx.refused += 1;
                    return;
                };

                let spec = found.spec.processes.get(process);
                let may = |spec| self.may_place(app, process, spec, *slot, *node, fx.command.at);
                let is_command = spec.is_some_and(|spec| spec.once);
                let may_run = || self.may_run_command(app, *release) && self.may_place_command(&found, *node);
                if spec.is_some_and(|spec| !may(spec)) || is_command && !may_run() {
                    fx.refused += 1;
                    return;
                }

                self.filled(fx, app).insert(filled, *generation);
                self.next_instance += 1;

                let instance = Instance {
                    id: InstanceId(self.next_instance),
                    app: app.clone(),
                    process: process.clone(),
                    slot: *slot,
                    release: *release,
                    generation: *generation,
                    node: *node,
                    desired: Desired::Run,
                    created_at: fx.command.at,
                    cause: Cause { index: fx.index, reason: reason.clone() },
                    superseded: false,
                    awaited_page: self.page_to_await(app, process, *release),
                    checks_hangs: self.feature_level >= LEVEL_7,
                    is_check_waived: false,
                    observed: Observed::default(),
                    modified: fx.index,
                };

                let node_name = self.nodes.get(node).map(|n| n.name.to_string()).unwrap_or_default();
                let event = fx.event(
                    EventKind::InstancePlaced,
                    Some(app),
                    instance.name(),
                    format!("v{release} placed on {node_name}: {reason}"),
                );
                event.instance = Some(instance.id);
                event.node = Some(*node);
                self.touch_instance(fx, &instance);
                if let Some(spec) = spec {
                    self.bind_volumes(fx, spec, &instance);
                }

                let id = instance.id;
                self.put_instance(instance);
                if is_command {
                    self.note_command(fx, app, id);
                }
            }
            ChangeKind::Stop { instance, reason } | ChangeKind::Evict { instance, reason } => {
                let Some(old) = self.instance(*instance).filter(|i| i.desired == Desired::Run).cloned()
                else {
                    fx.refused += 1;
                    return;
                };
                self.stop_instance(fx, &old, reason.clone());
                if matches!(change.kind, ChangeKind::Evict { .. }) {
                    self.record_node_failure(fx, &old);
                }
            }
            ChangeKind::Preempt { instance, by } => self.preempt(fx, *instance, by),
            ChangeKind::OpenPeriods { app, open } => self.set_open_periods(fx, app, open),
            ChangeKind::Forget { instance, reason } => self.forget(fx, *instance, reason),
            ChangeKind::EndDeployment { app, deployment, status: DeploymentStatus::Reverted, message }
                if self.watched_deployment(app).is_some_and(|watched| watched.id == *deployment) =>
            {
                self.revert_watched(fx, app, message);
            }
            ChangeKind::EndDeployment { app, deployment, status, message } => {
                self.record_deploy_outcome(app, *deployment, *status);
                self.end_deployment(fx, app, *deployment, *status, message.clone());
            }
            ChangeKind::ForgetApp { app } => self.forget_app(fx, app),
            ChangeKind::Advance { app, deployment, stage } => self.advance(fx, app, *deployment, *stage),
            ChangeKind::Judged { app, deployment, judgement } => {
                self.note_judgement(fx, app, *deployment, judgement);
            }
            ChangeKind::Warn { app, deployment, warning, waived } => {
                self.record_warning(fx, app, *deployment, warning, waived.as_ref());
            }
            ChangeKind::AdoptPort { app, process, port, hash } => {
                self.adopt_port(fx, app, process, *port, hash)
            }
            ChangeKind::ExtendWatch { app } => {
                if let Some(release) = self.app(app).and_then(|app| app.serving) {
                    self.extend_watch(fx, app, release);
                    fx.touch(app);
                }
            }
            ChangeKind::ShareRequests { app } => self.share_requests(fx, app),
        }
    }

    pub(crate) fn stop_instance(&mut self, fx: &mut Effects<'_>, old: &Instance, reason: impl Into<Message>) {
        let reason = reason.into();
        let mut instance = Instance::clone(old);
        instance.desired = Desired::Stop;
        instance.cause = Cause { index: fx.index, reason: reason.clone() };
        instance.modified = fx.index;

        let event =
            fx.event(EventKind::InstanceStopping, Some(&old.app), old.name(), format!("stopping: {reason}"));
        event.instance = Some(old.id);
        event.node = Some(old.node);
        self.touch_instance(fx, &instance);
        self.put_instance(instance);
    }

    /// Whether the node has capacity for another instance of the process. A stale plan, or one made while
    /// another was in flight, may count the same capacity twice. Version checks cannot detect this, since a
    /// placement does not modify the node.
    fn has_capacity(
        &self,
        app: &AppKey,
        process: &ProcessName,
        release: ReleaseNumber,
        node: NodeId,
    ) -> bool {
        let release = self.release(app, release);
        let need =
            release.and_then(|release| release.spec.processes.get(process)).map(|process| process.need());
        let free = self.nodes.get(&node).map(|n| n.capacity.saturating_sub(self.used_on(node)));
        need.zip(free).is_some_and(|(need, free)| free.covers(need))
    }

    /// The filled slots with their generations, computed once per command, to reject duplicate placements.
    /// Version checks cannot detect these: a change that is proposed again after its outcome was lost finds
    /// the app unchanged.
    fn filled<'f>(&self, fx: &'f mut Effects<'_>, app: &AppKey) -> &'f mut FilledSlots {
        fx.filled.entry(app.clone()).or_insert_with(|| {
            let stays = |i: &Instance| {
                self.nodes.get(&i.node).is_some_and(|n| n.status == NodeStatus::Up && !n.releases(i.id))
            };
            let mut filled = FilledSlots::new();
            for i in self.instances_of(app).filter(|i| {
                i.desired == Desired::Run && i.observed.phase != Phase::Stopped && !i.superseded && stays(i)
            }) {
                let generation = filled.entry((i.process.clone(), i.slot, i.release)).or_default();
                *generation = i.generation.max(*generation);
            }
            filled
        })
    }

    fn holds(&self, expect: &Expect) -> bool {
        match expect {
            Expect::App(key, version) => self.apps.get(key).is_some_and(|a| a.modified == *version),
            Expect::Instance(id, version) => self.instance(*id).is_some_and(|i| i.modified == *version),
            Expect::Node(id, version) => self.nodes.get(id).is_some_and(|n| n.modified == *version),
            Expect::Deployment(key, id, version) => {
                self.deployments.get(&(key.clone(), *id)).is_some_and(|d| d.modified == *version)
            }
        }
    }

    pub(crate) fn forget(&mut self, fx: &mut Effects<'_>, id: InstanceId, reason: &str) {
        let Some(old) = self.instance(id).cloned() else { return };
        self.fence(fx, &old);
        self.remove_instance(id);
        let event = fx.event(EventKind::InstanceGone, Some(&old.app), old.name(), reason.to_owned());
        event.instance = Some(id);
        event.node = Some(old.node);
        self.touch_instance(fx, &old);
    }

    fn forget_app(&mut self, fx: &mut Effects<'_>, key: &AppKey) {
        let gone = self.apps.get(key).is_some_and(|a| a.removing) && self.instances_of(key).next().is_none();
        if !gone {
            fx.refused += 1;
            return;
        }

        self.forget_failed_deploys(key);
        self.forget_preemptions(key);
        self.forget_repository(key);
        self.forget_controls(key);
        self.settings.remove(&crate::app::secret::build_secrets_key(key));
        self.settings.remove(&crate::app::precedence::record_key(key));
        self.forget_dependency_requests(fx, key);
        let keeps_secrets = self.may_keep_secrets(key) && !self.is_being_purged(key);
        let mut own_secrets = self.own_secret_names(key);
        own_secrets.extend(self.forget_database(fx, key));
        let config = self.configs.remove(&ConfigKey::of_app(key));
        self.keep_backup_opt_outs(key);
        let membership = self.project_of(key);
        let project = membership.clone().filter(|_| self.volumes_of(key).next().is_some());
        if let Some(app) = self.apps.remove(key) {
            self.forget_volumes(fx, &app);
        }
        self.note_former_project(key, project);
        if self.releases_of(key).any(|release| release.spec.stored_files.is_some()) {
            let name = (key.tenant.clone(), crate::app::files::image_name(key.app.as_str()));
            fx.touched.images |= self.images.remove(&name).is_some();
        }

        self.note_removed_releases(key);
        let releases: Vec<_> = self.releases_of(key).map(|r| r.number).collect();
        let mut secrets = BTreeSet::new();
        for number in releases {
            if let Some(release) = self.releases.remove(&(key.clone(), number)) {
                secrets.extend(release.spec.all_secrets().into_iter().map(|secret| secret.name.clone()));
            }
        }
        // With all their versions, since the config may pin one that is not the newest.
        let kept = config.filter(|_| keeps_secrets).map(|config| self.keep_secrets(fx, key, &config));
        let kept = kept.unwrap_or_default();
        if let Some(project) = membership.filter(|_| keeps_secrets) {
            self.keep_project_secrets(key, &project);
        }
        self.drop_versions(&key.tenant, &secrets - &kept);
        self.drop_own_secrets(key, &own_secrets - &kept);

        let deployments: Vec<_> = self.deployments_of(key).map(|d| d.id).collect();
        for id in deployments {
            self.deployments.remove(&(key.clone(), id));
        }

        fx.touch(key);
        fx.event(EventKind::Removed, Some(key), key.to_string(), "app removed".into());
    }

    pub(crate) fn touch_instance(&self, fx: &mut Effects<'_>, instance: &Instance) {
        fx.touch(&instance.app);
        fx.touched.nodes.insert(instance.node);
    }

    /// Applies an agent's report. (attempt, step) only increases, so late and duplicate reports change
    /// nothing. An instance that was asked to stop and has stopped is removed.
    pub(crate) fn observe(
        &mut self,
        fx: &mut Effects<'_>,
        node: crate::ids::NodeId,
        report: &crate::command::Report,
    ) {
        let Some(old) = self.instance(report.instance).filter(|i| i.node == node).cloned() else { return };
        let seen = &report.observed;
        let is_late = (seen.attempt, seen.step) <= (old.observed.attempt, old.observed.step);
        if is_late && !is_planted(Bug::TakesLateReports) {
            return;
        }

        if seen.phase != old.observed.phase || seen.ready != old.observed.ready {
            let event = fx.event(EventKind::InstancePhase, Some(&old.app), old.name(), describe(seen));
            event.fact = Some(fact_of(seen));
            event.instance = Some(old.id);
            event.node = Some(node);
        }

        for (sidecar, before) in seen.sidecars.iter().zip(&old.observed.sidecars) {
            if let Some(exit) = sidecar.last_exit.as_ref().filter(|_| sidecar.restarts > before.restarts) {
                let text = format!("sidecar {} is restarted: {exit}", sidecar.name);
                let event = fx.event(EventKind::InstancePhase, Some(&old.app), old.name(), text);
                event.fact = Some(Fact::Other);
                event.instance = Some(old.id);
                event.node = Some(node);
            }
        }

        self.record_kept_layers(fx, &old, &seen.kept_layers);
        let mut instance = Instance::clone(&old);
        instance.observed = seen.clone();
        if seen.ready {
            instance.awaited_page = None;
            self.renew_deadline(fx, &old);
        }
        if seen.phase == Phase::Backoff && old.observed.phase != Phase::Backoff {
            self.extend_watch(fx, &instance.app, instance.release);
        }
        self.touch_instance(fx, &instance);

        let over = instance.desired == Desired::Stop && seen.phase == Phase::Stopped;
        self.put_instance(instance);
        // The record holds the freed capacity until the plan that places the successor forgets it.
        let holds_capacity = self.feature_level >= LEVEL_5 && old.cause.reason.has(Reason::MakesRoom);
        if over && !holds_capacity {
            self.forget(fx, old.id, &format!("stopped: {}", old.cause.reason));
        }
    }
}

fn fact_of(seen: &Observed) -> Fact {
    match seen.phase {
        Phase::Running if seen.ready => Fact::InstanceReady,
        Phase::Running => Fact::InstanceUnready { is_port_closed: seen.message.has(Reason::PortClosed) },
        _ => Fact::Other,
    }
}

fn describe(seen: &Observed) -> String {
    let phase = match seen.phase {
        Phase::Pending => "pending",
        Phase::Preparing => "preparing",
        Phase::Starting => "starting",
        Phase::Running if seen.ready => "ready",
        Phase::Running => "running, not ready",
        Phase::Backoff if seen.has_completed() => "completed",
        Phase::Backoff if seen.has_exited() => "failed",
        Phase::Backoff => "waiting to be started again",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
    };

    match (&seen.last_exit, seen.message.is_empty()) {
        (Some(exit), true) if seen.phase == Phase::Backoff => format!("{exit}; {phase}"),
        (_, true) => phase.to_owned(),
        (_, false) => format!("{phase}: {}", seen.message),
    }
}
