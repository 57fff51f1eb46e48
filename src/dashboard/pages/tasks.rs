//! Builds and one-off commands, and the output of one of them or of a job.

use super::{Context, Page};
use crate::widgets::{self, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) async fn list(context: &Context, kind: &str, owner: &str) -> Result<Vec<v1::Task>, Status> {
    let request =
        v1::ListTasksRequest { kind: kind.to_owned(), owner: owner.to_owned(), ..Default::default() };
    Ok(context.read(rpc::tasks::LIST, request).await?.tasks)
}

pub(super) async fn of_app(context: &Context, app: &str) -> Vec<Html> {
    let tasks = match list(context, "", app).await {
        Ok(tasks) => tasks,
        Err(error) => return vec![section("Builds", html! {}, widgets::unavailable(&error))],
    };
    let (builds, runs): (Vec<_>, Vec<_>) = tasks.into_iter().partition(|task| task.kind == "build");
    let part = |title: &str, tasks: &[v1::Task]| html! { @if !tasks.is_empty() { (section(title, html! {}, table(tasks))) } };
    vec![part("Builds", &builds), part("Commands", &runs)]
}

pub(super) fn table(tasks: &[v1::Task]) -> Html {
    let mut rows = tasks.iter().map(|it| {
        html! { tr id={ "task-" (it.id) } {
            td { (widgets::link("tasks", &it.id)) }
            td { (widgets::word_badge(&it.state)) }
            td class="wrap" {
                code {
                    @if it.command.is_empty() {
                        (it.owner) " " (format!("{:.12}", it.revision))
                    } @else { (it.command.join(" ")) }
                }
            }
            td { (widgets::time(it.created_at_ms)) " by " (it.created_by) }
            td { (duration(Some(it.created_at_ms), it.finished_at_ms)) }
            td { (it.node) }
            td class="wrap dim" { (it.message) }
        } }
    });

    widgets::table(&["Task", "State", "Subject", "Started", "Took", "Node", "Note"], "", &mut rows)
}

pub(super) fn duration(start_ms: Option<u64>, end_ms: Option<u64>) -> String {
    let elapsed_ms = start_ms.zip(end_ms).map(|(start, end)| end.saturating_sub(start));
    elapsed_ms.map(|ms| format!("{} s", widgets::number(ms as f64 / 1000.0))).unwrap_or_default()
}

pub(super) async fn render(context: &Context, id: &str) -> Page {
    // The list may leave out a job's tasks, whose logs can be read all the same.
    let task = list(context, "", "").await.unwrap_or_default().into_iter().find(|task| task.id == id);
    let of_job = job_facts(context, id).await;
    let facts = html! { @if let Some(task) = &task {
        (widgets::word_badge(&task.state))
        span {
            (task.kind) " of " @if context.app(&task.owner).is_some() {
                (widgets::link("apps", &task.owner))
            } @else { (task.owner) }
        }
        span { "started " (widgets::time(task.created_at_ms)) " on " (task.node) }
        @if let Some(status) = task.exit_status { span { "exit status " (status) } }
    } @else { (of_job) } };

    let may_cancel = task.is_some_and(|task| task.state == "running" && context.may_deploy(&task.owner));
    let actions = html! { @if may_cancel { (context.button("Cancel task", "task-cancel", &[("id", id)])) } };
    let title = format!("Task {id}");
    let output = section("Output", widgets::filter("Search output", context.field("q")), widgets::log_view());
    let command = format!("nodectl job task logs {}", widgets::quote(id));
    Page::new(&title, &command, vec![widgets::heading(&title, facts, actions), output])
}

/// Empty unless the URL names the job whose task this is.
async fn job_facts(context: &Context, id: &str) -> Html {
    let (app, job) = (context.field("app"), context.field("job"));
    if job.is_empty() {
        return html! {};
    }

    let request = v1::JobHistoryRequest { app: app.to_owned(), job: job.to_owned(), ..Default::default() };
    let runs = context.read(rpc::jobs::HISTORY, request).await.unwrap_or_default().runs;
    let task = runs.iter().flat_map(|run| &run.tasks).find(|task| task.id == id);
    html! {
        @if let Some(task) = task { (widgets::word_badge(&task.state)) }
        a href=(widgets::url(&format!("apps/{app}"), &[("tab", "jobs")])) { (job) " #" (context.field("run")) " of " (app) }
        @if let Some(status) = task.and_then(|task| task.exit_status) { span { "exit status " (status) } }
    }
}
