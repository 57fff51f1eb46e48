//! The dependency requests that the tenant has received and made.

use super::{Context, Page};
use crate::states::Tone;
use crate::widgets::{self, badge, plural, section, time};
use maud::{Html, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, TenantRole};
use tonic::Status;

async fn list(context: &Context) -> Result<Vec<v1::DependencyView>, Status> {
    let request = v1::ListDependenciesRequest { stale: true, ..Default::default() };
    Ok(context.read(rpc::dependencies::LIST, request).await?.dependencies)
}

/// Tells an owner of unanswered requests. Empty if there are none.
pub(super) async fn summary(context: &Context) -> Html {
    if !context.identity().has_in_whole_tenant(TenantRole::Owner) {
        return html! {};
    }

    let views = list(context).await.unwrap_or_default();
    let count = views.iter().filter(|view| view.is_incoming && view.status == "pending").count();
    html! { @if count > 0 {
        p class="banner" id="dependency-requests" {
            "Waiting for an owner's answer: " a href="/ui/dependencies" { (plural(count, "dependency request")) }
        }
    } }
}

pub(super) async fn render(context: &Context) -> Page {
    let [incoming, outgoing] = match list(context).await {
        Ok(views) => [true, false].map(|is_incoming| table(context, &views, is_incoming)),
        Err(error) => [widgets::unavailable(&error), widgets::unavailable(&error)],
    };

    let new = context.button("Request", "dependency-request", &[]);
    let parts = vec![
        widgets::heading(
            "Dependencies",
            html! {},
            widgets::filter("Filter dependencies", context.field("q")),
        ),
        section("From other tenants", html! {}, incoming),
        section("To other tenants", new, outgoing),
    ];
    Page::new("Dependencies", "nodectl network dependency ls", parts)
}

fn table(context: &Context, views: &[v1::DependencyView], is_incoming: bool) -> Html {
    let text =
        |it: &v1::DependencyView| format!("{} {} {} {}", it.consumer, it.provider, it.environment, it.status);
    let mut matching: Vec<&v1::DependencyView> =
        views.iter().filter(|it| it.is_incoming == is_incoming && context.matches(&|| text(it))).collect();
    matching.sort_by_key(|it| it.status != "pending");

    let mut rows = matching.into_iter().map(|it| html! { tr id={ "dependency-" (it.consumer) "-" (it.provider) "-" (it.environment) } {
        td { (it.consumer) }
        td { (it.provider) }
        td { @if it.environment.is_empty() { span class="dim" { "all" } } @else { (it.environment) } }
        td { (badge((tone(&it.status), it.status.as_str()))) " " span class="dim" { (time(it.decided_at_ms.unwrap_or(it.requested_at_ms))) } }
        td class="wrap" {
            @for name in &it.variables { code { (it.prefix) (name) } " " }
            @if !it.rollout.is_empty() { div { (badge((tone(&it.rollout), it.rollout.as_str()))) } }
        }
        td class="wrap wide" { (it.reason) @if !it.answer.is_empty() { div class="dim" { "Answer: " (it.answer) } } }
        td class="end" { (actions(context, it)) }
    } });

    let empty = if is_incoming { "No other tenant has asked for an app." } else { "No requests." };
    widgets::table(&["App", "Depends on", "Environment", "Status", "Values", "Reason", ""], empty, &mut rows)
}

fn tone(word: &str) -> Tone {
    match word {
        "approved" | "current" => Tone::Ready,
        "pending" | "rolling-out" => Tone::Changing,
        "waiting" | "outdated" => Tone::Degraded,
        _ => Tone::Stopped,
    }
}

fn actions(context: &Context, view: &v1::DependencyView) -> Html {
    let (own, peer) =
        if view.is_incoming { (&view.provider, &view.consumer) } else { (&view.consumer, &view.provider) };
    let app = own.rsplit('/').next().unwrap_or_default();
    // `scope` is the request's environment; a dialog's own field `environment` may narrow it.
    let parameters = [("app", app), ("peer", peer.as_str()), ("scope", view.environment.as_str())];

    let offered: &[(&str, &str)] = match view.status.as_str() {
        _ if !view.is_incoming => &[("Withdraw", "dependency-withdraw")],
        "pending" => &[("Approve", "dependency-approve"), ("Refuse", "dependency-refuse")],
        "approved" => &[
            ("Values", "dependency-set"),
            ("Unset a value", "dependency-unset"),
            ("Revoke", "dependency-revoke"),
        ],
        _ => &[("Approve", "dependency-approve")],
    };
    html! { @for (label, action) in offered { (context.button(label, action, &parameters)) } }
}
