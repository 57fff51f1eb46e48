//! The life of a foreground node, standalone (`nodectl dev`) or in a cluster: `start.rs`, then `ready.rs`,
//! then a wait for a reason to stop, then `handover.rs` and `shutdown.rs`.

mod context;
mod departure;
mod handover;
mod options;
mod ready;
pub(crate) mod run_dir;
mod shutdown;
mod signals;
mod start;
mod systemd;
pub(crate) mod teardown;
mod upgrading;

pub(crate) use context::{Context, SOCKET_NAME};
pub use options::{Options, Part, Standing, Up};

use crate::instances::handover::hand_over_primaries;
use crate::member::identity::CLONE_ADVICE;
use crate::setup::data_dir::DataDir;
use crate::state::source::StateSource;
use crate::upgrade;
use nodectl_agent::{Agent, containers};
use nodectl_runtime::Runtime;
use signals::{Stop, StopSignal};
use start::Started;
use std::time::Duration;
use systemd::Extent;

/// How long a removed server keeps running until it is demoted from voter: the demotion may need its vote.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_TASKS: Duration = Duration::from_secs(5);

/// The components that must shut down in a specific order.
struct Node {
    context: Context,
    agent: Agent,
    /// Ends the agent ahead of the other tasks.
    agent_shutdown: tokio_util::sync::CancellationToken,
    containers: containers::Host,
    runtime: Runtime,
    floating: crate::network::floating::Floating,
    logs: std::sync::Arc<nodectl_logs::Archive>,
    /// Holds the directory's lock.
    _data_dir: DataDir,
}

/// The reason that a node stops.
enum Exit {
    Signal,
    /// The cluster refused this worker, because another machine has its identity.
    Refused,
    Removed,
    Upgrade,
    /// This worker has become a server.
    Promoted,
    TaskFailed(String),
    /// `on_up` failed.
    CallerFailed(anyhow::Error),
}

