//! The autoscaler's lines in `nodectl why`: its policy, its last change and its current reading.

use crate::Api;
use nodectl_controller::usage::History;
use nodectl_model::ClusterState;
use nodectl_model::app::autoscale::AutoscaledProcess;
use nodectl_model::resources::{Bytes, Cpu};
use nodectl_model::syntax::quantity::Span;
use nodectl_scheduler::explain::Subject;
use std::time::Duration;

impl Api {
    pub(crate) fn explain_autoscaling(&self, state: &ClusterState, subject: &Subject) -> Vec<String> {
        let processes: Vec<AutoscaledProcess<'_>> = match subject {
            Subject::App(key) => {
                state.app(key).into_iter().flat_map(|app| state.autoscaled_processes(app)).collect()
            }
            Subject::Process(key) => state.autoscaled_process(key).into_iter().collect(),
            Subject::Instance { .. } | Subject::Node(_) => Vec::new(),
        };

        let mut lines = Vec::new();
        for process in processes.iter().filter(|process| !process.app.stopped) {
            let key = process.key();
            lines.push(format!("{key} is autoscaled: {}", process.policy));
            if let Some(last) = process.app.autoscaled.get(process.name).filter(|_| process.is_enabled()) {
                let age = Span(Duration::from_secs(self.store.now().since(last.at).as_secs()));
                lines.push(format!("{key} was set to {} {age} ago: {}", process.count(), last.reason));
            }
            lines.extend(
                reading(state, &self.host.usage(), process).iter().map(|text| format!("{key} {text}")),
            );
        }

        lines
    }
}

fn reading(state: &ClusterState, history: &History, process: &AutoscaledProcess<'_>) -> Vec<String> {
    let (key, count, policy) = (process.key(), process.count(), process.policy);
    if !process.is_enabled() {
        let resume = format!("nodectl scale {}=auto -a {}", key.process, key.app);
        return vec![format!("is held at {count} by `nodectl scale`; `{resume}` resumes autoscaling")];
    }
    if process.is_asleep() {
        return vec!["is asleep: the next request starts it".into()];
    }

    let load = history.load(state, &key);
    let demand = process.demand(&load);
    let mut lines = Vec::new();
    if !demand.reason.is_empty() {
        let quota_limit = state.explain_quota_limit(process, process.limit(demand.instances));
        let is_held_by_max = quota_limit.is_none() && demand.instances > process.app.limits(process.spec).max;
        let limit = if is_held_by_max { ", which is more than max" } else { "" };
        lines.push(format!("needs {} now{limit}: {}", demand.instances.max(1), demand.reason));
        lines.extend(quota_limit);
    }

    if load.warming > 0 && (policy.cpu_percent.is_some() || policy.memory_percent.is_some()) {
        lines.push(format!(
            "has {} of {} instances warming up, so not all of its {} of CPU and {} of memory count \
             (see autoscale.warm_up)",
            load.warming,
            load.ready,
            Cpu(load.cpu_milli),
            Bytes(load.memory_bytes)
        ));
    }

    let missing = if load.ready > 0 && policy.command.is_some() && load.command_milli.is_none() {
        Some("its command has printed no number")
    } else {
        (!demand.is_complete).then_some("an instance is not ready or its metrics are missing")
    };
    if let Some(obstacle) = process.obstacle_to(1).or(missing) {
        lines.push(format!("does not scale down while {obstacle}"));
        return lines;
    }
    if process.limit(demand.instances.max(1)) < count {
        lines.push(format!("scales down once it has needed fewer for {}", Span(policy.down_after)));
    }

    if process.is_on_demand() {
        let silent = history.silent_nodes(state).first().and_then(|id| state.nodes.get(id));
        lines.push(match (process.obstacle_to(0), silent) {
            (Some(obstacle), _) => format!("stays awake while {obstacle}"),
            (None, Some(node)) => {
                format!("stays awake while {} reports no metrics and might not wake it", node.name)
            }
            (None, None) => {
                format!("sleeps after {} without requests or open connections", Span(policy.idle_after))
            }
        });
    }

    lines
}
