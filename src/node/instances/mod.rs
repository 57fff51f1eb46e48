//! Connects the agent to this node's containers, proxy, secrets and leases.

mod gate;
pub(crate) mod handover;
mod leases;
mod peers;
mod secrets;

use crate::network::bridge::Bridge;
use crate::run::Context;
use crate::state::source::Reports;
use crate::storage::ImageStorage;
use gate::ProxyGate;
use nodectl_agent::leases::Leases;
use nodectl_agent::{Adopted, Agent, Ended, containers};
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_model::ids::NodeId;
use nodectl_runtime::Runtime;
use nodectl_runtime::trial::Loopback;
use nodectl_runtime::volumes::Volumes;
use secrets::Opener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Time allowed for in-flight requests when an instance stops, unless its own grace period is longer.
const DRAIN: Duration = Duration::from_secs(10);

/// This node's containers, before the agent takes charge of them.
pub(crate) struct Instances {
    pub runtime: Runtime,
    pub containers: containers::Host,
    leases: Leases,
    adopted: Vec<Adopted>,
    exits: mpsc::UnboundedReceiver<Ended>,
}

impl Instances {
    /// Opens the runtime, adopts the containers that are still running, and frees the addresses of the others.
    pub async fn adopt(
        context: &Context,
        images: &ImageStorage,
        bridge: Option<Bridge>,
    ) -> anyhow::Result<Self> {
        let mut config =
            nodectl_runtime::Config::new(context.data_dir.clone(), &context.tag, Arc::new(Loopback));
        match bridge {
            Some(bridge) => config.wiring = Arc::new(bridge),
            // Trial mode takes no ids, and cannot write to the host's pool.
            None => config.id_pool_dir = context.run_dir.join("ids"),
        }
        config.run_dir = context.run_dir.join(crate::run::run_dir::CONTAINERS);
        config.exe = Some(context.program.clone());
        let runtime = Runtime::open(config).await?;

        let (node, leases) = (context.node, Leases::default());
        let volumes = open_volumes(&context.data_dir, node);
        let (mut containers, exits) =
            containers::Host::new(runtime.clone(), images.local.clone(), volumes, leases.clone());
        if let Some(shared) = &images.shared {
            containers = containers.with_source(Arc::new(shared.clone()));
        }
        let secrets =
            Opener { node, state_source: context.state_source.clone(), vault: context.vault.clone() };
        let containers = containers.with_secrets(Arc::new(secrets));
        let peers =
            peers::Directory { state_source: context.state_source.clone(), node_name: context.name.clone() };
        let containers = containers.with_peers(Arc::new(peers));

        let adopted = containers.adopt().await;
        if let Some((network, direct)) = context.network.as_ref().zip(context.direct.as_ref()) {
            let attached = containers.attached();
            let in_use = attached.iter().map(|container| container.key().to_owned()).collect();
            network.sweep(&in_use).await?;
            for container in &attached {
                direct.adopt(container);
            }
        }
        Ok(Self { runtime, containers, leases, adopted, exits })
    }

    /// Starts the agent, and the loops for its assignments, volumes, disks and leases.
    pub fn spawn(self, tasks: &mut Tasks, context: &Context, agent_shutdown: CancellationToken) -> Agent {
        let Self { containers, leases, adopted, exits, .. } = self;
        let (node, source) = (context.node, &context.state_source);
        let acted_file = context.data_dir.join("acted");
        let assignments = source.assignments(node, nodectl_agent::acted(&acted_file), tasks);

        let volumes = nodectl_agent::volumes::keep(containers.clone(), assignments.clone());
        tasks.spawn_until_shutdown("volumes", Policy::Essential, async move {
            volumes.await;
            Ok(())
        });
        let floor =
            context.cluster.as_ref().map(|cluster| cluster.settings().disk_floor()).unwrap_or_default();
        let (hold, held) = tokio::sync::watch::channel(nodectl_agent::disk::Held::new());
        let disk = nodectl_agent::disk::keep(containers.clone(), floor, assignments.clone(), hold);
        tasks.spawn_until_shutdown("disk floor", Policy::Essential, async move {
            disk.await;
            Ok(())
        });
        let layers = nodectl_agent::layers::keep(containers.clone(), assignments.clone());
        tasks.spawn_until_shutdown("kept layers", Policy::Essential, async move {
            layers.await;
            Ok(())
        });
        let dialer = context.cluster.as_ref().map(|cluster| cluster.dialer.clone());
        let lessor = leases::Lessor { state_source: source.clone(), node, dialer };
        leases::spawn(tasks, lessor, containers.clone(), leases.clone(), assignments.clone());

        let (agent, work) = nodectl_agent::spawn(
            nodectl_agent::Config { acted_file, drain: DRAIN, held },
            Arc::new(containers),
            Arc::new(ProxyGate::new(context)),
            Reports { state_source: source.clone(), node, name: context.name.clone() },
            adopted,
            assignments,
            exits,
            leases.watch(),
            agent_shutdown.clone(),
        );
        let shutdown = tasks.shutdown.clone();
        tasks.spawn("agent", Policy::Essential, async move {
            work.await;
            // An early end on request is no failure.
            if agent_shutdown.is_cancelled() {
                shutdown.cancelled().await;
            }
            Ok(())
        });
        agent
    }
}

/// Takes every instance out of routing and stops it.
pub(crate) async fn drain_and_stop(context: &Context, containers: &containers::Host) {
    containers.drain_and_stop(&ProxyGate::new(context), DRAIN).await;
}

/// Must precede the agent, which advances the `acted` file.
fn open_volumes(data_dir: &Path, node: NodeId) -> Volumes {
    let volumes = Volumes::new(data_dir, node);
    // The disk budget allows it once everything else has been deleted.
    volumes.allow_emptying_trash(false);
    let acted = nodectl_agent::acted(&data_dir.join("acted"));
    // A node must start on a full disk too.
    if let Err(error) = volumes.begin_ledger(acted.index, clock::now()) {
        tracing::warn!(%error, "could not create the volume ledger");
    }
    volumes
}