/// Runs a node until Ctrl-C or SIGTERM, then stops its containers and removes everything except its data
/// directory (but see [`Options::leave_running`]). `on_up` is called once, when all previous workloads are
/// running again.
///
/// # Errors
/// The node cannot start, or an essential task fails.
pub async fn run<F>(options: Options, on_up: impl FnOnce(Up) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    upgrade::prepare_process();
    upgrade::check_replaced_version()?;
    // Each instance takes three files, and a shell's soft limit is 1,024.
    nodectl_runtime::host::raise_file_limit();
    nodectl_runtime::cgroup::protection::lock_own_code();
    // A standalone node's service runs `dev` too, with `--leave-running`.
    let is_dev = matches!(options.part, Part::Alone { .. }) && !options.leave_running;
    let mut stop = StopSignal::listen(is_dev)?;
    let opened = tokio::select! {
        biased;
        opened = start::open(&options) => opened?,
        () = stop.wait() => return Ok(()),
    };
    // From here the first Ctrl-C does not cancel startup, which would leak partly created resources.
    let started = start::start(&options, opened).await?;
    if upgrade::is_test_run() {
        return test_upgrade(&options, started).await;
    }

    let Started { node, tasks, mut failures, up } = started;
    let refused = match &node.context.state_source {
        StateSource::Worker(link) => link.refused.clone(),
        StateSource::Server(_) => Default::default(),
    };
    let serve = async {
        let settled = async {
            let standing = node.standing().await;
            node.settled().await;
            standing
        };
        let standing = systemd::report_ready_after(settled).await;
        // `on_up` lasts for as long as `dev` watches a directory.
        tokio::select! {
            biased;
            Err(error) = on_up(Up { standing, ..up }) => Err(error),
            () = upgrading::restart_requested(&node.context.state_source) => Ok(()),
        }
    };
    let exit = tokio::select! {
        biased;
        () = stop.wait() => Exit::Signal,
        () = refused.cancelled() => Exit::Refused,
        () = removed(&node.context) => Exit::Removed,
        () = promoted(&node.context) => Exit::Promoted,
        failure = failures.recv() => Exit::TaskFailed(failure.unwrap_or_default()),
        served = serve => served.map_or_else(Exit::CallerFailed, |()| Exit::Upgrade),
    };

    let mut leaves_workloads = options.leave_running && stop.came() == Some(Stop::Terminate);
    let (is_planned, mut result) = (matches!(exit, Exit::Signal), Ok(()));
    match exit {
        Exit::Upgrade => {
            hand_over_primaries(&node.context, &node.containers).await;
            node.leave().await;
            tasks.finish(STOP_TASKS).await;
            return Err(upgrading::exec_supervisor(&options));
        }
        Exit::Promoted => {
            tracing::info!("the cluster needs another server; restarting this node as one");
            hand_over_primaries(&node.context, &node.containers).await;
            node.leave().await;
            tasks.finish(STOP_TASKS).await;
            return Err(upgrading::restart(&options));
        }
        Exit::TaskFailed(failure) => {
            let message = node.abandon(&failure).await;
            tasks.finish(STOP_TASKS).await;
            anyhow::bail!(message);
        }
        Exit::Removed => {
            record_removal(&node.context)?;
            leaves_workloads = false;
        }
        Exit::CallerFailed(error) => result = Err(error),
        Exit::Signal | Exit::Refused => {}
    }
    // Checked again, because a refusal outranks a signal that arrived with it.
    if refused.is_cancelled() {
        leaves_workloads = false;
        result = Err(anyhow::anyhow!(
            "another machine is running with this node's identity, so this one has \
             stopped: one data directory is a copy of the other. {CLONE_ADVICE}"
        ));
    }

    let extent = if leaves_workloads { systemd::stop_extent().await } else { Extent::Machine };
    if extent == Extent::Node {
        node.leave().await;
        tasks.finish(STOP_TASKS).await;
        return result;
    }

    let mut disposal = None;
    if is_planned && !refused.is_cancelled() {
        disposal = node.hand_over(extent == Extent::Machine).await;
    } else {
        hand_over_primaries(&node.context, &node.containers).await;
    }

    if leaves_workloads {
        node.stop_with_host(&tasks.shutdown).await;
    } else {
        node.stop(&tasks.shutdown).await;
    }
    if let Some(disposal) = disposal {
        result = result.and(disposal.perform().await);
    }
    tasks.finish(STOP_TASKS).await;
    result
}

/// Runs a new binary only until it has shown that it is healthy.
async fn test_upgrade(options: &Options, started: Started) -> anyhow::Result<()> {
    let Started { node, tasks, mut failures, .. } = started;
    let healthy = upgrading::healthy(&node.context.state_source, node.context.node, &node.context.supervisor);
    let result = tokio::select! {
        health = healthy => health.and_then(|()| Ok(upgrade::report_healthy(&options.data_dir)?)),
        failure = failures.recv() => Err(anyhow::anyhow!(failure.unwrap_or_default())),
    };

    node.leave().await;
    tasks.finish(STOP_TASKS).await;
    result
}

/// Completes when this node has been removed from its cluster.
async fn removed(context: &Context) {
    let Some(cluster) = &context.cluster else { return std::future::pending().await };
    tokio::select! {
        () = context.state_source.removed(context.node) => context.state_source.voteless(DEMOTION_TIMEOUT).await,
        () = cluster.removal_reported() => {}
    }
}

/// Completes when this worker must restart as a server.
async fn promoted(context: &Context) {
    match (&context.cluster, &context.state_source) {
        (Some(cluster), StateSource::Worker(link)) => cluster.wait_for_promotion(link.session.current).await,
        _ => std::future::pending().await,
    }
}

fn record_removal(context: &Context) -> anyhow::Result<()> {
    eprintln!(
        "this node is no longer in the cluster: it was removed, or the cluster was recovered or restored without it; stopping its instances"
    );
    context.cluster.as_ref().map_or(Ok(()), |cluster| cluster.mark_removed())
}
