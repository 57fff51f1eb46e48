//! `nodectl rollback --with-data`: shows the server's plan, gets consent, and follows the operation.

use crate::client::operation::Follower;
use crate::client::{Client, request};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Out, Tone, plain, say_note, units};
use nodectl_proto::rpc;
use nodectl_proto::v1::data_rollbacks_client::DataRollbacksClient;
use nodectl_proto::v1::{DataRollbackPlan, Operation, RollbackRequest};
use std::process::ExitCode;

pub(super) struct Options {
    pub has_consent: bool,
    pub detaches: bool,
}

pub(super) async fn run(
    out: &Out,
    client: &Client,
    message: RollbackRequest,
    options: Options,
) -> anyhow::Result<ExitCode> {
    let mut service = DataRollbacksClient::new(client.channel().await?);
    let plan = service.plan(request(message.clone())).await.map_err(from_status)?.into_inner();
    // The operation does what the plan has shown, even if a deploy has come between.
    let pinned = RollbackRequest {
        release: Some(plan.release),
        restore_point: plan.restore_point.clone(),
        ..message.clone()
    };

    let started = if !options.has_consent && confirm::is_interactive(out) {
        let question = "set these writes aside, and roll back?";
        let consent =
            confirm::plan(client, rpc::data_rollbacks::START, &message, question, confirm::no_warnings)
                .await?;
        service.start(consent.attach(request(message))).await
    } else {
        for note in &plan.notes {
            say_note(Tone::Plain, &plain(note));
        }
        if !options.has_consent {
            let refusal = Failure::new("not rolled back: this sets writes aside, which needs consent");
            return Err(refusal.hint("nothing was changed; to go ahead, add --yes").into());
        }
        service.start(request(pinned)).await
    };

    let operation = started.map_err(from_status)?.into_inner();
    if options.detaches {
        report(out, &plan, &operation)?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut follower = Follower::new(out, client, operation).announced();
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => follower.cancel(false).await?,
        result = follower.until_over() => result?,
    }
    follower.check_done()?;
    report(out, &plan, &follower.operation)?;
    Ok(ExitCode::SUCCESS)
}

fn report(out: &Out, plan: &DataRollbackPlan, operation: &Operation) -> anyhow::Result<()> {
    let time = units::rfc3339(plan.at_ms);
    if out.is_json() {
        return out.json_line(&serde_json::json!({
            "app": plan.app,
            "release": plan.release,
            "restore_point": plan.restore_point,
            "as_of": time,
            "databases": plan.databases,
            "volumes": plan.volumes,
            "other_apps": plan.other_apps,
            "operation": operation.id,
            "state": operation.state,
            "notes": operation.notes,
        }));
    }

    if operation.state == "done" {
        let word = out.paint.paint(Tone::Good, "done");
        out.line(format!("{word}: {} is back at v{}, with its data of {time}", plan.app, plan.release))?;
        out.next(format!("nodectl logs -f {}", plan.app));
    } else {
        out.line(format!("started operation {}", operation.id))?;
        out.next(format!("nodectl operation watch {}", operation.id));
    }
    Ok(())
}
