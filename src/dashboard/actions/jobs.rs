//! The dialogs and calls that pause a job, and that stop, retry or skip a part of a run.

use super::dialogs::{Content, checkbox};
use super::is_checked;
use crate::pages::Context;
use crate::widgets::quote;
use maud::html;
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: [&str; 5] = ["job-pause", "job-resume", "job-stop", "job-retry", "job-skip"];

pub(super) fn open_dialog(action: &str, context: &Context) -> Content {
    let (job, run, step) = (context.field("job"), context.field("run"), context.field("step"));
    let arguments: Vec<String> =
        [job, run, step].into_iter().filter(|it| !it.is_empty()).map(quote).collect();
    let verb = action.trim_start_matches("job-");
    let command = format!("job {verb} {} -a {}", arguments.join(" "), quote(context.field("app")));

    let subject = if step.is_empty() { format!("{job} #{run}") } else { format!("{step} of {job} #{run}") };
    let (title, body) = match verb {
        "pause" => (
            format!("Pause {job}"),
            html! {
                p { "Its due times make no runs, and it raises no alerts. Runs that have started continue." }
                label { "Reason" input name="reason" maxlength="200"; }
            },
        ),
        "resume" => (
            format!("Resume {job}"),
            html! {
                p { "The due times of the pause are skipped, unless the job has " code { "catch_up = \"all\"" } "." }
                (checkbox("catch_up", "Run all due times of the pause", false))
            },
        ),
        "stop" => {
            (format!("Stop {subject}"), html! { p { "Its tasks are cancelled. A cleanup still runs." } })
        }
        "retry" => (
            format!("Retry {subject}"),
            html! { p { "Failed work gets one more attempt. A run that has ended continues with the serving release." } },
        ),
        _ => (
            format!("Skip {subject}"),
            html! { p { "The run continues as if this action had succeeded. If it is running, it is cancelled." } },
        ),
    };

    (title, command, body)
}

/// Returns the message for the user.
pub(super) async fn perform(action: &str, context: &Context) -> Result<String, Status> {
    let (client, name) = (&context.client, context.field("job"));
    let (tenant, app, job) = (String::new(), context.field("app").to_owned(), name.to_owned());
    let run = || {
        let number = context.field("run").parse::<u64>().ok().filter(|number| *number > 0);
        number.ok_or_else(|| Status::invalid_argument("the run must be a number from 1"))
    };

    match action {
        "job-pause" => {
            let request =
                v1::PauseJobRequest { tenant, app, job, reason: context.field("reason").to_owned() };
            client.write(rpc::job_control::PAUSE, request).await?;
            Ok(format!("Paused {name}."))
        }
        "job-resume" => {
            let catch_up = if is_checked(context, "catch_up") { "all" } else { "" }.to_owned();
            let request = v1::ResumeJobRequest { tenant, app, job, catch_up };
            client.write(rpc::job_control::RESUME, request).await?;
            Ok(format!("Resumed {name}."))
        }
        "job-stop" => {
            let run = run()?;
            client.write(rpc::jobs::STOP, v1::StopJobRequest { tenant, app, job, run }).await?;
            Ok(format!("Stopping {name} #{run}."))
        }
        _ => {
            let run = run()?;
            let request =
                v1::JobActionRequest { tenant, app, job, run, action: context.field("step").to_owned() };
            let method = if action == "job-retry" { rpc::job_control::RETRY } else { rpc::job_control::SKIP };
            client.write(method, request).await?;
            Ok(format!("{name} #{run} continues."))
        }
    }
}
