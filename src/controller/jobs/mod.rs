//! The leader's loop: commits the decisions of `scheduler::jobs`, and follows each running task on
//! its node. Tasks do not depend on it, so a new leader simply follows them again.

mod sweep;

use crate::EffectError;
use crate::store::{Store, StoreError};
use futures_util::FutureExt;
use futures_util::future::join_all;
use nodectl_base::background;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::{ProcessSpec, Release};
use nodectl_model::command::Rejection;
use nodectl_model::ids::{Digest, NodeId, ProcessName};
use nodectl_model::task::access::Obstacle;
use nodectl_model::task::job::JobKey;
use nodectl_model::task::{DEFAULT_DISK_BYTES, Limits, Outcome};
use nodectl_proto::v1;
use nodectl_scheduler::jobs::{Assigned, Decision, Planner};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// The cluster time can jump, so a timer alone could fire late.
const STEP_INTERVAL_MAX: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A follower waits if this is full, and its node keeps the outcome meanwhile.
const BUFFERED_OUTCOMES: usize = 256;

/// A task's outcome, or the panic of its follower.
type Report = std::thread::Result<(JobKey, String, Outcome)>;

/// The task executors of all nodes.
#[tonic::async_trait]
pub trait Executors: Send + Sync + 'static {
    /// Whether the node's executor answers. The caller sets the deadline.
    async fn is_reachable(&self, node: NodeId) -> bool;
    /// Copies an image to a worker, which may not fetch it by itself.
    async fn prefetch_image(&self, image: &Digest, node: NodeId) -> Result<(), EffectError>;
    /// Starts or joins the task `id`, or cancels it if there is no command. Returns its outcome, or `None` if
    /// contact with the node was lost.
    async fn execute(&self, node: NodeId, id: &str, command: Option<Command<'_>>) -> Option<Outcome>;
    /// `None` if the node did not answer.
    async fn sweep(&self, node: NodeId, request: v1::SweepTasksRequest) -> Option<Swept>;
}

/// One action of a job, ready to run.
pub struct Command<'a> {
    /// The state that the command comes from, which has its secrets.
    pub state: &'a ClusterState,
    pub release: &'a Release,
    pub name: &'a ProcessName,
    pub process: ProcessSpec,
    /// The named volumes among the process's mounts. If empty, none is mounted.
    pub volumes: Vec<Arc<VolumeRecord>>,
    pub exec: v1::ExecStart,
    pub limits: Limits,
}

/// A node's response to a sweep.
pub struct Swept {
    /// The inspected tasks that have ended, by id.
    pub ended: Vec<(String, Outcome)>,
    /// Whether the node has logs left for a later sweep.
    pub has_garbage: bool,
}

/// The dependencies of the loops in this module.
#[derive(Clone)]
pub(crate) struct Jobs {
    pub store: Arc<dyn Store>,
    pub executors: Arc<dyn Executors>,
}

/// By task id and whether it is cancelled, so that a cancellation replaces the follower.
type Followers = BTreeMap<(String, bool), AbortOnDropHandle<()>>;

impl Jobs {
    /// Runs due jobs until the store closes.
    pub async fn run(self) {
        let (mut planner, mut watch) = (Planner::default(), self.store.watch());
        let (reporter, mut reports) = mpsc::channel::<Report>(BUFFERED_OUTCOMES);
        let mut followers = Followers::new();
        loop {
            // The supervisor polls, so it stops this loop late. Until then, decisions would be forwarded to
            // the new leader.
            if !self.store.leader().is_this {
                tokio::time::sleep(STEP_INTERVAL_MAX).await;
                continue;
            }

            while let Ok(report) = reports.try_recv() {
                handle_report(&mut planner, report);
            }
            let decisions = planner.step(&self.store.view().state, self.store.now());
            followers = self.update_followers(followers, &planner, &reporter);
            self.commit_decisions(&mut planner, decisions).await;

            let delay = planner.wake_at().map_or(rest::PERIOD, |at| at.since(self.store.now()));
            tokio::select! {
                view = watch.changed() => if view.is_none() { return },
                Some(report) = reports.recv() => handle_report(&mut planner, report),
                () = tokio::time::sleep(delay), if delay < rest::PERIOD => {}
                () = rest::poll(STEP_INTERVAL_MAX) => {}
            }
        }
    }

