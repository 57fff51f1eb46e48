//! A rollout in progress or a traffic split, with the releases side by side.

use super::Context;
use crate::states::{self, Tone};
use crate::widgets::{self, badge, prose};
use maud::{Html, html};
use nodectl_proto::v1::{self, Stage};
use std::collections::BTreeSet;

pub(super) async fn render(context: &Context, status: &v1::AppStatus) -> Html {
    let (app, deployment) = (states::app_name(status), states::rollout(status));
    let weights = status
        .app
        .as_ref()
        .and_then(|app| app.split.as_ref())
        .map(|split| split.live.clone())
        .unwrap_or_default();

    let mut releases: BTreeSet<u64> = weights.keys().copied().collect();
    releases.extend(deployment.iter().flat_map(|it| it.previous.into_iter().chain([it.release])));
    if deployment.is_none() && releases.len() < 2 {
        return html! {};
    }

    let usage = super::monitoring::usage::current(context, app).await;
    let (nodes, total) = (context.nodes(), weights.values().map(|weight| u64::from(*weight)).sum::<u64>());
    let mut rows = releases.into_iter().map(|release| {
        let instances: Vec<_> = status.instances.iter().filter(|it| it.release == release).collect();
        let is_ready = |it: &v1::Instance| {
            states::instance(it, nodes.get(it.node_id.as_str()).copied()).0 == Tone::Ready
        };
        let weight = weights.get(&release).map_or(0, |weight| u64::from(*weight));
        let metrics = usage.apps.iter().flat_map(|it| &it.releases).find(|it| it.release == release);

        html! { tr id={ "rollout-" (release) } {
            td {
                "v" (release) @if deployment.is_some_and(|it| it.release == release) {
                    " " span class="dim" { "new" }
                }
            }
            td { (instances.iter().filter(|it| is_ready(it)).count()) " of " (instances.len()) }
            td { @if total > 0 { (widgets::meter("Share of traffic", weight, total)) } @else { "–" } }
            (super::monitoring::usage::cells(metrics.and_then(|it| it.figures)))
        } }
    });

    let columns = ["Release", "Ready", "Traffic", "Requests", "Errors", "p95", "CPU", "Memory"];
    let table = widgets::table(&columns, "", &mut rows);
    let Some(deployment) = deployment else { return widgets::section("Traffic split", html! {}, table) };

    let is_paused = deployment.paused_at_ms.is_some();
    let stage = match deployment.stage() {
        _ if is_paused => "paused",
        Stage::Preparing => "preparing",
        Stage::Trial => "trial stage",
        Stage::Rollout => "rolling out",
    };

    let of_app = [("app", app)];
    let actions = html! {
        @if deployment.stage() == Stage::Trial { (context.button("Promote", "promote", &of_app)) }
        @if is_paused { (context.button("Resume", "resume", &of_app)) } @else { (context.button("Pause", "pause", &of_app)) }
        (context.button("Abort", "abort", &of_app))
    };

    let body = html! {
        p {
            (badge((Tone::Changing, stage))) " · Started " (widgets::time(deployment.started_at_ms)) " by "
                (deployment.by) ". "
            (prose(&deployment.message))
        }
        (table)
        @if let Some(judgement) = &deployment.judgement {
            p {
                (widgets::word_badge(if judgement.passed { "passed" } else { "failed" })) " "
                    (prose(&judgement.reason))
            }
        }
    };

    html! {
        div class="rollout" { (widgets::section(&format!("Rollout of v{}", deployment.release), actions, body)) }
    }
}
