//! Protobuf conversions for scaling windows and preemptions.

use super::{Error, name, required};
use crate::v1;
use nodectl_model::app::priority::Preemptor;
use nodectl_model::app::schedule::{Days, Period, Times, Window};
use nodectl_model::command::ChangeKind;
use nodectl_model::ids::{InstanceId, ProcessKey, ProcessName, ReleaseNumber};

impl From<&Window> for v1::ScaleWindow {
    fn from(window: &Window) -> Self {
        let timezone = window.period.timezone.clone();
        let common = Self { timezone, min: window.min, max: window.max, ..Self::default() };
        match window.period.times.clone() {
            Times::Weekly { days, start_minute, end_minute } => {
                Self { days: days.0, start_minute, end_minute, ..common }
            }
            Times::Cron { start, end } => Self { start_cron: start, end_cron: end, ..common },
        }
    }
}

impl From<v1::ScaleWindow> for Window {
    fn from(wire: v1::ScaleWindow) -> Self {
        let v1::ScaleWindow { timezone, days, start_minute, end_minute, start_cron, end_cron, min, max } =
            wire;
        let times = match start_cron.is_empty() {
            true => Times::Weekly { days: Days(days), start_minute, end_minute },
            false => Times::Cron { start: start_cron, end: end_cron },
        };
        Self { period: Period { times, timezone }, min, max }
    }
}

pub(super) fn preempt_to_wire(instance: InstanceId, by: &Preemptor) -> v1::Preempt {
    v1::Preempt {
        instance: instance.0,
        app: Some((&by.process.app).into()),
        process: by.process.process.to_string(),
        release: by.release.0,
    }
}

pub(super) fn preempt_from_wire(wire: v1::Preempt) -> Result<ChangeKind, Error> {
    let process = ProcessKey {
        app: required(wire.app, "preempt.app")?,
        process: name(ProcessName::new(&wire.process), "preempt.process")?,
    };
    let by = Preemptor { process, release: ReleaseNumber(wire.release) };
    Ok(ChangeKind::Preempt { instance: InstanceId(wire.instance), by })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::ProcessSpec;
    use nodectl_model::command::{Action, Change, Command};
    use nodectl_scheduler::testing::key;

    #[test]
    fn scheduling_keys_and_changes_round_trip() {
        let text = "app = 'shop'\n[process.web]\npriority = 0\nstop.pre_stop = 'flush'\n\
                    schedule = [{ days = 'sun', count = 2 }, { start = '@daily', end = '0 6 * * *', count = 0 }]";
        let processes = nodectl_model::manifest::parse("f", text).unwrap().spec.processes;
        let (name, spec) = processes.into_iter().next().unwrap();
        assert_eq!(ProcessSpec::try_from(v1::ProcessSpec::from(&spec)), Ok(spec));

        let by =
            Preemptor { process: ProcessKey { app: key("shop"), process: name }, release: ReleaseNumber(3) };
        let kinds = [
            ChangeKind::Preempt { instance: InstanceId(7), by },
            ChangeKind::OpenPeriods { app: key("shop"), open: ["sun".to_owned()].into() },
        ];
        let changes = kinds.map(|kind| Change { expects: Vec::new(), kind }).into();
        let command = Command::new(Default::default(), "test", Action::Apply { term: 1, changes });
        assert_eq!(Command::try_from(v1::Command::from(&command)), Ok(command));
    }
}
