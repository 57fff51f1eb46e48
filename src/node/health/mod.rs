//! The loops that observe a node's health and store it as findings (`model::cluster::condition`),
//! and `nodectl node doctor`, which checks a machine on request.

mod address;
pub mod doctor;
mod journal;
mod link_managers;
mod local;
mod neighbours;
mod pressure;
pub(crate) mod staging;

use crate::member::Cluster;
use crate::network::endpoints::HostNetwork;
use crate::serve::local_host::LocalHost;
use nodectl_base::background::{Policy, Tasks};
use nodectl_runtime::Runtime;

pub(crate) fn spawn(
    tasks: &mut Tasks,
    host: &LocalHost,
    runtime: &Runtime,
    network: HostNetwork,
    cluster: Option<&Cluster>,
) {
    let advertised = cluster.map(|cluster| cluster.settings().advertise.ip());
    tasks.spawn_until_shutdown(
        "host checks",
        Policy::Essential,
        local::Monitor::new(host, runtime, network, advertised).run(),
    );
    if cluster.is_none() {
        return;
    }

    tasks.spawn_until_shutdown(
        "journal",
        Policy::Essential,
        journal::run(host.state_source.clone(), host.node),
    );
    if let Some(store) = host.state_source.store() {
        tasks.spawn_until_shutdown("quorum log", Policy::Essential, journal::watch_quorum(store.clone()));
    }
}
