//! When all faults are over and people are quiet: whether everything is as wanted, and stays so.

use crate::operations::Violation;
use crate::world::{Fact, World, WorldEvent};
use nodectl_model::app::{DeploymentStatus, Strategy};
use nodectl_model::ids::ProcessKey;
use nodectl_model::instance::{Desired, Phase};
use nodectl_model::project;
use nodectl_scheduler::plan;
use std::collections::BTreeSet;

/// The longest pause before a restart is five minutes; a deployment before it may take one.
pub const LIMIT_MS: u64 = 480_000;
/// How long it is watched after that.
pub const STAYS_MS: u64 = 8_000;
/// A program that crashes every few seconds is reported all the time: a moment of quiet between.
pub const AGAIN_MS: u64 = 60_000;

impl World {
    /// Each second.
    pub fn look(&mut self) {
        self.later(1000, WorldEvent::Look);
        self.facts.push(Fact::Tick);
        self.count_evictions();
        if self.has_volumes() {
            self.retire_removed_nodes();
            self.count_volume_events();
        }
        if self.has_priorities() {
            self.count_priority_events();
        }
        if self.now < self.faults.end_at {
            return;
        }
        if !self.faults.is_over {
            self.heal();
        }

        // Said until it is so: a proposal may find no leader yet.
        let closed = self.log.truth.nodes.values().any(|n| n.cordoned || n.draining);
        if closed
            && self.seed.is_multiple_of(2)
            && let Some(leader) = self.log.leader
        {
            self.open_all_nodes(leader);
        }

        if let Some(leader) = self.log.leader {
            self.resume_all(leader);
        }

        let is_well = self.unmet().is_none();
        match self.converged_at {
            None if is_well => {
                self.note(|| "everything is as wanted".into());
                self.converged_at = Some(self.now);
            }
            Some(at) => self.stayed_so = is_well && self.now > at + STAYS_MS,
            None => {}
        }
    }

    /// All is well, has been for a while, and still is.
    pub fn is_quiet(&self) -> bool {
        self.stayed_so
    }

    /// Whether a request to the process has to be answered: it has ready instances, and all of
    /// them are of releases without faults of their own.
    pub fn serves(&self, process: &ProcessKey) -> bool {
        let mut all =
            self.log.truth.instances_of(&process.app).filter(|i| i.process == process.process).peekable();
        all.peek().is_some() && all.all(|i| i.is_ready() && self.behaviour_of(i.id).is_good())
    }

    /// The first thing that is not as wanted; `None` when all is well.
    pub fn unmet(&self) -> Option<String> {
        self.unmet_log()
            .or_else(|| Some(self.unfinished_operations()?.message))
            .or_else(|| self.unmet_plan())
            .or_else(|| self.unmet_instances())
            .or_else(|| self.unmet_tables())
    }

    pub fn unfinished_operations(&self) -> Option<Violation> {
        self.operations.as_ref()?.unfinished(&self.log.truth)
    }

    fn unmet_log(&self) -> Option<String> {
        if self.log.leader.is_none() {
            return Some("there is no leader".into());
        }

        let last = self.log.entries.len() as u64;
        let behind =
            self.servers().find(|n| self.nodes[*n].server.as_ref().is_some_and(|s| s.state.index < last));
        if let Some(node) = behind {
            return Some(format!("node-{} is behind the log", node + 1));
        }

        let idle = |n: &crate::node::Node| n.agent.as_ref().is_some_and(|a| a.queue.is_idle());
        let busy = self.nodes.iter().find(|n| !n.is_retired && !idle(n));
        busy.map(|n| format!("{} still has something to report", n.name))
    }

    fn unmet_plan(&self) -> Option<String> {
        let truth = &self.log.truth;
        if let Some(node) =
            truth.nodes.values().find(|n| n.status == nodectl_model::cluster::node::NodeStatus::Down)
        {
            return Some(format!("{} is still thought down", node.name));
        }

        let planned = plan(truth, None, self.cluster_now());
        if let Some(change) = planned.changes.first() {
            return Some(format!("the plan is no fixpoint: {change:?}"));
        }

        let running = truth.deployments.values().find(|d| d.status == DeploymentStatus::Running);
        running.map(|d| format!("a deployment of {} runs still", d.app))
    }

