//! The longer default of `stop.grace` for a process without a port, which may be in the middle of a task.
//!
//! The parser cannot apply it, because a process may get its port from the image. Releases from before feature level 8
//! keep their ten seconds until their manifest is deployed with a change.

use super::memory::Origin;
use super::{AppSpec, ProcessSpec, StopPolicy};
use std::time::Duration;

/// As on Heroku.
pub const WORKER_GRACE: Duration = Duration::from_secs(30);

impl ProcessSpec {
    /// The grace period that a manifest must state to give this process; `None` if the default does.
    pub(crate) fn stated_grace(&self) -> Option<Duration> {
        match self.container.grace_origin {
            Some(Origin::Stated) => Some(self.stop.grace),
            Some(Origin::Default) => None,
            None => Some(self.stop.grace).filter(|grace| *grace != StopPolicy::default().grace),
        }
    }

    /// Whether it keeps running, and has no port.
    pub fn is_worker(&self) -> bool {
        self.port.is_none() && !self.once
    }

    fn use_short_grace(&mut self) {
        if self.container.grace_origin.take().is_some() {
            self.stop.grace = StopPolicy::default().grace;
        }
    }
}

/// Gives [`WORKER_GRACE`] to each worker that states no grace period. Only workers record an origin.
pub fn apply_defaults(spec: &mut AppSpec) {
    for job in &mut spec.jobs {
        job.process.use_short_grace();
    }
    for process in spec.processes.values_mut() {
        if !process.is_worker() {
            process.use_short_grace();
        } else if process.stated_grace().is_none() {
            process.stop.grace = WORKER_GRACE;
            process.container.grace_origin = Some(Origin::Default);
        }
    }
}

/// Keeps the ten seconds of each worker whose grace period has no recorded origin in `base`.
pub fn keep_old_periods(spec: &mut AppSpec, base: &AppSpec) {
    let is_old = |process: &ProcessSpec| {
        process.is_worker() && process.container.grace_origin.is_none() && process.stated_grace().is_none()
    };
    for (name, process) in &mut spec.processes {
        if base.processes.get(name).is_some_and(is_old) {
            process.use_short_grace();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{self, edit::Draft};

    fn parse(worker: &str) -> manifest::Manifest {
        let text = format!("app = 'shop'\n[process.web]\nport = 80\n[process.worker]\n{worker}");
        manifest::parse("nodectl.toml", &text).unwrap()
    }

    fn with_defaults(mut spec: AppSpec) -> AppSpec {
        apply_defaults(&mut spec);
        spec
    }

    fn seconds(spec: &AppSpec) -> Vec<u64> {
        spec.processes.values().map(|process| process.stop.grace.as_secs()).collect()
    }

    #[test]
    fn worker_gets_thirty_seconds_unless_it_states_a_period_also_after_an_export() {
        for (worker, expected) in [
            ("", 30),
            ("stop.signal = 'INT'", 30),
            ("stop.grace = '10s'", 10),
            ("stop.grace = '2m'", 120),
            ("port = 9000", 10),
        ] {
            let manifest = parse(worker);
            let spec = with_defaults(manifest.spec);
            assert_eq!(seconds(&spec), [10, expected], "{worker}");

            let exported = Draft::new(&manifest.app, "shop:1", &spec, false).parse().unwrap();
            assert_eq!(with_defaults(exported.spec).processes, spec.processes, "{worker}");
        }
    }

    #[test]
    fn older_release_stays_the_same_unless_another_period_is_stated() {
        for worker in ["", "stop.grace = '10s'"] {
            let mut old = with_defaults(parse(worker).spec);
            old.processes.values_mut().for_each(ProcessSpec::use_short_grace);
            assert_eq!(seconds(&old), [10, 10]);

            let mut same = with_defaults(parse(worker).spec);
            keep_old_periods(&mut same, &old);
            assert_eq!(same, old);

            let mut longer = with_defaults(parse("stop.grace = '30s'").spec);
            keep_old_periods(&mut longer, &old);
            assert_eq!(seconds(&longer), [10, 30]);
        }
    }
}
