//! The audit log of the open tenant, or of the whole cluster.

use super::audit_sentence::Sentence;
use crate::pages::{Context, Page};
use crate::states::{State, Tone};
use crate::widgets;
use maud::{Html, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, AuditOutcome};

/// The filter searches this many of the newest entries.
const SEARCHED_MAX: u32 = 1000;

pub(in crate::pages) async fn render(context: &Context) -> Page {
    let (refused, all_tenants) =
        (!context.field("refused").is_empty(), context.identity().sees_whole_cluster());
    let limit = if context.field("q").is_empty() { widgets::ROWS_MAX as u32 } else { SEARCHED_MAX };
    let request = v1::ListAuditRequest { all_tenants, refused, limit, ..Default::default() };
    let body = match context.read(rpc::audit::LIST, request).await {
        Ok(reply) => html! {
            (table(context, &reply.entries))
            @if !reply.next_page_token.is_empty() {
                p class="dim" { "This covers the newest " (limit) " entries. The command below lists all." }
            }
        },
        Err(error) => widgets::unavailable(&error),
    };

    let mut tabs = [("All", ""), ("Refused", "1")].into_iter().map(|(label, value)| {
        (label, widgets::url("audit", &[("refused", value)]), refused != value.is_empty())
    });
    let parts = vec![
        widgets::heading("Audit log", html! {}, widgets::filter("Filter entries", context.field("q"))),
        widgets::tabs("Entries", &mut tabs),
        body,
    ];
    let flags = [(" --all-tenants", all_tenants), (" --refused", refused)];
    let flags: String = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();
    Page::new("Audit log", &format!("nodectl audit --limit 0{flags}"), parts)
}

fn outcome(entry: &v1::AuditEntry) -> State {
    match entry.outcome() {
        AuditOutcome::Ok => (Tone::Ready, "ok"),
        AuditOutcome::Failed => (Tone::Degraded, "failed"),
        AuditOutcome::Refused => (Tone::Failed, "refused"),
        AuditOutcome::Unknown => (Tone::Stopped, "unknown"),
    }
}

fn table(context: &Context, entries: &[v1::AuditEntry]) -> Html {
    let mut entries: Vec<_> = entries.iter().map(|entry| (entry, Sentence::of(entry))).collect();
    entries.retain(|(it, sentence)| {
        context.matches(&|| {
            let fields =
                [&it.user, &it.credential, &it.source, &it.method, &it.target, &it.detail, &sentence.text];
            format!("{} {} {}", fields.map(String::as_str).join(" "), it.tenant(), outcome(it).1)
        })
    });

    let mut rows = entries.iter().map(|(it, sentence)| {
        html! { tr id={ "entry-" (it.id) } {
            td class="dim" { (widgets::time(it.at_ms)) }
            td { (it.user) @if it.credential != it.user { div class="dim" { (it.credential) } } }
            td class="wrap wide" title=(it.method) {
                (sentence.text)
                @if !sentence.detail.is_empty() { div class="dim" { (sentence.detail) } }
                @if !it.reason.is_empty() { div class="dim" { (widgets::prose(&it.reason)) } }
            }
            td { (widgets::badge(outcome(it))) @if it.count > 1 { " ×" (it.count) } }
            td { (it.tenant.as_deref().unwrap_or("–")) }
            td { (it.source) }
        } }
    });

    let columns = ["Time", "User", "Action", "Outcome", "Tenant", "From"];
    html! { div class="stacked" { (widgets::table(&columns, "No entries.", &mut rows)) } }
}
