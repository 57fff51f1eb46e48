//! `nodectl project rm`: one request, and the wait until the apps are gone.

use super::manage::RmArguments;
use crate::client::{Client, request};
use crate::commands::apps::{app, volume};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::confirm::{self, Consent};
use crate::failure::from_status;
use crate::output::{Out, Tone, plain, say};
use nodectl_proto::v1::project_lifecycle_client::ProjectLifecycleClient;
use nodectl_proto::{rpc, v1};
use serde_json::json;
use std::process::ExitCode;

pub(super) async fn run(name: &str, args: &RmArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let message =
        v1::RemoveProjectRequest { tenant: String::new(), project: name.to_owned(), volumes: args.volumes };
    let mut consent = Consent::default();
    if !args.yes && confirm::is_interactive(&out) {
        let question = format!("remove project {name}?");
        consent =
            confirm::plan(client, rpc::project_lifecycle::REMOVE, &message, &question, |it| it.warnings)
                .await?;
    }

    let mut service = ProjectLifecycleClient::new(client.channel().await?);
    let reply = service.remove(consent.attach(request(message))).await.map_err(from_status)?.into_inner();
    consent.warn_of_others(&reply.warnings);

    let Some(kept) = until_gone(&reply.apps, client, &out).await? else {
        say(Tone::Warn, "\nthe removal continues in the background");
        return Ok(ExitCode::from(INTERRUPTED));
    };
    if !kept.is_empty() && !args.volumes {
        say(Tone::Dim, &format!("volumes kept: {}", kept.join(", ")));
    }
    reply.notes.iter().for_each(|note| out.note(plain(note)));

    if out.is_json() {
        out.json(&json!({ "project": name, "removed": reply.apps }))?;
    } else {
        out.line(format!("removed project {name}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the volumes that the apps have left; `None` after Ctrl-C.
async fn until_gone(apps: &[String], client: &Client, out: &Out) -> anyhow::Result<Option<Vec<String>>> {
    let mut kept = Vec::new();
    for name in apps {
        let bar = app::progress(out);
        let gone = tokio::select! {
            gone = app::until_gone(name, client, &bar) => Some(gone),
            _ = tokio::signal::ctrl_c() => None,
        };
        bar.finish_and_clear();
        if gone.transpose()?.is_none() {
            return Ok(None);
        }

        out.note(format!("removed {name}"));
        kept.extend(volume::names_of(name, client).await);
    }
    Ok(Some(kept))
}
