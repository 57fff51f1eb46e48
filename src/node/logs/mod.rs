//! Runs the log archive: collection, retention, the copy on a server, and the sinks.
//!
//! None of it is essential to the node, and none of it can delay an app: shims only write their files.

pub(crate) mod backlog;
mod collect;
mod config;
mod copy;
pub(crate) mod earlier;
mod http;
mod refill;
mod requests;
mod ship;
mod spool_watch;
mod syslog;

use crate::run::Context;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_logs::{Archive, Config, Instance};
use nodectl_model::ids::ViewVersion;
use nodectl_model::project::Assignments;
use std::sync::Arc;
use tokio::sync::watch;

/// `None` until the cluster's settings are known.
type Configs = watch::Receiver<Option<Config>>;

pub(crate) fn spawn(tasks: &mut Tasks, context: &Context, archive: Arc<Archive>) {
    let mut assignments = context.state_source.assignments(context.node, ViewVersion::default(), tasks);
    announce(&archive, &assignments.borrow_and_update());
    let announced = archive.clone();
    tasks.spawn_until_shutdown("log instances", Policy::Finite, async move {
        while assignments.changed().await.is_ok() {
            announce(&announced, &assignments.borrow_and_update());
        }
        Ok(())
    });

    refill::spawn(tasks, archive.clone(), context.cluster.clone());
    let configs = config::spawn(tasks, context, archive.clone());
    let collector = collect::run(archive.clone(), context.data_dir.clone());
    tasks.spawn_until_shutdown("log collector", Policy::Finite, collector);
    let requests = requests::run(archive.clone(), configs.clone(), context.supervisor.clone());
    tasks.spawn_until_shutdown("access log", Policy::Finite, requests);
    let backlog = backlog::run(archive.clone(), context.supervisor.clone());
    tasks.spawn_until_shutdown("request history", Policy::Finite, backlog);

    if let Some(cluster) = &context.cluster {
        let copies = copy::run(archive.clone(), configs.clone(), cluster.dialer.clone());
        tasks.spawn_until_shutdown("log copies", Policy::Finite, copies);
    }
    tasks.spawn_until_shutdown(
        "log sinks",
        Policy::Finite,
        ship::run(archive, configs, context.name.clone()),
    );
}

fn announce(archive: &Archive, assignments: &Assignments) {
    let instances = assignments.instances.iter().map(|assignment| {
        let (app, release) = (assignment.instance.app.dotted(), &assignment.release);
        let instance = Instance { app, release: release.number.0, created_ms: release.created_at.unix_ms };
        (assignment.instance.id.0, instance)
    });
    archive.set_instances(instances.collect(), now_ms());
}

fn now_ms() -> u64 {
    clock::now().unix_ms
}
