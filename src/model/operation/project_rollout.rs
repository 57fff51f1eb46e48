//! The order of a project's rollout. A service starts when those that it waits for are ready or have completed, so
//! independent ones roll out together, as under Compose.

use crate::ids::AppName;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A plain `depends_on` waits for the start, and then at most this long for readiness. Many services crash if
/// their dependency is not there yet, but a dependency's check may also need its dependent.
pub const HEAD_START: Duration = Duration::from_secs(5);

/// The deploy requests are in the operation's encrypted input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRollout {
    pub name: String,
    pub services: Vec<Service>,
    /// It ends once the last rollouts have started.
    pub detaches: bool,
    /// `None` if the client takes the steps around the rollouts, as it does below level 6.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deploy: Option<Box<Deploy>>,
}

/// The steps before and after the rollouts. The secrets and the record are in the encrypted input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deploy {
    /// The log index at which the client began to plan and build.
    pub began_at_index: u64,
    /// The apps as of that index.
    pub seen: BTreeMap<AppName, Seen>,
    pub backup: Option<Backup>,
    pub stages_secrets: bool,
    /// False if the author has a role only for single apps, and so for neither the record nor other secrets.
    pub has_record: bool,
    /// The apps to remove at the end.
    pub orphans: Vec<AppName>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The app's latest deployment; 0 if it did not exist.
    pub deployment: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_stopped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Backup {
    /// It never stops the project, and its failure is only a warning.
    Optional,
    Required,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    pub app: AppName,
    #[serde(default, skip_serializing_if = "is_default")]
    pub waits_for: Vec<String>,
    /// Those of `waits_for` that need only have started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub waits_for_start: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub peers: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_one_shot: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_one_attempt: bool,
    /// It had a ready instance before the deploy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_up: bool,
    pub state: State,
    /// Its new instance has had its [`HEAD_START`], although it may not be ready.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_running: bool,
    /// Its rollout is the app's first with at least this id. Stored before the deploy, which a new leader
    /// therefore does not repeat.
    #[serde(default, skip_serializing_if = "is_default")]
    pub first_deployment: Option<u64>,
    /// The reason that its deploy was refused.
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Pending,
    Unchanged,
    /// Its rollout runs.
    Started,
    /// It failed while others were not up yet, and gets a second attempt after them.
    Postponed,
    Deployed,
    Completed,
    Failed,
    /// It was not started, because another one failed or a later command changed its app.
    Skipped,
}

impl State {
    pub fn is_unfinished(self) -> bool {
        matches!(self, Self::Pending | Self::Started | Self::Postponed)
    }

    pub fn from_name(name: &str) -> Option<Self> {
        let all = [
            Self::Pending,
            Self::Unchanged,
            Self::Started,
            Self::Deployed,
            Self::Completed,
            Self::Failed,
            Self::Skipped,
        ];
        all.into_iter().find(|state| state.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Unchanged => "unchanged",
            Self::Started => "started",
            Self::Deployed => "deployed",
            Self::Completed => "completed",
            Self::Failed | Self::Postponed => "failed",
            Self::Skipped => "skipped",
        }
    }
}

impl Service {
    pub fn refuse(&mut self, cause: &str) {
        self.state = State::Failed;
        self.error = super::shorten(cause, super::ERROR_BYTES_MAX);
    }
}

impl ProjectRollout {
    /// The apps of its services, and those that it removes.
    pub fn apps(&self) -> Vec<&AppName> {
        let orphans = self.deploy.iter().flat_map(|deploy| &deploy.orphans);
        self.services.iter().map(|service| &service.app).chain(orphans).collect()
    }

    pub(super) fn skip_pending(&mut self) {
        for service in self.services.iter_mut().filter(|service| service.state == State::Pending) {
            service.state = State::Skipped;
        }
    }
}

/// Whether this is the first attempt at a service that is down, and one that does not wait for it is not up yet.
/// Compose restarts a service until its peers are there, so many files leave out `depends_on`. One that is not
/// restarted may be a task that must not run twice, so only the peers that it names count for it.
pub fn may_need_others(services: &[Service], index: usize) -> bool {
    let service = &services[index];
    let mut blocked = BTreeSet::from([&service.name]);
    let mut has_peer = false;
    for other in services {
        if other.waits_for.iter().any(|name| blocked.contains(name)) {
            blocked.insert(&other.name);
        }
        let is_peer = !service.has_one_attempt || service.peers.contains(&other.name);
        has_peer |= is_peer && !blocked.contains(&other.name) && other.state.is_unfinished();
    }

    has_peer && service.state == State::Pending && !service.was_up && !service.is_one_shot
}

/// The index of a service whose rollout can start now. After a failure there is none.
pub fn next_to_start(services: &[Service]) -> Option<usize> {
    if services.iter().any(|service| service.state == State::Failed) {
        return None;
    }

    // A service that is up loses nothing by waiting, and its old instance answers the other's check.
    let holds_up = |other: &Service, service: &Service| {
        let has_started = other.is_running && service.waits_for_start.contains(&other.name);
        other.state.is_unfinished()
            && service.waits_for.contains(&other.name)
            && (service.was_up || !has_started)
    };
    let can_start = |service: &Service| !services.iter().any(|other| holds_up(other, service));
    let is_idle = services.iter().all(|service| service.state != State::Started);
    let first = services.iter().position(|service| service.state == State::Pending && can_start(service));
    first.or_else(|| services.iter().position(|service| is_idle && service.state == State::Postponed))
}

/// The record is written several times for each service, so it leaves out the defaults.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
