//! An app's jobs and their recent runs.

use super::{Context, tasks};
use crate::widgets::{self, section, time, word_badge};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use std::collections::BTreeSet;

pub(super) async fn render(context: &Context, app: &str) -> Vec<Html> {
    let request = v1::ListJobsRequest { app: app.to_owned(), ..Default::default() };
    let jobs = match context.read(rpc::jobs::LIST, request).await {
        Ok(reply) => jobs(context, &reply.jobs),
        Err(error) => widgets::unavailable(&error),
    };
    let request = v1::JobHistoryRequest { app: app.to_owned(), ..Default::default() };
    let runs = match context.read(rpc::jobs::HISTORY, request).await {
        Ok(reply) => runs(context, &reply.runs),
        Err(error) => widgets::unavailable(&error),
    };
    vec![section("Jobs", html! {}, jobs), section("Runs", html! {}, runs)]
}

fn jobs(context: &Context, jobs: &[v1::Job]) -> Html {
    let mut rows = jobs.iter().map(|it| {
        let job = [("app", it.app.as_str()), ("job", it.name.as_str())];
        html! { tr id={ "job-" (it.name) } {
            td { (it.name) }
            td {
                @if !it.schedule.is_empty() { code { (it.schedule) } " " span class="dim" { (it.timezone) } " " }
                @if !it.after.is_empty() { "after " (it.after.join(", ")) }
                @if it.schedule.is_empty() && it.after.is_empty() { "on request" }
            }
            td {
                @if it.pause.is_some() { (word_badge("paused")) }
                @if let Some(at) = it.next_due_at_ms { (time(at)) }
            }
            td { @if let Some(run) = &it.last_run { (word_badge(&run.state)) } }
            td class="wrap dim" {
                @if let Some(pause) = &it.pause {
                    div { "Paused by " (pause.by) @if !pause.reason.is_empty() { ": " (pause.reason) } }
                }
                @if !it.waiting.is_empty() { div { (it.waiting) } }
                (widgets::prose(&it.problem))
            }
            td class="end" {
                (context.button("Run now", "job-run", &job)) " "
                @if it.pause.is_some() {
                    (context.button("Resume", "job-resume", &job))
                } @else {
                    (context.button("Pause", "job-pause", &job))
                }
            }
        } }
    });

    widgets::table(
        &["Job", "Schedule", "Next run", "Last run", "Note", ""],
        "The manifest defines no jobs.",
        &mut rows,
    )
}

fn runs(context: &Context, runs: &[v1::JobRun]) -> Html {
    let mut rows = runs.iter().map(|it| {
        html! { tr id={ "run-" (it.job) "-" (it.number) } {
            td { (it.job) " #" (it.number) }
            td { (word_badge(&it.state)) }
            td { (it.trigger) }
            td { (time(it.due_at_ms)) }
            td { (tasks::duration(it.started_at_ms, it.finished_at_ms)) }
            td class="wrap" { @for task in &it.tasks { (task_link(it, task)) " " } }
            td class="wrap dim" { (widgets::prose(&it.message)) }
            td class="end wrap" { (run_buttons(context, it)) }
        } }
    });

    widgets::table(&["Run", "State", "Trigger", "Due", "Took", "Output", "Note", ""], "No runs.", &mut rows)
}

fn task_link(run: &v1::JobRun, task: &v1::JobTask) -> Html {
    html! {
        @if task.id.is_empty() {
            span class="dim" { (task.action) " (" (task.state) ")" }
        } @else {
            @let number = run.number.to_string();
            @let of_run = [("app", run.app.as_str()), ("job", run.job.as_str()), ("run", number.as_str())];
            a href=(widgets::url(&format!("tasks/{}", task.id), &of_run)) { (task.action) " on " (task.node) }
        }
    }
}

/// Retry and Skip for each action whose last attempt did not succeed, and Stop until the run ends.
fn run_buttons(context: &Context, run: &v1::JobRun) -> Html {
    let mut failed = BTreeSet::new();
    for task in run.tasks.iter().filter(|_| run.state != "succeeded" && run.state != "queued") {
        let is_last =
            run.tasks.iter().all(|other| other.action != task.action || other.attempt <= task.attempt);
        if is_last && !["running", "succeeded", "skipped"].contains(&task.state.as_str()) {
            failed.insert(task.action.as_str());
        }
    }

    let number = run.number.to_string();
    let button = |verb: &str, action: &str, step: &str| {
        let label =
            if step.is_empty() || step == run.job { verb.to_owned() } else { format!("{verb} {step}") };
        let parameters =
            [("app", run.app.as_str()), ("job", run.job.as_str()), ("run", number.as_str()), ("step", step)];
        context.button(&label, action, &parameters)
    };
    html! {
        @for step in failed { (button("Retry", "job-retry", step)) " " (button("Skip", "job-skip", step)) " " }
        @if run.finished_at_ms.is_none() { (button("Stop", "job-stop", "")) }
    }
}
