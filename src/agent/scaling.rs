//! Runs the commands by which processes are autoscaled, and keeps their last results for the node's usage report.
//!
//! A command prints the load of its whole process, so one instance on each node runs it. That needs no agreement
//! between nodes, and the number still arrives when one of them is lost.

use crate::check::{CommandError, SAID_MAX};
use crate::containers::Host;
use nodectl_base::background;
use nodectl_model::app::autoscale::{CommandReading, ScalingCommand, parse_thousandths};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use std::collections::BTreeMap;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// This node's running commands. Dropping it ends them.
#[derive(Default)]
pub struct Commands(BTreeMap<InstanceId, Repetition>);

/// The repeated runs in one instance.
struct Repetition {
    last: watch::Receiver<Option<CommandReading>>,
    _task: AbortOnDropHandle<()>,
}

impl Commands {
    /// Starts and ends commands to match the node's assignments, and returns their last results.
    pub fn poll(&mut self, host: &Host) -> BTreeMap<InstanceId, CommandReading> {
        let wanted = host.scaling_commands();
        self.0.retain(|instance, _| wanted.contains_key(instance));
        for (instance, command) in wanted {
            self.0.entry(instance).or_insert_with(|| Repetition::spawn(host.clone(), instance, command));
        }

        let mut readings = BTreeMap::new();
        for (instance, repetition) in &self.0 {
            if let Some(reading) = repetition.last.borrow().clone() {
                readings.insert(*instance, reading);
            }
        }
        readings
    }
}

impl Repetition {
    fn spawn(host: Host, instance: InstanceId, command: ScalingCommand) -> Self {
        let (sender, last) = watch::channel(None);
        let task = background::spawn(async move {
            while sender.send(host.run_scaling_command(instance, &command).await).is_ok() {
                tokio::time::sleep(command.interval).await;
            }
        });
        Self { last, _task: AbortOnDropHandle::new(task) }
    }
}

/// The oldest ready instance of each process and release that has a command. `assignments` are ordered by id.
pub(crate) fn choose(assignments: &[Assignment]) -> BTreeMap<InstanceId, ScalingCommand> {
    let mut oldest = BTreeMap::new();
    for assignment in assignments.iter().filter(|it| it.instance.is_ready()) {
        let policy = assignment.process().and_then(|process| process.autoscale.as_ref());
        let Some(command) = policy.and_then(|policy| policy.command.as_ref()) else { continue };

        let instance = &assignment.instance;
        oldest.entry((instance.process_key(), instance.release)).or_insert((instance.id, command));
    }
    oldest.into_values().map(|(id, command)| (id, command.clone())).collect()
}

/// Takes the number from the last line, since package managers and frameworks print lines of their own first.
pub(crate) fn interpret(
    output: Result<String, CommandError>,
    hide_secrets: impl Fn(String) -> String,
) -> CommandReading {
    let output = match output {
        Ok(output) => output,
        Err(error) => return CommandReading::Failed(hide_secrets(format!("it {error}").replace('\n', " "))),
    };
    let mut lines = output.trim_start_matches('\u{feff}').lines().map(str::trim);
    let Some(line) = lines.rfind(|line| !line.is_empty()) else {
        return CommandReading::Failed("it printed nothing to its standard output".into());
    };

    match parse_thousandths(line) {
        Some(milli) => CommandReading::Number(milli),
        None => {
            let shown: String = hide_secrets(line.to_owned()).chars().take(SAID_MAX).collect();
            CommandReading::Failed(format!("its last line is not a number of 0 or more: {shown:?}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interpreted(output: Result<&str, CommandError>) -> CommandReading {
        interpret(output.map(str::to_owned), |text| text.replace("hunter2", "[secret pw]"))
    }

    #[test]
    fn number_is_the_last_line_that_is_not_empty() {
        for (output, milli) in [
            ("600\n", 600_000),
            ("0", 0),
            ("    12\n\n", 12_000),
            ("\u{feff}2.5\r\n", 2_500),
            ("1.5e3\n", 1_500_000),
            ("\n> shop@1.0.0 length\n> node length.js\n\n7\n", 7_000),
            ("1e30", u64::MAX),
        ] {
            assert_eq!(interpreted(Ok(output)), CommandReading::Number(milli), "{output:?}");
        }
    }

    #[test]
    fn anything_else_is_a_failure_without_secrets() {
        let exited = CommandError::Exited { status: 1, output: "refused\nhunter2".into() };
        for (output, expected) in [
            (Ok(" \n"), "it printed nothing to its standard output"),
            (Ok("-1"), r#"its last line is not a number of 0 or more: "-1""#),
            (Ok("NaN"), r#"its last line is not a number of 0 or more: "NaN""#),
            (Ok("inf"), r#"its last line is not a number of 0 or more: "inf""#),
            (Ok("1,200"), r#"its last line is not a number of 0 or more: "1,200""#),
            (
                Ok("5\nWRONGPASS hunter2"),
                r#"its last line is not a number of 0 or more: "WRONGPASS [secret pw]""#,
            ),
            (Err(exited), "it exited with status 1: refused [secret pw]"),
            (Err(CommandError::Timeout { timeout_ms: 1000 }), "it did not end within 1000 ms"),
        ] {
            assert_eq!(interpreted(output), CommandReading::Failed(expected.into()));
        }
    }
}
