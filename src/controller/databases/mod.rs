//! The leader's loop for databases with roles. It exchanges directives and reports with each member, and commits the
//! decisions of `model::database::failover` and of `conditions`, `relocation`, `replacement` and `regrowth`.

mod conditions;
mod regrowth;
mod replacement;
mod supervise;
#[cfg(test)]
mod tests;

pub use nodectl_operations::database::relocation;

use crate::store::Store;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::failover::{Inputs, Seeding};
use nodectl_model::database::protocol::{Directive, Report};
use nodectl_model::database::{Database, Origin};
use nodectl_model::instance::Instance;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Reaches the supervisors of members.
#[tonic::async_trait]
pub trait Members: Send + Sync + 'static {
    /// Returns `None` if the member does not answer within a few seconds.
    async fn exchange(&self, instance: &Instance, directive: &Directive) -> Option<Report>;
}

/// Never returns. A database that is slow to answer delays no other.
pub(crate) async fn run(store: Arc<dyn Store>, members: Arc<dyn Members>) {
    let mut watch = store.watch();
    let mut supervised = BTreeSet::new();
    let mut loops = FuturesUnordered::new();
    loop {
        for database in store.view().state.databases.values().filter(|it| it.has_roles()) {
            if supervised.insert(database.id.clone()) {
                loops.push(supervise::run(&*store, &*members, database.key.clone(), database.id.clone()));
            }
        }

        tokio::select! {
            Some(id) = loops.next() => {
                supervised.remove(&id);
            }
            view = watch.changed() => {
                if view.is_none() {
                    return std::future::pending().await;
                }
            }
        }
    }
}

/// Collects the facts for a decision. `reports` are by slot.
pub fn inputs(
    state: &ClusterState,
    database: &Database,
    reports: BTreeMap<u32, Report>,
    now: Duration,
) -> Inputs {
    let mut inputs = Inputs {
        roles: database.roles.clone(),
        reports,
        members: database.members,
        incarnation: state.incarnation,
        seeding: seeding(&database.origin),
        is_asynchronous: database.is_asynchronous(),
        now,
        ..Inputs::default()
    };

    for (slot, instance) in state.member_instances(database) {
        let Some(node) = state.nodes.get(&instance.node) else { continue };
        if node.draining {
            inputs.draining.insert(slot);
        } else if node.status == NodeStatus::Up
            && state.app(&database.key).is_some_and(|app| is_outdated(app, instance))
        {
            inputs.outdated.insert(slot, instance.id.0);
        }
    }

    inputs.retiring.extend(replacement::retiring(state, database, &inputs));
    inputs
}

fn seeding(origin: &Origin) -> Seeding {
    if *origin == Origin::Empty {
        Seeding::Initdb
    } else if *origin == Origin::Volumes {
        Seeding::Existing
    } else {
        Seeding::Copy
    }
}

/// Whether a rollout or a restart wants to replace the instance.
fn is_outdated(app: &App, instance: &Instance) -> bool {
    let is_kept = app.deployment.is_none() && app.serving == Some(instance.release);
    app.target != Some(instance.release) && !is_kept
        || instance.generation < app.generation
        || instance.superseded
}
