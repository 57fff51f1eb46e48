//! Starts every loop of the leader, each with a name and a policy. All are essential: if one panics, the
//! node stops and names it, and another server takes over.
//!
//! In a rehearsal, only the loops that are marked `also_in_rehearsal` run; see `model::cluster::gate`.

mod supervise;
#[cfg(test)]
mod tests;

use crate::addresses::{self, Hosts};
use crate::answers::{self, Inspector};
use crate::archive::Archiver;
use crate::backups::Backups;
use crate::counts::Ledger;
use crate::databases::{self, Members};
use crate::drills::{self, Driller};
use crate::gauges::{self, Meter};
use crate::jobs::{self, Executors};
use crate::keys::{self, Keyrings};
use crate::nodes::{self, Peers};
use crate::operations::{self, Performer};
use crate::outside::{self, HostPorts};
use crate::replicas::{self, ImageStores};
use crate::services::{self, LogSinks};
use crate::store::Store;
use crate::store::scheduling::RaftStore;
use crate::uptests::{self, Tester};
use crate::usage::History;
use crate::vault::Vault;
use crate::volume_sizes::{self, VolumeMeter};
use crate::{acme, alert, autoscale, dns, rebalance, rewind};
use nodectl_base::background::{Policy, Tasks};
use nodectl_raft::Handle;
use std::net::SocketAddr;
use std::sync::Arc;
use supervise::{LeaderWatch, spawn_while_leader};

/// The resources of a server that its loops use.
pub struct Server {
    pub raft: Handle,
    pub vault: Vault,
    pub usage: History,
    /// The request counts for canary analysis.
    pub ledger: Ledger,
    /// Whether certificates come from the CA of `nodectl dev` by default.
    pub has_local_ca: bool,
    /// The HTTP listener of this node's proxy.
    pub proxy: SocketAddr,
}

/// Starts the loops of every server, standalone or in a cluster.
pub fn spawn_server_loops(tasks: &mut Tasks, server: Server) {
    let Server { raft, vault, usage, ledger, has_local_ca, proxy } = server;
    let leader = LeaderWatch::of_raft(&raft);

    // Follows the leadership itself, in steps that the simulator also drives.
    let counts = crate::usage::CanaryCounts { ledger, usage: usage.clone() };
    let plans = crate::run(RaftStore::new(raft.clone()), Arc::new(counts), tasks.shutdown.clone());
    tasks.spawn("controller", Policy::Essential, async move {
        plans.await;
        Ok(())
    });

    let store = raft.clone();
    let start = move |_| rewind::run(store.clone());
    let rewinds = LeaderWatch::of_raft(&raft).across_rewinds().also_in_rehearsal();
    spawn_while_leader(tasks, "cluster time", Policy::Essential, rewinds, start);

    let (store, history) = (raft.clone(), usage.clone());
    let start = move |_| autoscale::run(store.clone(), history.clone());
    spawn_while_leader(tasks, "autoscaler", Policy::Essential, leader.clone().also_in_rehearsal(), start);

    let (store, keys) = (raft.clone(), vault.clone());
    let start = move |_| acme::run(store.clone(), keys.clone(), has_local_ca, proxy);
    spawn_while_leader(tasks, "acme", Policy::Essential, leader.clone(), start);

    let (store, keys) = (raft.clone(), vault.clone());
    let start = move |_| dns::run(store.clone(), keys.clone());
    spawn_while_leader(tasks, "dns", Policy::Essential, leader.clone(), start);

    let (store, keys) = (raft.clone(), vault.clone());
    let start = move |term| alert::run(store.clone(), keys.clone(), usage.clone(), term);
    spawn_while_leader(tasks, "alerts", Policy::Essential, leader.also_in_rehearsal(), start);

    // Runs on every server, because it reports that there is no leader.
    tasks.spawn_until_shutdown("quorum alert", Policy::Essential, async move {
        alert::watch_quorum(&raft, &vault).await;
        Ok(())
    });
}