    fn unmet_instances(&self) -> Option<String> {
        let truth = &self.log.truth;
        let mut wanted = BTreeSet::new();
        for instance in truth.instances() {
            if instance.desired == Desired::Stop {
                return Some(format!("{} ({}) is not gone", instance.name(), instance.id));
            }
            wanted.insert((instance.id, instance.node));

            let app = truth.app(&instance.app);
            let is_held = app.is_some_and(|app| app.serving != Some(instance.release));
            let is_good = self.behaviour_of(instance.id).is_good();
            if is_good && !is_held && !instance.is_ready() {
                return Some(format!(
                    "{} ({}) is not ready: {:?} attempt {} step {}",
                    instance.name(),
                    instance.id,
                    instance.observed.phase,
                    instance.observed.attempt,
                    instance.observed.step
                ));
            }

            if is_good && instance.observed.ready {
                let key = (instance.id, instance.observed.attempt);
                let node = &self.nodes[self.node_of(instance.node)?];
                if node.containers.get(&key).is_none_or(|c| c.exit.is_some()) {
                    return Some(format!(
                        "{} ({}) is said to be ready, and does not run",
                        instance.name(),
                        instance.id
                    ));
                }
            }

            if instance.observed.phase == Phase::Stopped {
                return Some(format!("{} is gone and not forgotten", instance.name()));
            }
        }

        for node in &self.nodes {
            if let Some((key, _)) =
                node.containers.iter().find(|(key, _)| !wanted.contains(&(key.0, node.id)))
            {
                return Some(format!("{}@{} runs on {} and is not wanted", key.0, key.1, node.name));
            }
        }

        self.unmet_counts()
    }

    /// Every process has as many as are wanted, or the plan says why not.
    fn unmet_counts(&self) -> Option<String> {
        let truth = &self.log.truth;
        let report = plan(truth, None, self.cluster_now()).report;
        for app in truth.apps.values().filter(|app| !app.stopped && !app.removing) {
            // A failed release that is held leaves what it got.
            let Some(target) = app.target.filter(|target| app.serving == Some(*target)) else { continue };
            let Some(release) = truth.release(&app.key, target).filter(|_| app.split.is_none()) else {
                continue;
            };

            // An instance that never becomes ready is never moved off a drained node either.
            if !truth.instances_of(&app.key).all(|i| self.behaviour_of(i.id).is_good()) {
                continue;
            }

            // A recreate rollout keeps the other release whole while any of its processes has no place.
            let waits_as_a_whole = release.spec.deploy.strategy == Strategy::Recreate
                && truth.instances_of(&app.key).any(|i| i.release != target);

            for (name, spec) in &release.spec.processes {
                let wanted = nodectl_scheduler::wanted(truth, app, name, spec) as usize;
                let own = truth.instances_of(&app.key).filter(|i| i.process == *name);
                let there = own.filter(|i| !outlasts_drain(truth, i)).count();
                let is_reported =
                    report.iter().any(|u| u.app == app.key && (waits_as_a_whole || u.process == *name));
                if there != wanted && !is_reported {
                    return Some(format!("{}/{name} has {there} of {wanted}", app.key));
                }
            }
        }

        None
    }

    fn unmet_tables(&self) -> Option<String> {
        for node in &self.nodes {
            let Some(proxy) = &node.proxy else { continue };
            let mut table = project::routing_table(&self.log.truth, node.id);
            table.version = proxy.table.version;
            if proxy.table != table {
                return Some(format!(
                    "the proxy of {} has an old table (of {:?}, the state is at {})",
                    node.name, proxy.table.version, self.log.truth.index
                ));
            }
        }

        None
    }
}

/// A process that runs everywhere stays on a draining node while another instance, such as a pinned one, does.
fn outlasts_drain(state: &nodectl_model::ClusterState, instance: &nodectl_model::instance::Instance) -> bool {
    let is_everywhere = |i: &nodectl_model::instance::Instance| {
        let spec =
            state.release(&i.app, i.release).and_then(|release| release.spec.processes.get(&i.process));
        spec.is_some_and(|spec| spec.placement.extent == nodectl_model::app::placement::Extent::Everywhere)
    };
    is_everywhere(instance)
        && state.nodes.get(&instance.node).is_some_and(|node| node.draining)
        && state.instances_on(instance.node).any(|other| !is_everywhere(other))
}