    /// Returns one follower for each assigned task, and stops the others.
    fn update_followers(
        &self,
        mut previous: Followers,
        planner: &Planner,
        reporter: &mpsc::Sender<Report>,
    ) -> Followers {
        let followers = planner.assigned().map(|assigned| {
            let key = (assigned.task.id.clone(), assigned.is_cancelled);
            let follower = previous.remove(&key).unwrap_or_else(|| {
                AbortOnDropHandle::new(background::spawn(
                    self.clone().follow(assigned.clone(), reporter.clone()),
                ))
            });
            (key, follower)
        });
        followers.collect()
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
                tracing::info!(%job, %node, "a node does not answer; placing the job elsewhere");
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
        let response = tokio::time::timeout(PROBE_TIMEOUT, self.executors.is_reachable(node)).await;
        if response == Ok(true) { Ok(()) } else { Err(node) }
    }

    /// Runs until the node reports an outcome. The planner ends it if the node is lost.
    async fn follow(self, assigned: Assigned, reporter: mpsc::Sender<Report>) {
        let outcome = async {
            loop {
                if let Some(outcome) = self.try_follow(&assigned).await {
                    return outcome;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let outcome = AssertUnwindSafe(outcome).catch_unwind().await;
        let _ = reporter.send(outcome.map(|outcome| (assigned.job, assigned.task.id, outcome))).await;
    }

    async fn try_follow(&self, assigned: &Assigned) -> Option<Outcome> {
        let (state, node) = (self.store.view().state, assigned.task.node());
        let command = command(&state, assigned);

        let is_worker = state.nodes.get(&node).is_some_and(|node| node.raft_id.is_none());
        // The task may be running already. If not, the node reports the missing image.
        if let Some(command) = command.as_ref().filter(|_| is_worker) {
            for image in Vec::from_iter(state.images_on(command.release, node)) {
                if let Err(error) = self.executors.prefetch_image(image, node).await {
                    tracing::warn!(%error, job = %assigned.job, "could not copy a job's image to a worker");
                }
            }
        }

        let present = command.as_ref().and_then(|command| state.release_to_start(command.release));
        let command = command.map(|it| Command { release: present.as_ref().unwrap_or(it.release), ..it });
        self.executors.execute(node, &assigned.task.id, command).await
    }
}

/// Passes an outcome to the planner. A follower's panic becomes the loop's, because its task would otherwise
/// count as running for ever.
fn handle_report(planner: &mut Planner, report: Report) {
    let (job, id, outcome) = report.unwrap_or_else(|panic| resume_unwind(panic));
    planner.handle_outcome(job, id, outcome);
}

/// `None` if the task must not run.
fn command<'a>(state: &'a ClusterState, assigned: &'a Assigned) -> Option<Command<'a>> {
    let Assigned { job, request, task, .. } = assigned;
    let (release, spec) = state.job_in_release(job, assigned.release).filter(|_| !assigned.is_cancelled)?;
    let action = spec.all_actions().find(|action| action.name.as_str() == task.action)?;

    // A job without a schedule has the zone of the job that it follows.
    let scheduled = state.scheduled_job(job).filter(|_| spec.schedule.is_none());
    let timezone = &scheduled.as_deref().unwrap_or(spec).timezone;
    let env = [
        ("NODECTL_JOB", job.name.to_string()),
        ("NODECTL_JOB_RUN", request.number.to_string()),
        ("NODECTL_JOB_DUE", format_time(request.due_ms, timezone)),
        ("NODECTL_JOB_ACTION", task.action.clone()),
        ("NODECTL_JOB_ATTEMPT", task.attempt.to_string()),
    ];
    let outcome = assigned.outcome.map(|outcome| ("NODECTL_JOB_OUTCOME", outcome.name().to_owned()));
    let env = env.into_iter().chain(outcome).map(|(name, value)| (name.to_owned(), value)).collect();
    let exec = v1::ExecStart { command: action.command.clone(), env, ..Default::default() };
    let limits = Limits {
        cpu_max_milli: spec.process.cpu_max_milli,
        memory_bytes: spec.process.memory_bytes,
        disk_bytes: DEFAULT_DISK_BYTES,
        timeout: match assigned.outcome {
            Some(_) => spec.cleanup_timeout(),
            None => action.timeout.map_or(spec.timeout, |timeout| timeout.min(spec.timeout)),
        },
    };

    // The task is on the node of the volumes in its record, and counts as a writer only of those.
    let mut access = state.job_access(release, spec);
    if let Some(access) = access.as_mut().filter(|access| access.entries() != task.volumes) {
        access.withhold_all(Obstacle::Rescaled);
    }
    let process =
        access.as_ref().map_or_else(|| spec.process.clone(), |access| access.apply_to(&spec.process));
    let volumes = access.map(|access| access.records(state)).unwrap_or_default();

    Some(Command { state, release, name: &job.name, process, volumes, exec, limits })
}
