//! The inputs of the node's usage report: the containers, their pauses for backups, and the autoscaling commands.

use super::{Host, with_secrets};
use crate::{check, scaling};
use nodectl_model::app::autoscale::{CommandReading, ScalingCommand};
use nodectl_model::ids::InstanceId;
use nodectl_runtime::{ExecSpec, State};
use std::collections::BTreeMap;
use std::time::Instant;

impl Host {
    /// The running containers, by instance and attempt, for a caller that reads only some of their counters.
    pub fn running_containers(&self) -> Vec<((InstanceId, u32), nodectl_runtime::Container)> {
        let running = self.running.lock().expect("no panic while it is held");
        running.iter().map(|(key, watched)| (*key, watched.container.clone())).collect()
    }

    pub fn was_paused_since(&self, instance: InstanceId, since: Instant) -> bool {
        self.pauses.end(instance).is_some_and(|end| end > since)
    }

    /// The instances that should run their process's autoscaling command now.
    pub(crate) fn scaling_commands(&self) -> BTreeMap<InstanceId, ScalingCommand> {
        self.views.get().map(|views| scaling::choose(&views.borrow().instances)).unwrap_or_default()
    }

    /// `None` if the instance has ended or was paused, which says nothing about the command.
    pub(crate) async fn run_scaling_command(
        &self,
        instance: InstanceId,
        command: &ScalingCommand,
    ) -> Option<CommandReading> {
        let container = self.running(instance)?;
        let began = Instant::now();
        let is_undisturbed = || {
            container.state() == State::Running
                && self.pause_reason(instance).is_none()
                && !self.was_paused_since(instance, began)
        };
        if !is_undisturbed() {
            return None;
        }

        let given = self.secrets.as_ref().and_then(|secrets| secrets.of(instance)).unwrap_or_default();
        let spec = ExecSpec { command: with_secrets(&command.words, &given), ..ExecSpec::default() };
        let output = check::output(&container, spec, command.timeout).await;
        match scaling::interpret(output, |text| self.hide_secrets(instance, vec![text]).concat()) {
            CommandReading::Failed(_) if !is_undisturbed() => None,
            reading => Some(reading),
        }
    }
}
