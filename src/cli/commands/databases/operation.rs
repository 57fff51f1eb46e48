//! Follows an operation on a database, with the rollouts of its apps.

use super::follow_apps;
use crate::client::operation::Follower;
use crate::client::{Channel, Client};
use crate::output::Out;
use nodectl_proto::v1::database_admin_client::DatabaseAdminClient;
use nodectl_proto::v1::rolled_app::What;
use nodectl_proto::v1::{Operation, OperationRollout, RollStarted, RolledApp};

pub(super) async fn admin_service(client: &Client) -> anyhow::Result<DatabaseAdminClient<Channel>> {
    Ok(DatabaseAdminClient::new(client.channel().await?))
}

/// Fails unless the operation succeeds. Ctrl-C undoes it while that is possible.
pub(super) async fn follow(out: &Out, client: &Client, operation: Operation) -> anyhow::Result<()> {
    let mut follower = Follower::new(out, client, operation).announced();
    let watch = async {
        while follower.update().await? {
            let apps: Vec<RolledApp> = follower.new_rollouts().into_iter().map(rolled_app).collect();
            follow_apps(out, client, &apps).await?;
        }
        anyhow::Ok(())
    };

    // The rollout's watch listens for Ctrl-C too.
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => follower.cancel(false).await?,
        result = Box::pin(watch) => result?,
    }
    Ok(follower.check_done()?)
}

fn rolled_app(rollout: OperationRollout) -> RolledApp {
    let OperationRollout { app, release, deployment, reused, urls, inside, .. } = rollout;
    RolledApp { app, what: Some(What::Started(RollStarted { release, deployment, urls, inside, reused })) }
}
