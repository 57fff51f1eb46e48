//! Runs and pauses a job, stops, retries or skips a part of a run, and cancels a task.

use crate::actions::{Action, Declared, Form, announce, number};
use crate::identity::Right::AppDeployer;
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("job-run", AppDeployer, run).without_dry_run(),
    Action::new("job-pause", AppDeployer, pause).without_dry_run(),
    Action::new("job-resume", AppDeployer, resume).without_dry_run(),
    Action::new("job-stop", AppDeployer, stop).urgent().destructive(),
    Action::new("job-retry", AppDeployer, retry),
    Action::new("job-skip", AppDeployer, skip).destructive(),
    Action::new("task-cancel", AppDeployer, cancel_task).urgent().destructive(),
];

fn run(form: &mut Form) -> Declared {
    let job = form.subject("Run", "job", "job run");
    let message = format!("Queued a run of {job}.");
    Ok(announce(rpc::jobs::RUN, v1::RunJobRequest { app: form.app(), job, ..Default::default() }, message))
}

fn pause(form: &mut Form) -> Declared {
    let job = form.subject("Pause", "job", "job pause");
    form.note("A paused job starts no runs and raises no alerts. Runs that have started continue.");
    let message = format!("Paused {job}.");
    let reason = form.input("reason", "Reason").option("--reason");
    let request = v1::PauseJobRequest { tenant: String::new(), app: form.app(), job, reason };
    Ok(announce(rpc::job_control::PAUSE, request, message))
}

fn resume(form: &mut Form) -> Declared {
    let job = form.subject("Resume", "job", "job resume");
    let message = format!("Resumed {job}.");
    let catch_up =
        if form.checkbox("catch_up", "Run all due times of the pause", false) { "all" } else { "" };
    form.option("--catch-up", catch_up);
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
