//! An app's releases, and the differences between two of them.

use super::Context;
use crate::widgets::{self, section};
use maud::{Html, html};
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
            td { @if !release.state.is_empty() { (widgets::word_badge(&release.state)) } }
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

async fn compare(context: &Context, app: &str, from: u64, to: u64) -> Html {
    let request =
        v1::CompareRequest { app: app.to_owned(), from: Some(from), to, values: true, ..Default::default() };
    let body = match context.read(rpc::apps::COMPARE, request).await {
        Ok(reply) => widgets::differences(&reply.differences),
        Err(error) => widgets::unavailable(&error),
    };
    html! { div id="changes" { (section(&format!("Changes from v{from} to v{to}"), html! {}, body)) } }
}
