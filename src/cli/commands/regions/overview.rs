//! `nodectl status --all-contexts`: the apps of every cluster, queried at the same time.

use super::promptly;
use crate::advice::Selection;
use crate::client::Client;
use crate::client::address::Address;
use crate::client::login::{Contexts, LOCAL};
use crate::commands::apps::status::{ready_text, release_text};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, Table, Tone, plain, say, states};
use crate::views;
use futures_util::future::join_all;
use nodectl_proto::v1;
use serde::Serialize;

struct Report {
    context: String,
    tenant: Option<String>,
    /// The options for this cluster's advice.
    selection: Selection,
    reply: anyhow::Result<v1::StatusReply>,
}

#[derive(Serialize)]
struct ReportView {
    context: String,
    /// Null if the cluster chooses it.
    tenant: Option<String>,
    /// Null if the cluster answered.
    error: Option<String>,
    apps: Vec<views::App>,
}

/// Fails only if no cluster answers.
pub async fn run(out: &Out, client: &Client, message: &v1::StatusRequest) -> anyhow::Result<()> {
    let mut names = Contexts::of_user().names();
    let local = client.with_context(LOCAL).address();
    if names.is_empty() || matches!(local, Ok(Address::Socket { socket, .. }) if socket.exists()) {
        names.push(LOCAL.to_owned());
    }

    let reports = join_all(names.into_iter().map(|context| async move {
        let client = client.with_context(&context);
        let reply = promptly(query(&client, message.clone())).await;
        Report { context, tenant: client.tenant().ok().flatten(), selection: Selection::of(&client), reply }
    }))
    .await;
    if out.is_json() {
        let mut contexts = Vec::new();
        for report in &reports {
            let mut context = serde_json::to_value(view(report))?;
            report.selection.qualify_field("", &mut context);
            contexts.push(context);
        }
        out.json(&serde_json::json!({ "contexts": contexts }))?;
    } else {
        show(out, &reports, &message.target)?;
    }

    if reports.iter().all(|report| report.reply.is_err()) {
        return Err(Failure::new("no context is available").hint("see `nodectl context ls`").into());
    }

    Ok(())
}

/// One status reply. An app that the cluster lacks gives an empty one.
pub(crate) async fn query(client: &Client, message: v1::StatusRequest) -> anyhow::Result<v1::StatusReply> {
    let names_app = !message.target.is_empty();
    let mut apps = client.apps().await?;
    let reply = match apps.status(message).await {
        Ok(stream) => stream.into_inner().message().await,
        Err(status) => Err(status),
    };
    match reply {
        Err(status) if names_app && status.code() == tonic::Code::NotFound => Ok(v1::StatusReply::default()),
        reply => Ok(reply
            .map_err(from_status)?
            .ok_or_else(|| Failure::new("the node returned an empty response"))?),
    }
}

fn view(report: &Report) -> ReportView {
    let apps = |reply: &v1::StatusReply| -> Vec<views::App> {
        let nodes = views::node_names(&reply.nodes);
        reply.apps.iter().map(|app| views::App::new(app, &nodes)).collect()
    };
    ReportView {
        context: report.context.clone(),
        tenant: report.tenant.clone(),
        error: report.reply.as_ref().err().map(|error| format!("{error:#}")),
        apps: report.reply.as_ref().map(apps).unwrap_or_default(),
    }
}

fn show(out: &Out, reports: &[Report], target: &str) -> anyhow::Result<()> {
    let mut table = Table::new(&["CONTEXT", "TENANT", "APP", "RELEASE", "STATE", "READY", "URL"]);
    for report in reports {
        let mut row = |status: &v1::AppStatus, (state, tone): (String, Tone)| {
            table.row(vec![
                Cell::toned(&report.context, Tone::Bold),
                report.tenant.clone().unwrap_or_default().into(),
                status.app.as_ref().and_then(|app| app.key.clone()).unwrap_or_default().app.into(),
                release_text(status).into(),
                Cell::toned(state, tone),
                ready_text(&status.processes).into(),
                status.urls.join(" ").into(),
            ]);
        };

        match &report.reply {
            Ok(reply) if reply.apps.is_empty() => {
                let state = if target.is_empty() { "no apps" } else { "not deployed" };
                row(&v1::AppStatus::default(), (state.to_owned(), Tone::Dim));
            }
            Ok(reply) => reply.apps.iter().for_each(|status| row(status, states::app_state(status))),
            Err(_) => row(&v1::AppStatus::default(), ("unavailable".to_owned(), Tone::Bad)),
        }
    }

    out.table(&table)?;
    for report in reports {
        if let Err(error) = &report.reply {
            let warning = plain(&format!("warning: context {}: {error:#}", report.context));
            say(Tone::Warn, &report.selection.qualify(&warning));
        }
    }

    Ok(())
}
