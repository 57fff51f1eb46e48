//! The loops that observe a node's health and store it as findings (`model::cluster::condition`),
//! and `nodectl doctor`, which checks a machine on request.

pub mod doctor;
mod journal;
mod local;
mod reachability;
pub(crate) mod staging;

use crate::background::{Policy, Tasks};
use crate::member::{Cluster, until};
use crate::runtime::Runtime;
use crate::serve::local_host::LocalHost;

pub(crate) fn spawn(tasks: &mut Tasks, host: &LocalHost, runtime: &Runtime, cluster: Option<&Cluster>) {
    let stop = tasks.shutdown.clone();
    tasks.spawn(
        "host checks",
        Policy::Essential,
        until(stop.clone(), local::Monitor::new(host, runtime).run()),
    );
    let Some(cluster) = cluster else { return };
    tasks.spawn(
        "journal",
        Policy::Essential,
        until(stop.clone(), journal::run(host.ground.clone(), host.node)),
    );
    if let Some(store) = host.ground.store() {
        tasks.spawn(
            "quorum log",
            Policy::Essential,
            until(stop.clone(), journal::watch_quorum(store.clone())),
        );
        tasks.spawn(
            "reachability",
            Policy::Essential,
            until(stop, reachability::run(cluster.clone(), store.clone())),
        );
    }
}
