//! Starts, stops, scales, rolls back and removes an app, and steers its rollout.

use crate::actions::{Action, Declared, Form, Outcome, Work, call, change, number, operate, optional_number};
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
    Action::reading("remove", AppDeployer, |form| Box::pin(remove(form))).destructive(),
    Action::new("promote", AppDeployer, promote),
    Action::new("pause", AppDeployer, pause).urgent(),
    Action::new("resume", AppDeployer, resume),
    Action::new("abort", AppDeployer, abort).destructive().urgent(),
    Action::reading("rollback", AppDeployer, |form| Box::pin(roll_back(form))).destructive(),
    Action::new("uptest-run", AppDeployer, run_uptests).without_dry_run(),
];

fn start(form: &mut Form) -> Declared {
    let app = form.subject("Start", "app", "app start");
    form.undo("stop", &[("app", app.as_str())]);
    Ok(on_app(rpc::apps::START, app, "Starting"))
}

fn stop(form: &mut Form) -> Declared {
    let app = form.subject("Stop", "app", "app stop");
    form.undo("start", &[("app", app.as_str())]);
    Ok(on_app(rpc::apps::STOP, app, "Stopping"))
}

fn promote(form: &mut Form) -> Declared {
    Ok(on_app(rpc::apps::PROMOTE, rollout(form, "Promote"), "Promoting the new release of"))
}

fn pause(form: &mut Form) -> Declared {
    let app = rollout(form, "Pause");
    form.undo("resume", &[("app", app.as_str())]);
    Ok(on_app(rpc::apps::PAUSE, app, "Paused the rollout of"))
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
    let mut former_counts = Vec::new();
    for it in &status.processes {
        let process = &it.process;
        let name = format!("count.{process}");
        let (label, present) = count_field(status, it);
        // A count that was left alone keeps following the manifest.
        let Some(count) = form.input(&name, &label).initial(&present).required().changed() else { continue };
        former_counts.push((name, present));

        form.argument(&format!("{process}={count}"));
        if count == "auto" {
            request.autoscale.push(process.clone());
        } else {
            request.counts.insert(process.clone(), number("the count", &count)?);
        }
    }
    if request.counts.is_empty() && request.autoscale.is_empty() {
        form.argument("PROCESS=COUNT");
        form.object("Change a count.".to_owned());
    }
    let former = former_counts.iter().map(|(name, count)| (name.as_str(), count.as_str()));
    form.undo("scale", &Vec::from_iter(former.chain([("app", app.as_str())])));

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

async fn remove(form: &mut Form) -> Declared {
    let app = form.subject("Remove", "app", "app rm");
    form.confirm_by_typing(&app);
    let volumes = trash_volumes(form, &[app.as_str()]).await;

    let outcome = Outcome::Moved(format!("Removing {app}."), widgets::url("apps", &[]));
    Ok(call(rpc::apps::REMOVE, v1::AppRequest { app, volumes, ..Default::default() }, |_| outcome))
}

/// The box of a removal, if one of the `apps` has a volume.
pub(super) async fn trash_volumes(form: &mut Form, apps: &[&str]) -> bool {
    let context = form.context();
    let request = v1::ListVolumesRequest { stale: true, ..Default::default() };
    let has_volumes = match context.read(rpc::volumes::LIST, request).await {
        Ok(reply) => {
            let mut owners = reply.volumes.iter().filter_map(|volume| volume.record.as_ref()?.app.as_ref());
            // A project whose apps are gone has only volumes left.
            apps.is_empty() || owners.any(|owner| apps.contains(&owner.app.as_str()))
        }
        Err(_) => true,
    };
    form.switch_if(has_volumes, "--volumes", "Also move its volumes to the trash")
}

async fn roll_back(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    let release: Option<u64> =
        optional_number("the release", form.parameter("release").trim_start_matches('v'))?;
    let version = release.map(|number| format!("v{number}")).unwrap_or_default();
    let restore_point = form.parameter("point");
    form.argument(&version);
    form.option("--point", &restore_point);

    let request = v1::AppRequest { app: app.clone(), ..Default::default() };
    let releases = context.read(rpc::apps::RELEASES, request).await?.releases;
    let target = releases.iter().find(|it| Some(it.number) == release);
    if let Some(problem) = target.map(|it| &it.problem).filter(|problem| !problem.is_empty()) {
        form.warn(format!("{version} had a problem: {problem}"));
    }
    let state = target.map_or("", |it| it.state.as_str());
    if matches!(state, "failed" | "reverted" | "cancelled") {
        form.name("Deploy again", "", "rollback");
        form.title = format!("Deploy {version} of {app} again");
        form.warn(format!("the last rollout of {version} ended as {state}"));
    } else {
        form.name("Roll back", &app, "rollback");
    }

    let edits = context.app(&app).map_or(&[][..], |status| status.edits.as_slice());
    let mut request = v1::RollbackRequest { app, release, restore_point, ..Default::default() };
    let label = "Also undo every setting that was changed after a deploy";
    request.discard_edits = form.switch_if(!edits.is_empty(), "--discard-edits", label);
    if request.discard_edits {
        let keys = edits.iter().filter_map(|edit| edit.split(' ').next());
        form.warn(format!("this undoes the changes to {}", Vec::from_iter(keys).join(", ")));
    }
    // The plan names these two only if the releases differ in them.
    request.with_secrets = form.consent("--with-secrets", "Take secrets and restrictions back too");
    request.run_release_command = form.consent("--run-release-command", "Run the release command again");
    request.force = form.supersede();

    let has_restore_point =
        releases.iter().any(|it| it.restore_point.as_ref().is_some_and(|point| point.problem.is_empty()));
    let may_restore = has_restore_point && context.identity().deploys_in_whole_tenant();
    if form.switch_if(may_restore, "--with-data", "Take its databases and volumes back too") {
        return Ok(operate(rpc::data_rollbacks::START, request, "Started"));
    }
    Ok(call(rpc::apps::ROLLBACK, request, |reply| Outcome::deploying(&reply)))
}

fn run_uptests(form: &mut Form) -> Declared {
    let target = form.subject("Test", "target", "app uptest");
    form.summary(format!("Runs the uptests against the running instances of {target}."));
    Ok(call(rpc::uptests::RUN, v1::UptestRequest { target, ..Default::default() }, |reply| {
        let passed = reply.runs.iter().filter(|run| run.passed).count();
        Outcome::Done(format!("{passed} of {} passed.", widgets::plural(reply.runs.len(), "instance")))
    }))
}
