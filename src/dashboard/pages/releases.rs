//! An app's releases, and the differences between two of them.

use super::Context;
use crate::states::{self, Tone};
use crate::widgets::{self, section};
use maud::{Html, html};
use nodectl_model::reason::LOG_SEPARATOR;
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context, app: &str) -> Vec<Html> {
    let request = v1::AppRequest { app: app.to_owned(), ..Default::default() };
    let releases = match context.read(rpc::apps::RELEASES, request).await {
        Ok(reply) => reply.releases,
        Err(error) => return vec![widgets::unavailable(&error), html! {}],
    };

    // After a failed rollout that was not reverted, the app still aims at the failed release.
    let is_held =
        context.app(app).and_then(|status| status.app.as_ref()).is_some_and(|it| it.target != it.serving);
    let mut rows = releases.iter().enumerate().map(|(index, release)| {
        let number = release.number.to_string();
        let earlier = releases.get(index + 1).map(|earlier| earlier.number.to_string());
        html! { tr id={ "release-" (number) } {
            td { "v" (number) }
            td { (state(context, app, release)) }
            td { (widgets::time(release.created_at_ms)) }
            td { (release.created_by) }
            td class="wrap" { (release.changes.join(", ")) }
            td class="wrap" { code { (release.image_name) } @if !release.stacks.is_empty() { " on " (release.stacks) } }
            td class="wrap" {
                code title=(release.revision) { (format!("{:.12}", release.revision)) }
                " " (release.commit_subject)
            }
            td class="wrap dim" {
                (widgets::prose(&release.message))
                @if !release.problem.is_empty() { div { (widgets::prose(&release.problem)) } }
                @match &release.restore_point {
                    Some(point) if point.problem.is_empty() => { div { "restore point: " (widgets::time(point.at_ms)) } }
                    Some(point) => { div { "no restore point: " (widgets::prose(&point.problem)) } }
                    None => {}
                }
                @for warning in &release.warnings { div { "warning: " (widgets::prose(warning)) } }
            }
            td class="end" {
                @if let Some(earlier) = &earlier {
                    @let query = [("tab", "releases"), ("from", earlier.as_str()), ("to", number.as_str())];
                    a href={ (widgets::url(&context.path, &query)) "#changes" } { "Changes" }
                }
                @let of_release = [("app", app), ("release", number.as_str()), ("state", release.state.as_str())];
                @match release.state.as_str() {
                    "deploying" => {}
                    "serving" if !is_held => {}
                    "failed" | "reverted" | "cancelled" => { (context.button("Deploy again", "rollback", &of_release)) }
                    _ => { (context.button("Roll back", "rollback", &of_release)) }
                }
            }
        } }
    });

    let columns = ["Release", "State", "Created", "By", "Changed", "Image", "Revision", "Result", ""];
    let table = widgets::table(&columns, "No releases.", &mut rows);
    let chosen = |field: &str, index: usize| {
        context.field(field).parse().ok().or(releases.get(index).map(|it| it.number))
    };
    let changes = match (chosen("from", 1), chosen("to", 0)) {
        (Some(from), Some(to)) => compare(context, app, from, to).await,
        _ => html! {},
    };
    vec![section("Releases", html! {}, table), changes]
}

/// A rollout that has succeeded says little about a release that crashed afterwards.
fn state(context: &Context, app: &str, release: &v1::ReleaseView) -> Html {
    let unhealthy = context.app(app).map(states::app).filter(|(tone, _)| *tone == Tone::Failed);
    match (release.state.as_str(), unhealthy) {
        ("", _) => html! {},
        ("serving", Some((tone, label))) => widgets::badge((tone, &format!("current, {label}"))),
        ("served", _) if !release.problem.is_empty() => widgets::badge((Tone::Degraded, "had problems")),
        ("served", _) => widgets::badge((Tone::Stopped, "replaced")),
        (word, _) => widgets::word_badge(word),
    }
}

/// Tells the tabs with settings that the last change did not hold. Empty if it did.
pub(super) async fn failure_notice(context: &Context, status: &v1::AppStatus) -> Html {
    use v1::DeploymentStatus::{Failed, Reverted};

    let Some(deployment) = status.deployment.as_ref().filter(|it| matches!(it.status(), Failed | Reverted))
    else {
        return html! {};
    };
    let app = states::app_name(status);
    let request = v1::AppRequest { app: app.to_owned(), ..Default::default() };
    let releases = context.read(rpc::apps::RELEASES, request).await.unwrap_or_default().releases;
    let failed = releases.iter().find(|release| release.number == deployment.release);
    let changes = failed.map(|release| release.changes.join(", ")).unwrap_or_default();
    let (cause, log) = deployment.message.split_once(LOG_SEPARATOR).unwrap_or((&deployment.message, ""));

    html! { div class="banner" id="failed-change" role="status" {
        strong {
            "The last change" @if !changes.is_empty() { " (" (changes) ")" } " failed"
            @if let (Reverted, Some(previous)) = (deployment.status(), deployment.previous) { ", and v" (previous) " runs again" }
            "."
        }
        " v" (deployment.release) ", " (widgets::time(deployment.started_at_ms)) ": " (widgets::prose(cause))
        @if !log.is_empty() { details { summary { "Its last output" } pre { (log) } } }
    } }
}

async fn compare(context: &Context, app: &str, from: u64, to: u64) -> Html {
    let request =
        v1::CompareRequest { app: app.to_owned(), from: Some(from), to, values: true, ..Default::default() };
    let body = match context.read(rpc::apps::COMPARE, request).await {
        Ok(reply) => widgets::differences(&reply.differences),
        Err(error) => widgets::unavailable(&error),
    };
    html! { div id="changes" { (section(&format!("Changes from v{from} to v{to}"), html! {}, body)) } }
}
