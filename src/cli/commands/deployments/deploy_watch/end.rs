//! Prints a rollout's result: the serving release, or the reason the new one failed.

use super::Rollout;
use crate::failure::Failure;
use crate::output::escapes::harmless;
use crate::output::{Out, Tone, plain, say, states};
use nodectl_model::reason::{LOG_SEPARATOR, Reason, SHORTFALL_SEPARATOR};
use nodectl_model::syntax::quantity::Span;
use nodectl_proto::v1::{Deployment, DeploymentProgress, DeploymentStatus, Desired, Instance};
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

/// Instances of the release that was serving when the rollout started.
#[derive(Default)]
pub struct PreviousInstances {
    first_seen: Option<BTreeSet<u64>>,
    /// A rollout that stops first may do so before the first progress is sent.
    may_have_lost_slot: bool,
}

impl PreviousInstances {
    pub fn record(&mut self, progress: &DeploymentProgress) {
        let Some(deployment) = &progress.deployment else { return };
        let running = PreviousInstances::running(progress);
        let previous = progress.instances.iter().filter(|i| running.contains(&i.id));
        let slots: BTreeSet<(&str, u32)> = previous.map(|i| (i.process.as_str(), i.slot)).collect();
        let is_new = |i: &&Instance| i.release == deployment.release && Some(i.id) != deployment.command;

        let mut new = progress.instances.iter().filter(is_new);
        self.may_have_lost_slot |= new.any(|i| !slots.contains(&(i.process.as_str(), i.slot)));
        self.first_seen.get_or_insert(running);
    }

    fn running(progress: &DeploymentProgress) -> BTreeSet<u64> {
        let previous = progress.deployment.as_ref().and_then(|deployment| deployment.previous);
        let runs = |i: &&Instance| Some(i.release) == previous && i.desired == Desired::Run as i32;
        progress.instances.iter().filter(runs).map(|instance| instance.id).collect()
    }

    /// Whether the progress shows that none of the previous instances was stopped.
    fn are_untouched(&self, last: &DeploymentProgress) -> bool {
        let now = PreviousInstances::running(last);
        let started_at_ms = last.deployment.as_ref().map_or(0, |deployment| deployment.started_at_ms);
        let is_replacement = |i: &Instance| now.contains(&i.id) && i.created_at_ms > started_at_ms;

        !now.is_empty()
            && !last.instances.iter().any(is_replacement)
            && !self.may_have_lost_slot
            && self.first_seen.as_ref().is_none_or(|first| first.is_subset(&now))
    }

    /// Whether any previous instance is ready. After a recreate, they may still be restarting.
    fn serve(last: &DeploymentProgress) -> bool {
        let now = PreviousInstances::running(last);
        let is_ready = |i: &Instance| i.observed.as_ref().is_some_and(|observed| observed.ready);
        last.instances.iter().any(|i| now.contains(&i.id) && is_ready(i))
    }
}

