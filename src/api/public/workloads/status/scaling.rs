//! The results of an app's autoscaling commands, as `status` and `why` show them.

use super::checks::Case;
use nodectl_controller::usage::History;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::autoscale::{CommandReading, ScalingCommand};
use nodectl_model::finding::Finding;
use nodectl_model::ids::ProcessName;
use std::collections::BTreeMap;

/// Those of the processes that `scale` has not fixed.
#[derive(Default)]
pub(super) struct Readings(BTreeMap<ProcessName, (ScalingCommand, CommandReading)>);

impl Readings {
    pub fn of(history: &History, state: &ClusterState, app: &App) -> Self {
        let mut readings = BTreeMap::new();
        for process in state.autoscaled_processes(app).filter(|process| process.is_enabled()) {
            if let Some(command) = &process.policy.command
                && let Some(reading) = history.command_reading(state, &process)
            {
                readings.insert(process.name.clone(), (command.clone(), reading));
            }
        }
        Self(readings)
    }

    /// Empty unless the process's command has printed a number.
    pub fn describe(&self, process: &ProcessName) -> String {
        match self.0.get(process) {
            Some((command, CommandReading::Number(milli))) => command.describe(*milli),
            _ => String::new(),
        }
    }
}

pub(super) fn check(case: &Case<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (process, (_, reading)) in &case.inspection.scaling.0 {
        if let CommandReading::Failed(cause) = reading {
            let subject = format!("{}/{process}", case.app.key);
            let text = format!("{subject} does not follow its autoscaling command, which fails: {cause}");
            findings.push(Finding::warning(&subject, text));
        }
    }
    findings
}