/// Starts the loops that only a cluster needs.
pub fn spawn_cluster_loops(tasks: &mut Tasks, raft: &Handle, peers: Peers, images: Arc<dyn ImageStores>) {
    let leader = LeaderWatch::of_raft(raft).also_in_rehearsal();

    // Follows the leadership itself, to keep its history of heartbeat intervals from term to term.
    let liveness = nodes::liveness::run(raft.clone(), peers.clone());
    tasks.spawn_until_shutdown("liveness", Policy::Essential, async move {
        liveness.await;
        Ok(())
    });

    let store = raft.clone();
    let start = move |_| nodes::voters::run(store.clone());
    spawn_while_leader(tasks, "voters", Policy::Essential, leader.clone().also_below_floor(), start);

    let store = raft.clone();
    let start = move |_| replicas::repair::run(store.clone(), images.clone());
    spawn_while_leader(tasks, "replicas", Policy::Essential, leader.clone(), start);

    let (store, others) = (raft.clone(), peers.clone());
    let start = move |_| nodes::absence::run(store.clone(), others.clone());
    spawn_while_leader(tasks, "lost nodes", Policy::Essential, leader.clone(), start);

    let store = raft.clone();
    let start = move |_| nodes::disposal::run(store.clone());
    spawn_while_leader(tasks, "disposable workers", Policy::Essential, leader.clone(), start);

    let store = raft.clone();
    let start = move |_| nodes::reachability::run(store.clone(), peers.clone());
    spawn_while_leader(tasks, "reachability", Policy::Essential, leader.clone(), start);

    let store = raft.clone();
    let start = move |_| rebalance::run(store.clone());
    spawn_while_leader(tasks, "rebalancing", Policy::Essential, leader, start);
}

/// Starts the loop that replaces the cluster's keys.
pub fn spawn_key_loop(
    tasks: &mut Tasks,
    raft: &Handle,
    own: nodectl_pki::SharedKeys,
    keyrings: Arc<dyn Keyrings>,
) {
    let (leader, store) = (LeaderWatch::of_raft(raft), raft.clone());
    let start = move |_| keys::run(Arc::new(store.clone()), own.clone(), keyrings.clone());
    spawn_while_leader(tasks, "key rotation", Policy::Essential, leader, start);
}

/// Starts the loop that places floating addresses.
pub fn spawn_address_loop(tasks: &mut Tasks, store: Arc<dyn Store>, hosts: Arc<dyn Hosts>) {
    let leader = LeaderWatch::of_store(store.clone());
    let start = move |_| addresses::run(store.clone(), hosts.clone());
    spawn_while_leader(tasks, "floating addresses", Policy::Essential, leader, start);
}

/// Starts the loop that makes and restores backups.
pub fn spawn_backup_loop(tasks: &mut Tasks, backups: Backups) {
    let leader = LeaderWatch::of_store(backups.store.clone()).also_in_rehearsal();
    spawn_while_leader(tasks, "backups", Policy::Essential, leader, move |_| backups.clone().run());
}

/// Starts the loop that backs up, restores and forks Postgres databases.
pub fn spawn_archive_loop(tasks: &mut Tasks, archiver: Archiver) {
    let leader = LeaderWatch::of_store(archiver.store.clone()).also_in_rehearsal();
    spawn_while_leader(tasks, "database archives", Policy::Essential, leader, move |_| {
        archiver.clone().run()
    });
}

/// Starts the loops that run scheduled jobs and clean up after tasks.
pub fn spawn_job_loops(tasks: &mut Tasks, store: Arc<dyn Store>, executors: Arc<dyn Executors>) {
    let leader = LeaderWatch::of_store(store.clone());
    let jobs = jobs::Jobs { store, executors };

    let sweeper = jobs.clone();
    let start = move |_| sweeper.clone().sweep_periodically();
    spawn_while_leader(tasks, "task sweep", Policy::Essential, leader.clone().also_in_rehearsal(), start);

    spawn_while_leader(tasks, "jobs", Policy::Essential, leader, move |_| jobs.clone().run());
}

/// Starts the loop that decides the roles of database members.
pub fn spawn_database_loop(tasks: &mut Tasks, store: Arc<dyn Store>, members: Arc<dyn Members>) {
    let leader = LeaderWatch::of_store(store.clone());
    let start = move |_| databases::run(store.clone(), members.clone());
    spawn_while_leader(tasks, "database roles", Policy::Essential, leader.also_in_rehearsal(), start);
}

