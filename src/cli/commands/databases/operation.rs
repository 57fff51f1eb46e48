//! Follows an operation on a database, with the rollouts of its apps.

use crate::client::operation::Follower;
use crate::client::{Channel, Client};
use crate::commands::deployments::redeploy::{self, RollArguments};
use crate::failure::from_status;
use crate::output::Out;
use nodectl_proto::v1::database_admin_client::DatabaseAdminClient;
use nodectl_proto::v1::rolled_app::What;
use nodectl_proto::v1::{Operation, OperationRollout, RollStarted, RolledApp};
use std::process::ExitCode;
use tonic::{Response, Status};

pub(super) async fn admin_service(client: &Client) -> anyhow::Result<DatabaseAdminClient<Channel>> {
    Ok(DatabaseAdminClient::new(client.channel().await?))
}

/// Fails unless the operation succeeds. Ctrl-C undoes it while that is possible.
pub(super) async fn follow(out: &Out, client: &Client, operation: Operation) -> anyhow::Result<()> {
    follow_to_end(out, client, Follower::new(out, client, operation).announced()).await
}

pub(super) async fn follow_to_end(
    out: &Out,
    client: &Client,
    mut follower: Follower<'_>,
) -> anyhow::Result<()> {
    let roll = RollArguments { deploy: true, ..Default::default() };
    let watch = async {
        while follower.update().await? {
            let apps: Vec<RolledApp> = follower.new_rollouts().into_iter().map(rolled_app).collect();
            // A failed rollout also fails the operation, so the exit codes are not needed.
            let _ = match out.is_json() {
                true => redeploy::follow(out, client, &apps, &roll).await?,
                false => redeploy::show(out, client, &apps, &roll, "nodectl deploy").await?,
            };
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

/// Follows an upgrade or a restore that keeps the name. `outcome` is `upgraded` or `restored`.
pub(super) async fn follow_swap(
    out: &Out,
    client: &Client,
    reply: Result<Response<Operation>, Status>,
    outcome: &str,
) -> anyhow::Result<ExitCode> {
    let operation = reply.map_err(from_status)?.into_inner();
    let name = operation.subject.clone();
    let previous = operation.destination.clone();
    follow(out, client, operation).await?;

    let undo =
        (outcome == "restored").then(|| format!("nodectl db restore {previous} --name {name} --keep-name"));
    if out.is_json() {
        out.json_line(
            &serde_json::json!({ "name": name, "changed": true, "previous": previous, "undo": undo }),
        )?;
    } else {
        out.line(format!("{name} is {outcome}; its previous data is the database {previous}"))?;
    }
    if let Some(undo) = undo {
        out.note(format!("to undo: {undo}"));
    }
    out.next(format!("nodectl db rm {previous}"));
    Ok(ExitCode::SUCCESS)
}

fn rolled_app(rollout: OperationRollout) -> RolledApp {
    let OperationRollout { app, release, deployment, reused, urls, inside, .. } = rollout;
    RolledApp {
        app,
        what: Some(What::Started(RollStarted {
            release,
            deployment,
            urls,
            inside,
            reused,
            warnings: Vec::new(),
        })),
    }
}
