//! Decides whether a rollout has succeeded or failed, and explains a failure. Its deadline, and the
//! stages before it, are in `stage.rs`.

use super::eviction;
use super::goal::Goal;
use super::process::Process;
use super::shortfall;
use super::succession::Succession;
use super::successor::Successor;
use super::watch;
use crate::context::Context;
use crate::placement::pool::Pool;
use crate::placement::refusal::Refusal;
use nodectl_model::ClusterState;
use nodectl_model::app::front_page;
use nodectl_model::app::{Check, Deployment, DeploymentStatus};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::reason::{LOG_SEPARATOR, Reason};

/// Consecutive crashes that fail a deployment, with the agent's backoff between them. Two may be bad luck;
/// three indicate the app. An instance that stays unhealthy for its whole grace period fails the deployment
/// on the first attempt.
pub(crate) const CRASHES_TO_FAIL: u32 = 3;
/// With `restart = "on-failure"`, failures are expected, as of a migration that waits for its database. The
/// backoff between six of them adds up to half a minute.
const CRASHES_TO_FAIL_ON_FAILURE: u32 = 6;

/// Limits on the log lines quoted in a message, and on their length, because messages are stored in the state
/// and the Raft log. `nodectl logs` has the full output.
const LINES_TOLD: usize = 10;
const LINE_CHARACTERS: usize = 200;

pub(crate) struct End {
    pub status: DeploymentStatus,
    pub message: String,
}

