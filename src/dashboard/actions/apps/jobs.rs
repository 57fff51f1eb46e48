//! Runs and pauses a job, stops, retries or skips a part of a run, and cancels a task.

use crate::actions::{Action, Declared, Form, announce, number};
use crate::identity::Right::AppDeployer;
use crate::{states, widgets};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::reading("job-run", AppDeployer, |form| Box::pin(run(form))).without_dry_run(),
    Action::new("job-pause", AppDeployer, pause).without_dry_run(),
    Action::new("job-resume", AppDeployer, resume).without_dry_run(),
    Action::new("job-stop", AppDeployer, stop).urgent().destructive(),
    Action::new("job-retry", AppDeployer, retry),
    Action::new("job-skip", AppDeployer, skip).destructive(),
    Action::new("task-cancel", AppDeployer, cancel_task).urgent().destructive(),
];

async fn run(form: &mut Form) -> Declared {
    let job = form.subject("Run", "job", "job run");
    let app = form.app();
    describe_run(form, &app, &job).await?;
    let message = format!("Queued a run of {job}.");
    Ok(announce(rpc::jobs::RUN, v1::RunJobRequest { app, job, ..Default::default() }, message))
}

/// The plan of a run: its commands, and the runs that it meets.
async fn describe_run(form: &mut Form, app: &str, job: &str) -> Result<(), Status> {
    let context = form.context();
    let spec =
        context.app(app).and_then(states::spec).and_then(|spec| spec.jobs.iter().find(|it| it.name == job));
    let actions = spec.map_or(&[][..], |spec| spec.actions.as_slice());
    let commands =
        Vec::from_iter(actions.iter().map(|it| format!("{}: `{}`", it.name, it.command.join(" "))));
    form.details(widgets::list(&commands));
    form.summary(match actions {
        [] => format!("Runs the job {job} of {app} now."),
        [only] => format!("Runs the job {job} of {app} now: {:.80}", only.command.join(" ")),
        steps => format!("Runs the {} steps of the job {job} of {app} now.", steps.len()),
    });

    let request = v1::ListJobsRequest { app: app.to_owned(), ..Default::default() };
    let jobs = context.read(rpc::jobs::LIST, request).await?.jobs;
    if jobs.iter().any(|it| it.name == job && it.active_runs > 0) {
        form.warn("another run of this job has not ended yet");
    }
    Ok(())
}

fn pause(form: &mut Form) -> Declared {
    let job = form.subject("Pause", "job", "job pause");
    let app = form.app();
    form.summary(format!("Pauses {job}: it starts no new runs, and raises no alerts."));
    form.undo("job-resume", &[("app", app.as_str()), ("job", job.as_str())]);
    let message = format!("Paused {job}.");
    let reason = form.input("reason", "Reason").option("--reason");
    let request = v1::PauseJobRequest { tenant: String::new(), app, job, reason };
    Ok(announce(rpc::job_control::PAUSE, request, message))
}

fn resume(form: &mut Form) -> Declared {
    let job = form.subject("Resume", "job", "job resume");
    let message = format!("Resumed {job}.");
    let catch_up =
        if form.checkbox("catch_up", "Run all due times of the pause", false) { "all" } else { "" };
    form.option("--catch-up", catch_up);
    let missed = if catch_up.is_empty() { "" } else { ", and runs it for each time that it has missed" };
    form.summary(format!("Resumes the schedule of {job}{missed}."));
    let request =
        v1::ResumeJobRequest { tenant: String::new(), app: form.app(), job, catch_up: catch_up.to_owned() };
    Ok(announce(rpc::job_control::RESUME, request, message))
}

fn stop(form: &mut Form) -> Declared {
    let v1::JobActionRequest { tenant, app, job, run, .. } = step(form, "Stop")?;
    let message = format!("Stopping {job} #{run}.");
    Ok(announce(rpc::jobs::STOP, v1::StopJobRequest { tenant, app, job, run }, message))
}

fn retry(form: &mut Form) -> Declared {
    let request = step(form, "Retry")?;
    let message = format!("{} #{} continues.", request.job, request.run);
    Ok(announce(rpc::job_control::RETRY, request, message))
}

fn skip(form: &mut Form) -> Declared {
    let request = step(form, "Skip")?;
    let message = format!("{} #{} continues.", request.job, request.run);
    Ok(announce(rpc::job_control::SKIP, request, message))
}

/// Names an action on a run, or on one of its steps.
fn step(form: &mut Form, verb: &str) -> Result<v1::JobActionRequest, Status> {
    let job = form.subject(verb, "job", &format!("job {}", verb.to_lowercase()));
    let run = number::<std::num::NonZeroU64>("the run", &form.parameter("run"))?.get();
    let action = form.parameter("step");
    form.argument(&run.to_string());
    form.argument(&action);

    let of = if action.is_empty() { String::new() } else { format!("{action} of ") };
    form.title = format!("{verb} {of}{job} #{run}");
    Ok(v1::JobActionRequest { tenant: String::new(), app: form.app(), job, run, action })
}

fn cancel_task(form: &mut Form) -> Declared {
    let id = form.subject("Stop task", "id", "job task cancel");
    let request = v1::TaskRequest { id, ..Default::default() };
    Ok(announce(rpc::tasks::CANCEL, request, "Cancelled the task.".to_owned()))
}