/// Starts the loop that advances stored operations. Those that a rehearsal has restored do not continue.
pub fn spawn_operation_loop(tasks: &mut Tasks, store: Arc<dyn Store>, performer: Arc<dyn Performer>) {
    spawn_standby_loop(tasks, store.clone(), performer.clone());
    let leader = LeaderWatch::of_store(store.clone()).across_rewinds();
    let start = move |term| operations::run(store.clone(), performer.clone(), term);
    spawn_while_leader(tasks, "operations", Policy::Essential, leader.also_in_rehearsal(), start);
}

fn spawn_standby_loop(tasks: &mut Tasks, store: Arc<dyn Store>, performer: Arc<dyn Performer>) {
    let leader = LeaderWatch::of_store(store.clone());
    let start = move |_| operations::standbys::run(store.clone(), performer.clone());
    spawn_while_leader(tasks, "volume standbys", Policy::Essential, leader, start);
}

/// Starts the loop that runs the periodic restore drills.
pub fn spawn_drill_loop(tasks: &mut Tasks, store: Arc<dyn Store>, driller: Arc<dyn Driller>) {
    let leader = LeaderWatch::of_store(store.clone());
    let start = move |_| drills::run(store.clone(), driller.clone());
    spawn_while_leader(tasks, "drills", Policy::Essential, leader.also_in_rehearsal(), start);
}

/// Starts the loop that measures volumes for quotas.
pub fn spawn_volume_size_loop(tasks: &mut Tasks, store: Arc<dyn Store>, meter: Arc<dyn VolumeMeter>) {
    let leader = LeaderWatch::of_store(store.clone());
    let start = move |_| volume_sizes::run(store.clone(), meter.clone());
    spawn_while_leader(tasks, "volume sizes", Policy::Essential, leader.also_in_rehearsal(), start);
}

/// Starts the loops that measure volumes, databases and workers for charts and alerts, if this server stores a history.
pub fn spawn_gauge_loop(tasks: &mut Tasks, store: Arc<dyn Store>, meter: Arc<dyn Meter>, usage: &History) {
    let Some(history) = usage.store() else { return };
    let leader = LeaderWatch::of_store(store.clone());
    let findings = usage.findings().clone();
    let start = move |_| {
        let gauges = gauges::run(store.clone(), meter.clone(), history.clone());
        let evidence = crate::evidence::run(store.clone(), meter.clone(), history.clone(), findings.clone());
        async move {
            tokio::join!(gauges, evidence);
        }
    };
    spawn_while_leader(tasks, "gauges", Policy::Essential, leader.also_in_rehearsal(), start);
}

/// Starts the loops that record the health of declared services, log sinks and floating addresses.
pub fn spawn_service_loop(
    tasks: &mut Tasks,
    store: Arc<dyn Store>,
    sinks: Arc<dyn LogSinks>,
    ports: Arc<dyn HostPorts>,
) {
    let leader = LeaderWatch::of_store(store.clone());
    let declared = store.clone();
    let start = move |_| outside::run(declared.clone(), ports.clone());
    spawn_while_leader(tasks, "outside servers", Policy::Essential, leader.clone(), start);

    let start = move |_| services::run(store.clone(), sinks.clone());
    spawn_while_leader(tasks, "outside services", Policy::Essential, leader, start);
}

/// Starts the loop that follows connected repositories. `api` supplies it, because it deploys as a client.
pub fn spawn_repository_loop<F>(
    tasks: &mut Tasks,
    store: Arc<dyn Store>,
    start: impl FnMut(u64) -> F + Send + 'static,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let leader = LeaderWatch::of_store(store);
    spawn_while_leader(tasks, "repositories", Policy::Essential, leader, start);
}

/// Starts the loop that judges new releases by their responses.
pub fn spawn_answer_loop(
    tasks: &mut Tasks,
    store: Arc<dyn Store>,
    inspector: Arc<dyn Inspector>,
    usage: History,
) {
    let leader = LeaderWatch::of_store(store.clone());
    let start = move |term| answers::run(store.clone(), inspector.clone(), usage.clone(), term);
    spawn_while_leader(tasks, "release answers", Policy::Essential, leader.also_in_rehearsal(), start);
}

/// Starts the loop that repeats uptests.
pub fn spawn_uptest_loop(tasks: &mut Tasks, store: Arc<dyn Store>, tester: Arc<dyn Tester>) {
    let leader = LeaderWatch::of_store(store.clone());
    let start = move |_| uptests::run(store.clone(), tester.clone());
    spawn_while_leader(tasks, "uptests", Policy::Essential, leader.also_in_rehearsal(), start);
}