/// Returns how the rollout ends, or `None` while it continues.
pub(crate) fn verdict(
    ctx: &Context<'_>,
    goal: &Goal<'_>,
    deployment: &Deployment,
    processes: &[Process<'_>],
) -> Option<End> {
    if is_done(ctx, goal, deployment, processes) {
        let ready = processes.iter().filter(|p| p.spec.is_some_and(|spec| !spec.once));
        let counts: Vec<String> =
            ready.map(|p| format!("{} {}/{}", p.name, p.required(), p.wanted)).collect();
        let counts =
            if counts.is_empty() { "no long-running processes".to_owned() } else { counts.join(", ") };
        return Some(End {
            status: DeploymentStatus::Done,
            message: format!(
                "ready: {counts}{}{}",
                describe_canary(deployment),
                shortfall::describe(ctx, processes)
            ),
        });
    }

    let message = failing(ctx, goal, deployment)?;
    Some(End { status: failed(goal, deployment), message })
}

/// The result of canary analysis as a message suffix, or an empty string.
fn describe_canary(deployment: &Deployment) -> String {
    let judgement = deployment.judgement.as_ref().filter(|judgement| judgement.passed);
    judgement.map(|judgement| format!("; canary analysis: {}", judgement.reason)).unwrap_or_default()
}

/// The status of a failed rollout: reverted, unless `auto_revert` is off or there is nothing to revert to.
pub(crate) fn failed(goal: &Goal<'_>, deployment: &Deployment) -> DeploymentStatus {
    let reverts = goal.place.is_some_and(|release| release.spec.deploy.auto_revert)
        && goal.previous.is_some_and(|previous| previous.number != deployment.release);
    if reverts { DeploymentStatus::Reverted } else { DeploymentStatus::Failed }
}

/// Whether the instance belongs to the deployment's release and is not due for replacement by a restart.
fn is_new(goal: &Goal<'_>, deployment: &Deployment, instance: &Instance) -> bool {
    instance.desired == Desired::Run
        && instance.observed.phase != Phase::Stopped
        && instance.release == deployment.release
        && instance.generation >= goal.app.generation
        && !instance.superseded
}

/// Whether the rollout is complete. A ready instance on a draining node counts, and is moved later.
fn is_done(ctx: &Context<'_>, goal: &Goal<'_>, deployment: &Deployment, processes: &[Process<'_>]) -> bool {
    let state = ctx.state;
    let of_app = || state.instances_of(&goal.app.key);
    let full = processes.iter().filter(|p| p.spec.is_some()).all(|process| {
        let ready = of_app().filter(|i| {
            i.process == *process.name && is_new(goal, deployment, i) && is_settled(i) && is_up(state, i)
        });
        ready.count() as u32 >= process.required()
    });

    // A per-node instance stays on a draining node until all others have left.
    let stays = |i: &Instance| ctx.node_of(i).is_some_and(|n| n.draining) && ctx.is_everywhere(i);
    // Ignore instances on down nodes, which cannot report that they stopped.
    let old = |i: &Instance| {
        i.desired == Desired::Run
            && i.observed.phase != Phase::Stopped
            && i.release != deployment.release
            && is_up(state, i)
            && !stays(i)
    };
    full && !of_app().any(|i| old(i))
}

/// Whether a rollout need not wait for the instance: it is ready, has completed, or is kept although it keeps failing.
pub(super) fn is_settled(instance: &Instance) -> bool {
    let seen = &instance.observed;
    let is_given_up = instance.is_check_waived && (seen.failures >= CRASHES_TO_FAIL || seen.has_exited());
    instance.is_ready_or_completed() || (is_given_up && instance.desired == Desired::Run)
}

/// It ended three times in a row, or was killed because it failed its health checks or uptests.
pub(crate) fn is_failing(instance: &Instance) -> bool {
    let seen = &instance.observed;
    !seen.ready && (seen.failures >= CRASHES_TO_FAIL || has_failed_a_check(instance))
}

/// A kill for a neighbour's use of memory counts as one crash.
fn has_failed_a_check(instance: &Instance) -> bool {
    matches!(&instance.observed.last_exit, Some(Exit::Unhealthy(reason)) if !reason.has(Reason::MemoryPressure))
}

/// Whether the instance has crashed often enough to fail a deployment.
pub(crate) fn has_used_its_retries(state: &ClusterState, instance: &Instance) -> bool {
    let release = state.release(&instance.app, instance.release);
    let process = release.and_then(|release| release.spec.processes.get(&instance.process));
    let limit = match process.and_then(|process| process.container.restart.retries()) {
        None | Some(0) => CRASHES_TO_FAIL,
        Some(u32::MAX) => CRASHES_TO_FAIL_ON_FAILURE,
        Some(retries) => retries + 1,
    };
    instance.observed.failures >= limit
}

/// Whether a new instance fails its deployment.
pub(super) fn fails_deployment(state: &ClusterState, instance: &Instance) -> bool {
    let seen = &instance.observed;
    let is_unhealthy = has_failed_a_check(instance);
    match seen.has_exited() {
        true => !seen.has_completed(),
        false => !seen.ready && (is_unhealthy || has_used_its_retries(state, instance)),
    }
}

/// Describes a new instance that fails the deployment. Those on a bad node were evicted before this.
pub(crate) fn failing(ctx: &Context<'_>, goal: &Goal<'_>, deployment: &Deployment) -> Option<String> {
    let failing = ctx.state.instances_of(&goal.app.key).find(|instance| {
        is_new(goal, deployment, instance)
            && fails_deployment(ctx.state, instance)
            // An older instance may have been failing before this deployment started.
            && instance.created_at >= deployment.started_at
            && eviction::undecided_until(ctx, instance).is_none()
            && !watch::awaits_volume_search(ctx.state, deployment, instance)
    })?;
    Some(describe_crashes(ctx.state, failing))
}

/// `web.1 on node-1 exited with status 1 three times; its last lines: …`
pub fn describe_crashes(state: &ClusterState, instance: &Instance) -> String {
    let place = on_node(state, instance);
    let message = match &instance.observed.last_exit {
        Some(Exit::Unhealthy(reason)) if reason.has(Reason::UptestFailed) => {
            let output = instance.observed.log_tail.join("\n");
            let separator = if output.is_empty() { "" } else { "; its last lines:\n" };
            return format!("{place}: {reason}{separator}{output}");
        }
        // The agent's note on a failed check; advice about ports or slow starts would mislead.
        Some(Exit::Unhealthy(reason)) if reason.has(Reason::OutOfMemory) => {
            format!("{place} was {reason}; raise memory in [process.{}]", instance.process)
        }
        Some(Exit::Unhealthy(reason)) => {
            let is_slow = reason.has(Reason::NotHealthyInTime);
            let hint = if is_slow {
                format!("; if it needs longer to start, raise health.grace in [process.{}]", instance.process)
            } else {
                String::new()
            };
            let question = to_check(state, instance);
            // Without a question, the check does not use the process's port.
            let fix = reason.reasons.port_advice(instance.process.as_str()).filter(|_| !question.is_empty());
            let advice = fix.map_or(question, |fix| format!("; {fix}"));
            let release = state.release(&instance.app, instance.release);
            let has_error = reason.has(Reason::ServerError);
            let migration =
                release.filter(|_| has_error).map_or("", |it| front_page::migration_advice(&it.spec));
            format!("{place} was {reason}{advice}{hint}{migration}")
        }
        Some(exit @ Exit::OutOfMemory { .. }) => format!(
            "{place} {exit} {}; raise memory in [process.{}]",
            times(instance.observed.failures),
            instance.process
        ),
        // The process never ran, so it has no log.
        Some(Exit::StartFailed(reason)) => {
            return format!("{place} could not start, {}: {reason}", times(instance.observed.failures));
        }
        Some(exit) => {
            format!("{place} {exit} {}{}", times(instance.observed.failures), command_line(state, instance))
        }
        None => format!("{place} ended {}", times(instance.observed.failures)),
    };

    format!("{message}{}", last_lines(instance))
}

/// The process's entrypoint and command, where the manifest sets them.
fn command_line(state: &ClusterState, instance: &Instance) -> String {
    let release = state.release(&instance.app, instance.release);
    let process = release.and_then(|release| release.spec.processes.get(&instance.process));
    let words =
        process.into_iter().flat_map(|process| process.container.entrypoint.iter().chain(&process.command));
    match shlex::try_join(words.flatten().map(String::as_str)) {
        // The message is replicated, so an inlined script is cut.
        Ok(line) if !line.is_empty() => format!(" (command: {line:.2000})"),
        _ => String::new(),
    }
}

/// A troubleshooting question for the app's developer, based on its health check.
fn to_check(state: &ClusterState, instance: &Instance) -> String {
    if instance.observed.message.reasons.awaits_page() {
        return format!(
            ", but the previous release served that page; {}",
            front_page::advice(&instance.process)
        );
    }

    let release = state.release(&instance.app, instance.release);
    let Some(process) = release.and_then(|release| release.spec.processes.get(&instance.process)) else {
        return String::new();
    };

    match (&process.health.check, process.port.filter(|_| process.health.target.port.is_none())) {
        (Check::Tcp, Some(port)) => {
            let as_worker = match instance.process.as_str() {
                "web" => " A worker without a port needs [process.worker] in nodectl.toml, instead of web",
                _ => "",
            };
            format!(
                " (does the app listen on 0.0.0.0, port {port} ($PORT), and not only on 127.0.0.1?{as_worker})"
            )
        }
        (Check::Grpc { .. }, Some(port)) => {
            format!(" (does the app listen on 0.0.0.0, port {port} ($PORT), and serve gRPC without TLS?)")
        }
        (Check::Http { path }, Some(port)) => {
            // Viewers read this message, and a query may contain a credential.
            let path = path.split_once('?').map_or(path.as_str(), |(path, _)| path);
            format!(
                " (does the app listen on 0.0.0.0, port {port} ($PORT), and answer GET {path} with 200 to 399?)"
            )
        }
        _ => String::new(),
    }
}

/// `web.1 on node-1`.
pub fn on_node(state: &ClusterState, instance: &Instance) -> String {
    let node =
        state.nodes.get(&instance.node).map_or_else(|| instance.node.to_string(), |n| n.name.to_string());
    format!("{}.{} on {node}", instance.process, instance.slot)
}

fn times(count: u32) -> String {
    match count {
        1 => "once".into(),
        2 => "twice".into(),
        3 => "three times".into(),
        4 => "four times".into(),
        5 => "five times".into(),
        more => format!("{more} times"),
    }
}

pub(crate) fn last_lines(instance: &Instance) -> String {
    let tail = &instance.observed.log_tail;
    if tail.is_empty() && instance.observed.phase == Phase::Backoff {
        return "; it wrote nothing to its log".into();
    }
    quote_log(tail)
}

/// The last lines of a log, as the end of a deployment's message.
pub fn quote_log(tail: &[String]) -> String {
    if tail.is_empty() {
        return String::new();
    }
    let lines = &tail[tail.len().saturating_sub(LINES_TOLD)..];
    let cut: Vec<String> = lines.iter().map(|line| line.chars().take(LINE_CHARACTERS).collect()).collect();
    format!("{LOG_SEPARATOR}{}", cut.join("\n"))
}

/// Describes the first thing blocking a rollout, with the refusal if that is a placement. With `is_over`,
/// adds a troubleshooting hint.
pub(crate) fn waits_for<'a>(
    ctx: &Context<'a>,
    goal: &Goal<'_>,
    deployment: &Deployment,
    processes: &[Process<'a>],
    pool: &Pool<'a>,
    is_over: bool,
) -> (String, Option<Refusal>) {
    let state = ctx.state;
    let new: Vec<_> = state.instances_of(&goal.app.key).filter(|i| is_new(goal, deployment, i)).collect();
    if let Some(instance) = new.iter().find(|i| !is_settled(i) || !is_up(state, i)) {
        return (describe_unready(state, instance, is_over), None);
    }

    // A new instance that cannot leave its draining node is reported too, but does not block the rollout.
    let has_new =
        |process: &ProcessName, slot: u32| new.iter().any(|i| i.process == *process && i.slot == slot);
    let mut reports = Succession::plan(ctx, processes, pool).unplaced.into_iter();
    if let Some(unplaced) = reports.find(|it| it.slots.iter().any(|slot| !has_new(&it.process, *slot))) {
        let text =
            format!("the old {} keeps running because its successor can't be placed", unplaced.process);
        return (text, Some(unplaced.refusal));
    }

    let successors = Successor::all_of(ctx, processes);
    for process in processes {
        if process.spec.is_none() {
            continue;
        }

        let there = new.iter().filter(|i| i.process == *process.name).count() as u32;
        if there < process.required() {
            let makes_room = |old: &&&Instance| old.cause.reason.has(Reason::MakesRoom) && is_up(state, old);
            if let Some(old) = process.stopping.iter().find(makes_room) {
                return (
                    format!("{} stops first, since no node can take an extra instance", on_node(state, old)),
                    None,
                );
            }

            let stay: Vec<&Instance> =
                process.current.iter().copied().filter(|i| i.release == deployment.release).collect();
            let Some(mut requirements) = process.requirements(ctx, &stay, &pool.placed) else { continue };

            let next = successors.iter().find(|successor| successor.process.name == process.name);
            if let Some(text) = next.and_then(|next| tell_awaited(state, next)) {
                return (text, None);
            }
            requirements.bound = next.map(|next| next.data.clone()).unwrap_or_default();
            requirements.returns_to = next.and_then(|next| next.returns_to(ctx));

            let is_reserved =
                next.is_some_and(|next| pool.reserved.contains_key(&(process.app, process.name, next.slot)));
            let lacking = format!("{} of {} {}", process.wanted - there, process.wanted, process.name);

            if is_reserved || pool.fits(&requirements) {
                return (format!("{lacking} not yet placed"), None);
            }

            return (format!("{lacking} can't be placed"), Some(pool.refusal(&requirements)));
        }
    }

    let old = state.instances_of(&goal.app.key).find(|i| i.release != deployment.release);
    let text = old.map_or_else(
        || "the last reports of its nodes".to_owned(),
        |old| format!("{} still runs v{}", on_node(state, old), old.release),
    );
    (text, None)
}

/// Names the instance that must stop before the successor can mount its volumes.
pub(crate) fn tell_awaited(state: &ClusterState, successor: &Successor<'_, '_>) -> Option<String> {
    let awaited = successor.awaited().filter(|i| !successor.data.is_empty() && is_up(state, i))?;
    let (name, slot, release) = (successor.process.name, successor.slot, awaited.release);
    Some(format!("{name}.{slot} gets its volumes once {} (v{release}) has stopped", on_node(state, awaited)))
}

pub(crate) fn is_up(state: &ClusterState, instance: &Instance) -> bool {
    state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up)
}

fn describe_unready(state: &ClusterState, instance: &Instance, is_over: bool) -> String {
    let seen = &instance.observed;
    let place = on_node(state, instance);
    let reason =
        |default: &str| if seen.message.is_empty() { default.to_owned() } else { seen.message.to_string() };
    if !is_up(state, instance) {
        return format!("{place}, which is down");
    }

    match seen.phase {
        Phase::Pending => format!("{place} is not yet acknowledged by its node"),
        Phase::Preparing => format!("{place} is being prepared: {}", reason("fetching its image")),
        Phase::Starting | Phase::Running => {
            let app = instance.app.app.as_str();
            let advice = front_page::maintenance_advice(app, instance.process.as_str(), seen.message.reasons);
            let advice = advice.map(|advice| format!("; {advice}")).unwrap_or_default();
            format!(
                "{place} is running but not ready: {}{}{}",
                reason("its health check has not succeeded"),
                if is_over { to_check(state, instance) } else { advice },
                last_lines(instance)
            )
        }
        Phase::Backoff => describe_crashes(state, instance),
        Phase::Stopping | Phase::Stopped => format!("{place} is stopping"),
    }
}
