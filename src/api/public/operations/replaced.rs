//! Warns of the files outside volumes that an operation's new containers will lack.

use crate::Api;
use crate::public::workloads::storage::layer_files::mounts_any;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::ids::{AppKey, AppName, NodeId};
use nodectl_model::instance::Instance;
use nodectl_model::operation::{Operation, Plan};
use nodectl_operations::database::password::apps_with_login;

/// The instances that an operation replaces.
#[derive(Default)]
struct Replaced {
    apps: Vec<AppKey>,
    nodes: Vec<NodeId>,
    volumes: Vec<VolumeKey>,
}

impl Api {
    pub(super) async fn lost_file_warnings(
        &self,
        state: &ClusterState,
        operation: &Operation,
    ) -> Vec<String> {
        let Replaced { apps, nodes, volumes } = replaced_by(state, operation);
        let is_replaced = |instance: &Instance| {
            apps.contains(&instance.app)
                || nodes.contains(&instance.node)
                || mounts_any(state, instance, &volumes)
        };

        let mut warnings = self.replacement_warnings(state, &is_replaced).await;
        if let Plan::NodeLeave(plan) = &operation.plan
            && !warnings.is_empty()
        {
            warnings.push(format!("the trash of {} leaves with it, so copy those files first", plan.name));
        }
        warnings
    }
}

fn replaced_by(state: &ClusterState, operation: &Operation) -> Replaced {
    let keys =
        |names: &[AppName]| -> Vec<AppKey> { names.iter().map(|name| operation.app_key(name)).collect() };
    let users = |database: &AppName| {
        let database = state.database(&operation.app_key(database));
        database.map(|database| apps_with_login(state, database)).unwrap_or_default()
    };

    let mut replaced = Replaced::default();
    match &operation.plan {
        Plan::ProjectData(plan) => replaced.apps = keys(&plan.stopped),
        Plan::DatabasePassword(plan) => replaced.apps = users(&plan.database),
        Plan::DatabaseReplacement(plan) if !plan.keeps_name => replaced.apps = users(&plan.source),
        // The rules of a rollback report the app itself.
        Plan::DataRollback(plan) => replaced.apps = keys(&plan.sharers),
        Plan::VolumeMove(plan) => replaced.volumes = plan.keys().cloned().collect(),
        Plan::NodeLeave(plan) => replaced.nodes = vec![plan.node],
        Plan::NodeRestart(plan) if plan.sha256.is_none() => {
            let named = state.nodes.values().filter(|node| plan.nodes.contains(&node.name));
            replaced.nodes = named.map(|node| node.id).collect();
        }
        // The rules of a deploy report a project's services, and the others replace no app's instance.
        Plan::ProjectRollout(_) | Plan::DatabaseReplacement(_) | Plan::NodeRestart(_) => {}
    }
    replaced
}
