//! Applies the autoscaler's decisions, and carries autoscaled counts through deploys and `scale`.

use super::Effects;
use crate::app::autoscale::{Autoscaled, AutoscaledProcess, ScalingDecision};
use crate::app::{App, AppSpec, ProcessSpec};
use crate::cluster::features::LEVEL_5;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, ProcessKey, ProcessName};
use crate::state::ClusterState;

impl ClusterState {
    /// Applies each decision that still holds: several nodes may wake a process at once, and a
    /// deploy, `scale` or `stop` may have overtaken the autoscaler.
    pub(super) fn autoscale(&mut self, fx: &mut Effects<'_>, decisions: &[ScalingDecision]) -> Reply {
        let mut reply = Reply::Unchanged;
        for ScalingDecision { process: key, from, to, reason } in decisions {
            let holds = |process: &AutoscaledProcess<'_>| {
                process.is_enabled()
                    && process.count() == *from
                    && process.limit(*to) == *to
                    && self.count_within_quota(process, *to) == *to
                    && (to > from || (to < from && process.obstacle_to(*to).is_none()))
            };
            let Some(process) = self.autoscaled_process(key).filter(holds) else { continue };

            let mut app = process.app.clone();
            announce(fx, key, *from, *to, reason);
            set_count(fx, &mut app, &key.process, *to, reason);
            self.put_app(fx, app);
            reply = Reply::Done;
        }

        reply
    }

    /// Removes the counts that `scale` set. The autoscaler continues from them.
    pub(super) fn resume_autoscaling(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        processes: &[ProcessName],
    ) -> Result<Reply, Rejection> {
        let mut app = self.living_app(key)?;
        let mut fixed = Vec::new();
        for name in processes {
            self.check_process(&app, name)?;
            let mut releases = self.current_releases(&app);
            let is_automatic = |spec: &ProcessSpec| is_autoscaled(spec) || !spec.schedule.is_empty();
            if !releases.any(|release| release.spec.processes.get(name).is_some_and(is_automatic)) {
                if self.feature_level >= LEVEL_5 && app.scale.contains_key(name) {
                    fixed.push(name);
                    continue;
                }
                return Err(Rejection::Invalid(format!(
                    "{key}/{name} has no autoscaling policy: add autoscale = {{ min = 1, max = 5 }} to \
                     [process.{name}] and deploy it"
                )));
            }
        }

        let mut reply = Reply::Unchanged;
        for name in processes {
            let Some(count) = app.scale.remove(name) else { continue };
            let message = if fixed.contains(&name) {
                "returned to the manifest's count"
            } else {
                set_count(fx, &mut app, name, count.max(1), "autoscaling was resumed");
                "autoscaling resumed"
            };
            fx.event(EventKind::Scaled, Some(key), format!("{key}/{name}"), message.into());
            reply = Reply::Done;
        }

        if reply == Reply::Done {
            self.put_app(fx, app);
        }
        Ok(reply)
    }

    /// Starts a deployment of `new` from the counts that serve now, and from at least one instance,
    /// so that a release is never done without a health check.
    pub(super) fn carry_autoscaled_counts(&self, fx: &mut Effects<'_>, app: &mut App, new: &AppSpec) {
        let serving = app.serving.and_then(|number| self.release(&app.key, number));
        let old = serving.map(|release| &release.spec.processes);
        let all = new.processes.iter().chain(old.into_iter().flatten());
        let names: Vec<&ProcessName> =
            all.filter(|(_, spec)| is_autoscaled(spec)).map(|(name, _)| name).collect();
        app.autoscaled.retain(|name, _| names.contains(&name));

        for name in names {
            let spec = old.and_then(|processes| processes.get(name));
            let before = spec.map_or(1, |spec| app.count(name, spec));
            let count = before.max(1);
            if app.autoscaled.get(name).is_some_and(|last| last.count == count) {
                continue;
            }

            let reason = match before {
                0 => "a deployment needs an instance to check",
                _ => "a deployment started with this count",
            };
            if before == 0 && spec.is_some_and(is_autoscaled) && !app.scale.contains_key(name) {
                announce(fx, &ProcessKey { app: app.key.clone(), process: name.clone() }, 0, 1, reason);
            }
            set_count(fx, app, name, count, reason);
        }
    }
}

fn is_autoscaled(spec: &ProcessSpec) -> bool {
    spec.autoscale.is_some() && !spec.once
}

fn set_count(fx: &Effects<'_>, app: &mut App, process: &ProcessName, count: u32, reason: &str) {
    app.autoscaled.insert(process.clone(), Autoscaled { count, at: fx.command.at, reason: reason.into() });
}

fn announce(fx: &mut Effects<'_>, key: &ProcessKey, from: u32, to: u32, reason: &str) {
    let message = format!("autoscaled from {from} to {to}: {reason}");
    fx.event(EventKind::Scaled, Some(&key.app), key.to_string(), message);
}
