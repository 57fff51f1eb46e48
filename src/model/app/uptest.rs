//! Uptests: their definition in a process, and the recorded results of periodic and requested runs.
//!
//! A record is a setting under `uptest/`, keyed by instance id, so a replaced instance takes its
//! failures with it. The run that precedes traffic is not recorded here: it is part of readiness.

use super::App;
use crate::ClusterState;
use crate::cluster::records::UPTEST;
use crate::cluster::settings::SettingChange;
use crate::event::{EventKind, Notice};
use crate::ids::{AppKey, InstanceId};
use crate::instance::{Desired, Instance};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const KEY_PREFIX: &str = "uptest/";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(3600);
/// Allows for the creation of the test container.
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Bounds the duration of a run and the size of its record.
pub const TESTS_MAX: usize = 50;
/// A setting holds 64 KiB, and JSON may double the size of text without control characters.
const RECORDED_TEXT_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UptestSpec {
    /// An absolute path in the image.
    pub directory: String,
    /// The limit for each test.
    pub timeout: Duration,
    /// The time between periodic runs.
    pub interval: Duration,
}

impl UptestSpec {
    /// The tests in `directory`, with the default timeout and interval.
    pub fn new(directory: String) -> Self {
        Self { directory, timeout: DEFAULT_TIMEOUT, interval: DEFAULT_INTERVAL }
    }

    /// The longest time that all tests of one instance can take.
    pub fn run_timeout(&self) -> Duration {
        self.timeout.saturating_mul(TESTS_MAX as u32).saturating_add(SETUP_TIMEOUT)
    }
}

/// The outcome of one test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UptestResult {
    /// The file name, or the directory if the tests could not be started.
    pub name: String,
    /// Such as `exited with status 1`. `None` if the test passed.
    pub failure: Option<String>,
    /// The end of its output, with secrets redacted.
    pub output: String,
    pub duration_ms: u64,
}

impl UptestResult {
    /// `uptest login exited with status 1`, if it failed.
    pub fn summary(&self) -> Option<String> {
        let kind = if self.name.starts_with('/') { "directory " } else { "" };
        Some(format!("uptest {kind}{} {}", self.name, self.failure.as_ref()?))
    }
}

/// The tests of one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UptestRun {
    pub finished_at_ms: u64,
    pub results: Vec<UptestResult>,
}

impl UptestRun {
    pub fn failures(&self) -> impl Iterator<Item = &UptestResult> {
        self.results.iter().filter(|result| result.failure.is_some())
    }

    /// Keeps the details of the first failures only.
    fn abridged(&self) -> UptestRun {
        let mut run = self.clone();
        let mut budget = RECORDED_TEXT_BYTES_MAX;
        for result in &mut run.results {
            let size = result.failure.as_ref().map(|failure| failure.len() + result.output.len());
            match size.and_then(|size| budget.checked_sub(size)) {
                Some(rest) => budget = rest,
                None => {
                    result.output.clear();
                    result.failure = size.map(|_| "failed".to_owned());
                }
            }
        }

        run
    }
}

/// A test that failed in the latest run against an instance that is still wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UptestFailure {
    pub app: AppKey,
    /// Such as `shop/web.1`.
    pub target: String,
    pub test: String,
    /// The cause of the failure on the first line, then the test's output.
    pub output: String,
}

impl ClusterState {
    pub fn uptest_failures(&self) -> Vec<UptestFailure> {
        let mut failures = Vec::new();
        for (id, record) in self.settings_under(KEY_PREFIX) {
            let Some((instance, run)) = self.tested_instance(id).zip(record.readable(&UPTEST)) else {
                continue;
            };

            failures.extend(run.failures().map(|result| {
                let cause = result.failure.as_deref().unwrap_or_default();
                UptestFailure {
                    app: instance.app.clone(),
                    target: instance.name(),
                    test: result.name.clone(),
                    output: format!("{cause}\n{}", result.output).trim_end().to_owned(),
                }
            }));
        }

        failures
    }

    pub fn uptests_of(&self, instance: &Instance) -> Option<&UptestSpec> {
        self.release(&instance.app, instance.release)?.spec.processes.get(&instance.process)?.uptests.as_ref()
    }

    pub fn latest_uptest_run(&self, instance: InstanceId) -> Option<UptestRun> {
        self.readable(&UPTEST, &key(instance))
    }

    /// The serving instances whose interval has passed since their last run, most overdue last.
    pub fn due_uptests(&self, now: Timestamp) -> Vec<InstanceId> {
        let has_uptests = |app: &&Arc<App>| {
            let mut processes = self.current_releases(app).flat_map(|r| r.spec.processes.values());
            app.split.is_some() || processes.any(|process| process.uptests.is_some())
        };
        let instances = self.apps.values().filter(has_uptests).flat_map(|app| self.instances_of(&app.key));
        let due = instances.filter(|instance| self.serves(instance)).filter_map(|instance| {
            let tested_at = self.setting(&key(instance.id)).map_or(instance.created_at, |run| run.updated_at);
            Some((now.since(tested_at).checked_sub(self.uptests_of(instance)?.interval)?, instance.id))
        });
        due.collect::<BTreeSet<_>>().into_iter().map(|(_, id)| id).collect()
    }

    /// The change that stores a run, and its event. A periodic run that passes again has no event,
    /// since large apps would displace all others.
    pub fn plan_uptest_record(
        &self,
        instance: &Instance,
        run: &UptestRun,
        is_requested: bool,
    ) -> (SettingChange, Option<Notice>) {
        let failures: Vec<String> = run.failures().filter_map(UptestResult::summary).collect();
        let had_passed = self.latest_uptest_run(instance.id).is_some_and(|old| old.failures().count() == 0);
        let message = match &failures[..] {
            [] if had_passed && !is_requested => None,
            [] => Some(format!("uptests passed ({0} of {0})", run.results.len())),
            [only] => Some(only.clone()),
            [first, rest @ ..] => Some(format!("{first}, and {} more failed", rest.len())),
        };
        let notice = message.map(|message| Notice {
            kind: EventKind::Uptest,
            app: Some(instance.app.clone()),
            target: instance.name(),
            node: Some(instance.node),
            message,
            fact: None,
        });
        (UPTEST.set(key(instance.id), &run.abridged()), notice)
    }

    /// The changes that drop the records of stopped instances.
    pub fn plan_uptest_cleanup(&self) -> Vec<SettingChange> {
        let stale = self.settings_under(KEY_PREFIX).filter(|(id, _)| self.tested_instance(id).is_none());
        stale.map(|(id, _)| SettingChange::remove(format!("{KEY_PREFIX}{id}"))).collect()
    }

    fn tested_instance(&self, id: &str) -> Option<&Instance> {
        let instance = self.instance(InstanceId(id.parse().ok()?))?;
        (instance.desired == Desired::Run).then_some(&**instance)
    }
}

fn key(instance: InstanceId) -> String {
    format!("{KEY_PREFIX}{}", instance.0)
}
