//! The effects of a project's backup and restore that need its releases and secrets.

use super::content::Content;
use super::index;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{Operation, Plan};
use nodectl_operations::Reply;
use nodectl_operations::effect::ProjectEffect;

pub(crate) async fn perform(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    project: AppKey,
    effect: ProjectEffect,
) -> Result<Reply, Fault> {
    let content = Content::decode(&api.operation_input(state, operation)?)?;
    let gate = api.push_gate.get().and_then(std::sync::Weak::upgrade);

    match effect {
        ProjectEffect::DescribeHostPaths => return Ok(Reply::Lines(content.host_path_warnings())),
        ProjectEffect::CanDeploy => return Ok(Reply::Flag(gate.is_some())),
        ProjectEffect::RecordBackup(backup) => {
            api.write_settings(index::writes(state, &project, *backup, &content)?).await?;
        }
        ProjectEffect::RecordUndo(backup) => {
            let Plan::ProjectData(plan) = &operation.plan else {
                return Err(Fault::Internal("this operation swaps no volumes".into()));
            };
            let replaced = Content::capture_replaced(api, state, &project, plan, content)?;
            api.write_settings(index::writes(state, &project, *backup, &replaced)?).await?;
        }
        ProjectEffect::Install { apps, includes_record } => {
            let mut transaction = api.transaction(state);
            if includes_record {
                content.install_record(api, &mut transaction, &project)?;
            }
            content.install(api, &mut transaction, &project, &apps)?;
            api.commit(transaction).await?;
        }
        ProjectEffect::DeployRecord => {
            let gate = gate.ok_or_else(|| Fault::Unavailable("the server is stopping".into()))?;
            Box::pin(gate.deploy_record(&project)).await?;
        }
    }
    Ok(Reply::Done)
}