pub fn finish(
    out: &Out,
    rollout: &Rollout,
    progress: &DeploymentProgress,
    old: &PreviousInstances,
) -> anyhow::Result<ExitCode> {
    let deployment = progress.deployment.clone().unwrap_or_default();
    let done = deployment.status == DeploymentStatus::Done as i32;
    let failed = if done { None } else { failed_instance(rollout, &progress.instances) };
    let log_tail = failed
        .and_then(|instance| instance.observed.as_ref())
        .map(|o| o.log_tail.clone())
        .unwrap_or_default();
    let is_whole = !progress.command_output.is_empty();
    let log_tail = if is_whole { progress.command_output.clone() } else { log_tail };
    // After a revert by the watch, only the message may still have the lines.
    let log_tail = match deployment.message.split_once(LOG_SEPARATOR) {
        Some((_, lines)) if log_tail.is_empty() || deployment.reasons().has(Reason::RequestsFail) => {
            lines.lines().map(str::to_owned).collect()
        }
        _ => log_tail,
    };
    if out.is_json() {
        let serving = if done { Some(deployment.release) } else { deployment.previous };
        let status = states::deployment_status(deployment.status);
        let message = deployment.message.clone();
        if !done {
            crate::json_failure::note_failed_result(&message);
        }
        out.json_line(&rollout.result_line(status, serving, message, took_ms(&deployment), log_tail))?;
        return Ok(if done { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    if !done {
        let before = match (old.are_untouched(progress), PreviousInstances::serve(progress)) {
            (true, _) => "untouched",
            (false, true) => "is serving",
            (false, false) => "is restarting",
        };
        return Err(failure(rollout, &deployment, failed, &log_tail, is_whole, before).into());
    }

    let word = out.paint.paint(Tone::Good, "done");
    out.line(format!("{word}{}: v{} serves", took_text(&deployment), deployment.release))?;
    if deployment.reasons().has(Reason::OnlyRoutes) {
        out.note(plain(&deployment.message));
    }
    if let Some((_, shortfall)) = deployment.message.split_once(SHORTFALL_SEPARATOR) {
        crate::confirm::warn(&[shortfall.to_owned()]);
    }
    rollout.show_places(out)?;
    let may_revert = deployment.watch_ms > 0 && !deployment.warning_reasons().has(Reason::Kept);
    if let Some(previous) = deployment.previous.filter(|_| may_revert) {
        let watch = Span(Duration::from_millis(deployment.watch_ms));
        out.note(format!("a crash loop within {watch} reverts it to v{previous}"));
    }
    out.next(format!("nodectl logs -f {}", rollout.app));

    Ok(ExitCode::SUCCESS)
}

/// Prints the deployment's warning, with its log lines.
pub fn show_warning(rollout: &Rollout, deployment: &Deployment) {
    let (warning, log) = deployment.warning.split_once(LOG_SEPARATOR).unwrap_or((&deployment.warning, ""));
    say(Tone::Warn, &format!("warning: {} v{}: {}", rollout.app, rollout.release, plain(warning)));
    for line in log.lines() {
        say(Tone::Plain, &format!("  | {}", plain(line)));
    }
}

/// Returns the instance of the new release that best shows why it failed.
fn failed_instance<'a>(rollout: &Rollout, instances: &'a [Instance]) -> Option<&'a Instance> {
    let own = instances.iter().filter(|instance| instance.release == rollout.release);
    let evidence = |instance: &&Instance| {
        let observed = instance.observed.as_ref();
        let failures = observed.map_or(0, |observed| observed.failures);
        (observed.is_some_and(|o| !o.ready), observed.is_some_and(|o| !o.log_tail.is_empty()), failures)
    };
    own.max_by_key(evidence)
}

fn failure(
    rollout: &Rollout,
    deployment: &Deployment,
    instance: Option<&Instance>,
    log_tail: &[String],
    is_whole: bool,
    before: &str,
) -> Failure {
    /// Log lines that fit on a small screen together with the reason.
    const SHOWN: usize = 12;

    let status = DeploymentStatus::try_from(deployment.status);
    // The newer rollout now determines which release serves.
    if status == Ok(DeploymentStatus::Cancelled) && deployment.reasons().has(Reason::Superseded) {
        return Failure::new(format!("v{} was {}", deployment.release, plain(&deployment.message)))
            .hint(format!("that rollout continues: nodectl status {} --watch", rollout.app));
    }

    let outcome = if status == Ok(DeploymentStatus::Cancelled) { "cancelled" } else { "failed" };
    let serves = match deployment.previous {
        // Without a revert, the new release stays in place, so the previous one is not mentioned.
        Some(previous) if before == "untouched" || status != Ok(DeploymentStatus::Failed) => {
            format!(", v{previous} {before}")
        }
        _ => String::new(),
    };

    let reason = if deployment.message.is_empty() {
        String::new()
    } else {
        // Strip the log lines from the message; the hint lists them.
        let (message, _) = deployment.message.split_once(LOG_SEPARATOR).unwrap_or((&deployment.message, ""));
        let message = if log_tail.is_empty() { &deployment.message } else { message };
        format!(": {}", plain(message))
    };

    let mut hint = String::new();
    if is_whole {
        hint.push_str("the output of the release command:\n");
        log_tail
            .iter()
            .for_each(|line| hint.push_str(&format!("  | {}\n", harmless(line.as_bytes(), false))));
    } else if !log_tail.is_empty() {
        let source = instance.map_or_else(|| format!("v{}", deployment.release), states::instance_label);
        hint.push_str(&format!("the last lines of {source}:\n"));
        for line in log_tail.iter().skip(log_tail.len().saturating_sub(SHOWN)) {
            hint.push_str(&format!("  | {}\n", plain(line)));
        }
    }

    if status != Ok(DeploymentStatus::Cancelled) {
        hint.push_str(&format!("more: nodectl why {0}, nodectl logs {0} --previous", rollout.app));
    }
    Failure::new(format!("{outcome}{serves}{reason}")).hint(hint)
}

/// A rollout's duration, if it has finished.
fn took_ms(deployment: &nodectl_proto::v1::Deployment) -> Option<u64> {
    deployment.finished_at_ms.map(|end| end.saturating_sub(deployment.started_at_ms))
}

/// `in 3.2 s`, or nothing if that is not known.
fn took_text(deployment: &nodectl_proto::v1::Deployment) -> String {
    took_ms(deployment).map(|ms| format!(" in {}", crate::output::units::duration(ms))).unwrap_or_default()
}
