//! An app's jobs and their recent runs.

use super::{Context, tasks};
use crate::widgets::{self, section, time, word_badge};
use maud::{Markup, html};
use nodectl_proto::v1;

pub(super) async fn render(context: &Context, app: &str) -> Vec<Markup> {
    let request = v1::ListJobsRequest { app: app.to_owned(), ..Default::default() };
    let jobs = match context.read::<v1::ListJobsReply>("Jobs/List", request).await {
        Ok(reply) => jobs(&reply.jobs),
        Err(error) => widgets::unavailable(&error),
    };
    let request = v1::JobHistoryRequest { app: app.to_owned(), ..Default::default() };
    let runs = match context.read::<v1::JobRunsReply>("Jobs/History", request).await {
        Ok(reply) => runs(&reply.runs),
        Err(error) => widgets::unavailable(&error),
    };
    vec![section("Jobs", html! {}, jobs), section("Runs", html! {}, runs)]
}

fn jobs(jobs: &[v1::Job]) -> Markup {
    let mut rows = jobs.iter().map(|it| html! { tr id={ "job-" (it.name) } {
        td { (it.name) }
        td {
            @if it.schedule.is_empty() { "on request" } @else {
                code { (it.schedule) } " " span class="dim" { (it.timezone) }
            }
        }
        td { @if let Some(at) = it.next_due_at_ms { (time(at)) } }
        td { @if let Some(run) = &it.last_run { (word_badge(&run.state)) } }
        td class="wrap dim" { (widgets::prose(&it.problem)) }
        td class="end" {
            (widgets::button("Run now", "job-run", &[("app", it.app.as_str()), ("job", it.name.as_str())]))
        }
    } });

    widgets::table(
        &["Job", "Schedule", "Next run", "Last run", "Note", ""],
        "The manifest defines no jobs.",
        &mut rows,
    )
}

fn runs(runs: &[v1::JobRun]) -> Markup {
    let mut rows = runs.iter().map(|it| html! { tr id={ "run-" (it.job) "-" (it.number) } {
        td { (it.job) " #" (it.number) }
        td { (word_badge(&it.state)) }
        td { (it.trigger) }
        td { (time(it.due_at_ms)) }
        td { (tasks::duration(it.started_at_ms, it.finished_at_ms)) }
        td class="wrap" {
            @for task in &it.tasks { a href={ "/ui/tasks/" (task.id) } { (task.action) " on " (task.node) } " " }
        }
        td class="wrap dim" { (widgets::prose(&it.message)) }
    } });

    widgets::table(&["Run", "State", "Trigger", "Due", "Took", "Output", "Note"], "No runs.", &mut rows)
}
