//! The leader's loop: commits the decisions of `scheduler::jobs`, and follows each running task on
//! its node. Tasks do not depend on it, so a new leader simply follows them again.

use crate::api::Api;
use crate::api::StoreError;
use crate::model::ClusterState;
use crate::model::app::job::schedule::format_time;
use crate::model::cluster::features::LEVEL_2;
use crate::model::command::Rejection;
use crate::model::ids::{Digest, NodeId};
use crate::model::task::job::JobKey;
use crate::model::task::{DEFAULT_DISK_BYTES, Limits, Outcome};
use crate::proto::v1::{self, task_event::Event};
use crate::scheduler::jobs::{Assigned, Decision, Planner};
use crate::task::{Run, outcome_of};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// A change of leadership need not change the state, so it is polled.
const LEADERSHIP_POLL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A follower waits if this is full, and its node keeps the outcome meanwhile.
const BUFFERED_OUTCOMES: usize = 256;

type Report = (JobKey, String, Outcome);

impl Api {
    /// Starts the loop that runs due jobs while this server is the leader.
    pub(crate) fn spawn_jobs(&self) {
        let api = self.clone();
        if self.tasks.is_some() {
            tokio::spawn(self.stopping.clone().run_until_cancelled_owned(async move {
                loop {
                    if api.leads_jobs() {
                        api.lead_jobs().await;
                    }
                    tokio::time::sleep(LEADERSHIP_POLL).await;
                }
            }));
        }
    }

    fn leads_jobs(&self) -> bool {
        self.store.leader().is_this && self.store.view().state.feature_level >= LEVEL_2
    }

    async fn lead_jobs(&self) {
        let _sweeper = AbortOnDropHandle::new(tokio::spawn(self.clone().sweep_tasks_periodically()));
        let (mut planner, mut watch) = (Planner::default(), self.store.watch());
        let (reporter, mut reports) = mpsc::channel::<Report>(BUFFERED_OUTCOMES);
        // By task id and whether it is cancelled, so that a cancellation replaces the follower.
        let mut followers = BTreeMap::<(String, bool), AbortOnDropHandle<()>>::new();
        while self.leads_jobs() {
            while let Ok((job, id, outcome)) = reports.try_recv() {
                planner.handle_outcome(job, id, outcome);
            }
            let decisions = planner.step(&self.store.view().state, self.store.now());
            let mut previous = std::mem::take(&mut followers);
            for assigned in planner.assigned() {
                let key = (assigned.task.id.clone(), assigned.is_cancelled);
                let follower = previous.remove(&key).unwrap_or_else(|| {
                    AbortOnDropHandle::new(tokio::spawn(
                        self.clone().follow(assigned.clone(), reporter.clone()),
                    ))
                });
                followers.insert(key, follower);
            }
            drop(previous);
            self.commit_decisions(&mut planner, decisions).await;
            let delay = planner.wake_at().map_or(LEADERSHIP_POLL, |at| at.since(self.store.now()));
            tokio::select! {
                view = watch.changed() => if view.is_none() { return },
                Some((job, id, outcome)) = reports.recv() => planner.handle_outcome(job, id, outcome),
                () = tokio::time::sleep(delay.min(LEADERSHIP_POLL)) => {}
            }
        }
    }

    /// A task on a dead node can only be reported as lost, so each node is probed before it gets
    /// one. That matters after an election, when the dead leader still counts as up.
    async fn commit_decisions(&self, planner: &mut Planner, decisions: Vec<Decision>) {
        let nodes: BTreeSet<NodeId> = decisions.iter().flat_map(|decision| decision.nodes.clone()).collect();
        let probes: Vec<_> = nodes.into_iter().map(|node| self.probe(node)).collect();
        let silent: BTreeSet<NodeId> = join_all(probes).await.into_iter().filter_map(Result::err).collect();
        let mut proposals = Vec::new();
        for Decision { job, action, nodes } in decisions {
            for node in nodes.intersection(&silent) {
                planner.handle_unreachable(job.clone(), *node, self.store.now());
            }
            if nodes.is_disjoint(&silent) {
                proposals.push(async move {
                    match self.store.propose("scheduler", action).await {
                        Ok(_)
                        | Err(StoreError::Rejected(Rejection::Conflict(_)) | StoreError::NoLeader(_)) => {}
                        Err(error) => tracing::warn!(%error, %job, "could not record a job's progress"),
                    }
                });
            }
        }
        join_all(proposals).await;
    }

    async fn probe(&self, node: NodeId) -> Result<(), NodeId> {
        if self.node == Some(node) {
            return Ok(());
        }
        let answer = tokio::time::timeout(PROBE_TIMEOUT, self.sweep_node(node, Default::default())).await;
        if matches!(answer, Ok(Ok(_))) { Ok(()) } else { Err(node) }
    }

    /// Runs until the node reports an outcome. The planner ends it if the node is lost.
    async fn follow(self, assigned: Assigned, reporter: mpsc::Sender<Report>) {
        let outcome = loop {
            if let Some(outcome) = self.try_follow(&assigned).await {
                break outcome;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };
        let _ = reporter.send((assigned.job, assigned.task.id, outcome)).await;
    }

    async fn try_follow(&self, assigned: &Assigned) -> Option<Outcome> {
        let (state, node) = (self.store.view().state, assigned.task.node());
        let cancellation = v1::DelegatedTask { id: assigned.task.id.clone(), ..Default::default() };
        let (task, image) = self.job_command(&state, assigned).unzip();
        if let Some(image) =
            image.filter(|_| state.nodes.get(&node).is_some_and(|node| node.raft_id.is_none()))
        {
            // The task may be running already. If not, the node reports the missing image.
            if let Err(error) = self.host.prefetch_image(&image, node).await {
                tracing::warn!(%error, job = %assigned.job, "could not copy a job's image to a worker");
            }
        }
        let mut events =
            self.execute_on(node, task.unwrap_or(cancellation), stream::empty().boxed()).await.ok()?;
        match events.next().await?.ok()?.event? {
            Event::Finished(result) => Some(outcome_of(result)),
            _ => None,
        }
    }

    /// The request for the task's node, and its image; `None` if the task must not run.
    fn job_command(&self, state: &ClusterState, assigned: &Assigned) -> Option<(v1::DelegatedTask, Digest)> {
        let Assigned { job, request, task, .. } = assigned;
        let (release, spec) =
            state.job_in_release(job, assigned.release).filter(|_| !assigned.is_cancelled)?;
        let action = spec.actions.iter().find(|action| action.name.as_str() == task.action)?;
        let env = [
            ("NODECTL_JOB", job.name.to_string()),
            ("NODECTL_JOB_RUN", request.number.to_string()),
            ("NODECTL_JOB_DUE", format_time(request.due_ms, &spec.timezone)),
            ("NODECTL_JOB_ACTION", task.action.clone()),
            ("NODECTL_JOB_ATTEMPT", task.attempt.to_string()),
        ];
        let env = env.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let exec = v1::ExecStart { command: action.command.clone(), env, ..Default::default() };
        let limits = Limits {
            cpu_max_milli: spec.process.cpu_max_milli,
            memory_bytes: spec.process.memory_bytes,
            disk_bytes: DEFAULT_DISK_BYTES,
            timeout: action.timeout.map_or(spec.timeout, |timeout| timeout.min(spec.timeout)),
        };
        let run = Run::new(release, &job.name, &spec.process, exec);
        let task = v1::DelegatedTask { is_job: true, ..self.delegated_task(state, &task.id, run, limits) };
        Some((task, release.image.clone()))
    }
}
