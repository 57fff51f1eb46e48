//! Keeps the bridge in step with the subnets in the routing table, and supplies the networks that they must avoid.

use super::bridge::chain;
use crate::run::Context;
use crate::state::source::StateSource;
use ipnet::Ipv4Net;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_model::cluster::features::FLOOR;
use nodectl_model::cluster::subnets::{Allocation, HostNetworks};
use nodectl_model::routes::RoutingTable;
use nodectl_runtime::network::{self, Network, SubnetConflict};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OnceCell, watch};

/// The host's routes rarely change, and may be many.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// An assignment takes one report and one commit, but needs a quorum.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);
const ADVICE: &str = "choose pools with `nodectl cluster subnet set`";

pub(crate) struct Subnets {
    network: Arc<Network>,
    source: StateSource,
    tables: watch::Receiver<Option<Arc<RoutingTable>>>,
    /// The last report, and its time.
    report: Mutex<(HostNetworks, Option<Instant>)>,
    status: watch::Sender<Status>,
    has_waited: OnceCell<()>,
}

/// The outcome of the last update.
#[derive(Default)]
pub(crate) struct Status {
    own: Allocation,
    pub problem: Option<String>,
}

/// The subnets in a routing table.
#[derive(Default, PartialEq)]
struct Wanted {
    /// The cluster knows this node, and so accepts its report.
    is_registered: bool,
    own: Allocation,
    remote: Vec<Ipv4Net>,
}

impl Subnets {
    /// `None` on a standalone node, whose addresses are unique already, and in trial mode.
    pub fn of(context: &Context) -> Option<Self> {
        let network = context.network.clone()?;
        let report = HostNetworks {
            local: network.local_subnet(),
            is_configured: context.cluster.as_ref()?.settings().container_subnet.is_some(),
            previous: network.added_subnet().into_iter().collect(),
            ..HostNetworks::default()
        };
        Some(Self {
            network,
            source: context.state_source.clone(),
            tables: context.supervisor.tables(),
            report: Mutex::new((report, None)),
            status: watch::Sender::default(),
            has_waited: OnceCell::new(),
        })
    }

    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    pub async fn host_networks(&self) -> Result<HostNetworks, network::Error> {
        let own = self.status.borrow().own;
        let mut report = self.report.lock().await;
        let (networks, checked_at) = &mut *report;

        // A newly assigned subnet is left out, because reporting it would cost a write.
        let current = self.network.added_subnet();
        networks.previous.retain(|subnet| Some(*subnet) == current);
        networks.previous.extend(self.network.replaced_subnets());

        if self.is_pending() || checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
            networks.routed = self.network.routed_networks().await?;
            if !own.is_decided() && networks.previous.is_empty() {
                match self.network.contacted_networks().await {
                    Ok(contacted) => networks.contacted.extend(contacted),
                    // The kernel may lack CONFIG_NF_CT_NETLINK.
                    Err(error) => tracing::debug!(%error, "could not list the networks in use"),
                }
            }
            *checked_at = Some(Instant::now());
        }
        Ok(networks.clone())
    }

    /// Delays the first containers of a new node, which would keep a local address for life. Times out only once.
    pub async fn wait_for_assignment(&self) {
        if self.network.added_subnet().is_some() || !self.is_pending() {
            return;
        }
        let mut status = self.status();
        let wait = || async move {
            let decided = async { status.wait_for(|status| status.own.is_decided()).await.is_ok() };
            if tokio::time::timeout(ASSIGNMENT_TIMEOUT, decided).await.is_err() {
                tracing::warn!(
                    "starting containers before this node has a subnet; other nodes reach them only by name"
                );
            }
        };
        self.has_waited.get_or_init(wait).await;
    }

    /// Follows the routing table.
    pub fn spawn(self: Arc<Self>, tasks: &mut Tasks) {
        let mut tables = self.tables.clone();
        tasks.spawn_until_shutdown("subnets", Policy::Essential, async move {
            loop {
                let wanted = Wanted::of(tables.borrow_and_update().as_deref());
                self.update(&wanted).await;

                let changed =
                    async { tables.wait_for(|table| Wanted::of(table.as_deref()) != wanted).await.is_ok() };
                tokio::select! {
                    true = changed => {}
                    () = clock::tick(CHECK_INTERVAL) => {}
                }
            }
        });
    }

    /// Whether the cluster assigns subnets, but has not yet decided on this node's.
    pub fn is_pending(&self) -> bool {
        let own = self.status.borrow().own;
        if own != Allocation::Unset {
            return own == Allocation::Pending;
        }
        match &self.source {
            StateSource::Server(raft) => raft.view().state.feature_level >= FLOOR,
            StateSource::Worker(link) => link
                .held()
                .borrow()
                .table
                .peers
                .values()
                .any(|peer| peer.endpoints.subnet != Allocation::Unset),
        }
    }

    async fn update(&self, wanted: &Wanted) {
        // Until the cluster decides, the subnets of the previous node process stay.
        let problem = if wanted.own.is_decided() { self.apply(wanted).await } else { None };
        let old = self.status.send_replace(Status { own: wanted.own, problem: problem.clone() });
        if let Some(problem) = problem.filter(|new| old.problem.as_ref() != Some(new)) {
            tracing::warn!("this node's container network has a problem: {problem}");
        }
    }

    /// Returns the problem for the operator, if there is one.
    async fn apply(&self, wanted: &Wanted) -> Option<String> {
        let own = wanted.own.network().unwrap_or_else(|| self.network.local_subnet());
        match self.network.set_subnets(own, wanted.remote.clone()).await {
            Err(error) => Some(chain(error)),
            Ok(_) if wanted.own == Allocation::Unavailable => Some(format!(
                "it has no subnet of its own, so other nodes reach its containers only by name: {ADVICE}"
            )),
            Ok(conflicts) => conflicts.first().map(|SubnetConflict { subnet, of_host }| {
                format!("its network {of_host} hides the container subnet {subnet}: {ADVICE}")
            }),
        }
    }
}

impl Wanted {
    fn of(table: Option<&RoutingTable>) -> Self {
        table.map_or_else(Self::default, |table| Self {
            is_registered: table.zone.is_some(),
            own: table.subnet,
            remote: table.peers.values().filter_map(|peer| peer.endpoints.subnet.network()).collect(),
        })
    }
}
