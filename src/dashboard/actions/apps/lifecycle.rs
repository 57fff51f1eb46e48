//! Starts, stops, scales, rolls back and removes an app, and steers its rollout.

use crate::actions::{Action, Declared, Form, Outcome, Work, call, change, number, operate};
use crate::identity::Right::AppDeployer;
use crate::{states, widgets};
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1;
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("start", AppDeployer, start),
    Action::new("stop", AppDeployer, stop).destructive().urgent(),
    Action::new("restart", AppDeployer, restart).destructive(),
    Action::new("scale", AppDeployer, scale),
    Action::new("remove", AppDeployer, remove).destructive(),
    Action::new("promote", AppDeployer, promote),
    Action::new("pause", AppDeployer, pause).urgent(),
    Action::new("resume", AppDeployer, resume),
    Action::new("abort", AppDeployer, abort).destructive().urgent(),
    Action::new("rollback", AppDeployer, roll_back).destructive(),
    Action::new("uptest-run", AppDeployer, run_uptests).without_dry_run(),
];

fn start(form: &mut Form) -> Declared {
    Ok(on_app(rpc::apps::START, form.subject("Start", "app", "app start"), "Starting"))
}

fn stop(form: &mut Form) -> Declared {
    Ok(on_app(rpc::apps::STOP, form.subject("Stop", "app", "app stop"), "Stopping"))
}

fn promote(form: &mut Form) -> Declared {
    Ok(on_app(rpc::apps::PROMOTE, rollout(form, "Promote"), "Promoting the new release of"))
}

fn pause(form: &mut Form) -> Declared {
    Ok(on_app(rpc::apps::PAUSE, rollout(form, "Pause"), "Paused the rollout of"))
}

fn resume(form: &mut Form) -> Declared {
    Ok(on_app(rpc::apps::RESUME, rollout(form, "Resume"), "Resumed the rollout of"))
}

fn abort(form: &mut Form) -> Declared {
    Ok(on_app(rpc::apps::CANCEL_DEPLOYMENT, rollout(form, "Abort"), "Aborted the rollout of"))
}

/// Names an action on a rollout, and returns its app.
fn rollout(form: &mut Form, verb: &str) -> String {
    let app = form.subject(verb, "app", &format!("rollout {}", verb.to_lowercase()));
    form.title = format!("{verb} the rollout of {app}");
    app
}

fn on_app(method: Method<v1::AppRequest, v1::ChangeReply>, app: String, done: &str) -> Work {
    let message = format!("{done} {app}.");
    change(method, v1::AppRequest { app, ..Default::default() }, message)
}

fn restart(form: &mut Form) -> Declared {
    let target = form.subject("Restart", "target", "restart");
    let message = format!("Restarting {target}.");
    Ok(change(rpc::apps::RESTART, v1::RestartRequest { target, ..Default::default() }, message))
}

fn scale(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    form.name("Scale", &app, "scale");
    let status = context.app(&app).ok_or_else(|| Status::not_found(format!("there is no app {app}")))?;

    let mut request = v1::ScaleRequest { app: app.clone(), ..Default::default() };
    for it in &status.processes {
        let process = &it.process;
        let (label, count) = count_field(status, it);
        // A count that was left alone keeps following the manifest.
        let field = form.input(&format!("count.{process}"), &label).initial(&count).required();
        let Some(count) = field.changed() else { continue };

        form.argument(&format!("{process}={count}"));
        if count == "auto" {
            request.autoscale.push(process.clone());
        } else {
            request.counts.insert(process.clone(), number("the count", &count)?);
        }
    }
    if request.counts.is_empty() && request.autoscale.is_empty() {
        form.argument("PROCESS=COUNT");
        form.object("change a count".to_owned());
    }

    request.waits = form.consent_named("waits", "--yes", "Leave the instances that do not fit pending");
    Ok(change(rpc::apps::SCALE, request, format!("Scaling {app}.")))
}

/// The label and the value of a process's count. A stopped app shows the count that it starts with.
fn count_field(status: &v1::AppStatus, process: &v1::ProcessStatus) -> (String, String) {
    let name = &process.process;
    let spec = states::spec(status).and_then(|spec| spec.processes.get(name));
    let held = status.app.as_ref().and_then(|app| app.scale.get(name).copied());
    if spec.is_some_and(|spec| spec.autoscale.is_some()) {
        let count = held.map_or("auto".to_owned(), |count| count.to_string());
        return (format!("{name}: a count, or auto"), count);
    }

    let at_start = held.or(spec.map(|spec| spec.count)).filter(|_| states::is_stopped(status));
    (name.clone(), at_start.unwrap_or(process.wanted).to_string())
}

fn remove(form: &mut Form) -> Declared {
    let app = form.subject("Remove", "app", "app rm");
    form.confirm_by_typing(&app);
    let volumes = form.switch("--volumes", "Also move its volumes to the trash");

    let outcome = Outcome::Moved(format!("Removing {app}."), widgets::url("apps", &[]));
    Ok(call(rpc::apps::REMOVE, v1::AppRequest { app, volumes, ..Default::default() }, |_| outcome))
}

fn roll_back(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    let release: u64 = number("the release", &form.parameter("release"))?;
    form.name("Roll back", &app, "rollback");
    form.title = format!("Roll {app} back to v{release}");
    form.argument(&format!("v{release}"));
    let state = form.parameter("state");
    if matches!(state.as_str(), "failed" | "reverted" | "cancelled") {
        form.show(widgets::message(&format!("warning: the last rollout of v{release} ended as {state}")));
    }

    let edits = context.app(&app).map_or(&[][..], |status| status.edits.as_slice());
    let mut request = v1::RollbackRequest { app, release: Some(release), ..Default::default() };
    request.with_secrets = form.switch("--with-secrets", "Take secrets and restrictions back too");
    if !edits.is_empty() {
        request.discard_edits = form.switch("--discard-edits", "Drop these edits");
        form.show(widgets::list(edits));
    }
    request.run_release_command = form.switch("--run-release-command", "Run the release command again");
    request.force = form.supersede();

    let may_restore = context.identity().deploys_in_whole_tenant();
    if may_restore && form.switch("--with-data", "Take its databases and volumes back too") {
        return Ok(operate(rpc::data_rollbacks::START, request, "Started"));
    }
    Ok(call(rpc::apps::ROLLBACK, request, |reply| Outcome::deploying(&reply)))
}

fn run_uptests(form: &mut Form) -> Declared {
    let target = form.subject("Test", "target", "app uptest");
    Ok(call(rpc::uptests::RUN, v1::UptestRequest { target, ..Default::default() }, |reply| {
        let passed = reply.runs.iter().filter(|run| run.passed).count();
        Outcome::Done(format!("{passed} of {} passed.", widgets::plural(reply.runs.len(), "instance")))
    }))
}
