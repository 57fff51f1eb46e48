//! The builds that the viewer has started from a form: the page of one, and the notices that lead to it.

use crate::actions::Outcome;
use crate::builds::Build;
use crate::pages::{Context, Page};
use crate::states::{State, Tone};
use crate::widgets::{self, badge, prose, time};
use maud::{Html, html};
use std::collections::BTreeSet;

/// Other pages mention an ended build for this long. The form keeps listing it.
const NOTICE_MS: u64 = 3_600_000;

pub(in crate::pages) fn render(context: &Context, id: &str) -> Page {
    let Some(build) = context.builds.find(context, id) else {
        return Page::not_found("This server no longer has that build. The app's Deploys tab has its log.");
    };

    let facts = html! {
        (badge(state(&build)))
        span { "started " (time(build.started_at_ms)) }
        @if context.app(&build.app).is_some() { (widgets::link("apps", &build.app)) }
    };
    let progress = build.progress.borrow();
    let result = progress.end.as_ref().map(|(_, result)| result);
    let actions = html! { @match result {
        None => { @if build.cancel.is_some() { (context.button("Cancel", "build-cancel", &[("id", id)])) } }
        Some(Ok(Outcome::Dialog(_))) => { (context.button("Show plan", "build-result", &[("id", id)])) }
        Some(Ok(_)) => {}
        Some(Err(_)) => {
            a class="button primary" href=(widgets::url("new", &[("from", build.form.get("from")), ("build", id)])) {
                "Edit and retry"
            }
        }
    } };
    let summary = html! { @match result {
        Some(Err(error)) => { p class="error" { (prose(error.message())) } }
        Some(Ok(Outcome::Done(message) | Outcome::Moved(message, _))) => { (widgets::message(message)) }
        _ => {}
    } };
    let output = html! { @if !progress.output.is_empty() {
        div class="output tail" tabindex="0" role="log" aria-live="off" aria-label="Output" { pre { (progress.output) } }
    } };

    let title = title(&build);
    Page::new(&title, "nodectl job task ls", vec![widgets::heading(&title, facts, actions), summary, output])
}

/// A line for the newest build of `app`, or of each app, while it runs or needs the viewer.
pub(in crate::pages) fn notices(context: &Context, app: &str) -> Html {
    let (mut builds, mut seen) = (context.builds.of(context), BTreeSet::new());
    builds.retain(|it| (app.is_empty() || it.app == app) && seen.insert(it.app.clone()) && has_output(it));
    builds.retain(|build| {
        let deployment = context.app(&build.app).and_then(|status| status.deployment.as_ref());
        match &build.progress.borrow().end {
            None => true,
            Some((_, Ok(Outcome::Done(_) | Outcome::Moved(..)))) => false,
            Some((_, Err(error))) if error.code() == tonic::Code::Cancelled => false,
            Some((at_ms, _)) => {
                context.now_ms < at_ms + NOTICE_MS && deployment.is_none_or(|it| it.started_at_ms < *at_ms)
            }
        }
    });
    html! { @for build in &builds { p class="banner" id={ "build-" (build.id) } {
        (line(build))
        @if !build.is_running() { " " (context.button("Dismiss", "build-dismiss", &[("id", build.id.as_str())])) }
    } } }
}

/// All of the viewer's builds that are kept. Empty if there are none.
pub(in crate::pages) fn list(context: &Context) -> Html {
    let mut builds = context.builds.of(context);
    builds.retain(|build| has_output(build));
    let lines = html! { ul class="lines" { @for build in &builds { li { (line(build)) } } } };
    html! { @if !builds.is_empty() { (widgets::section("Your recent deploys", html! {}, lines)) } }
}

/// Other deploys are recorded only to fill their form again.
fn has_output(build: &Build) -> bool {
    matches!(build.form.get("from"), "repository" | "template" | "compose")
}

fn title(build: &Build) -> String {
    format!("{} of {}", if build.form.get("from") == "repository" { "Build" } else { "Deploy" }, build.app)
}

fn line(build: &Build) -> Html {
    html! {
        (badge(state(build))) " " a href={ "/ui/builds/" (build.id) } { (title(build)) }
        span class="dim" { ", started " (time(build.started_at_ms)) }
    }
}

fn state(build: &Build) -> State {
    match &build.progress.borrow().end {
        None => (Tone::Changing, "running"),
        Some((_, Ok(Outcome::Dialog(_)))) => (Tone::Ready, "planned"),
        Some((_, Ok(_))) => (Tone::Ready, "deployed"),
        Some((_, Err(error))) if error.code() == tonic::Code::Cancelled => (Tone::Stopped, "cancelled"),
        Some((_, Err(_))) => (Tone::Failed, "failed"),
    }
}
