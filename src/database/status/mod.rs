//! Everything that the supervisor knows, and the pure functions of it: the next step (`decide.rs`), the
//! settings that Postgres should have, and the report (`report.rs`). Times count from the supervisor's start.

mod decide;
mod gate;
mod replay;
mod report;
mod sample;
#[cfg(test)]
mod tests;

pub(crate) use decide::Step;
pub(crate) use replay::Timeline;
pub(crate) use sample::{Primary, Receiver, Recovery, Sample, Sender, Survey, Wal};

use crate::disk::Space;
use crate::parameters::Keeper;
use crate::stored::{Data, Stored};
use gate::Gate;
use nodectl_model::backoff::Backoff;
use nodectl_model::database::parameters::Values;
use nodectl_model::database::protocol::{Commits, Fork, Lsn, Member, Role, Version};
use nodectl_model::database::usage::Usage;
use nodectl_model::database::users::set_aside::Revocations;
use replay::Replay;
use sample::timeline;
use std::time::Duration;

/// Matches no standby, so that no commit is acknowledged.
const NOBODY: &str = "ANY 1 (nobody)";
const RETRY: Backoff = Backoff::from_millis(50, 2000);
/// An exit after this long in service is not another failed start.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// A member is reported as failed after this many exits in a row.
const FAILED_AFTER_EXITS: u32 = 2;
/// A slot cannot be dropped until its removed member has disconnected, so the cleanup repeats.
const SLOT_CLEANUP_INTERVAL: Duration = Duration::from_secs(15);
/// Longer than a normal election.
const IDLE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Status {
    pub now: Duration,
    pub stored: Stored,
    pub server: Option<Server>,
    pub job: Option<Job>,
    /// The latest timeline that the data is known to have reached.
    pub timeline: Option<u32>,
    pub space: Space,
    pub usage: Option<Usage>,
    pub parameters: Keeper,
    /// The passwords that must not work. `None` until a database that was set aside has been told of them.
    pub revocations: Option<Revocations>,
    pub is_terminating: bool,
    /// When to drop the replication slots of removed members. `None` unless this is the only member.
    pub slot_cleanup_at: Option<Duration>,
    /// The latest failure, until the member is in its role.
    pub problem: String,
    slot: u32,
    applied: Version,
    role_changed_at: Duration,
    following: Following,
    /// Unrequested exits of Postgres in a row.
    exits: u32,
    failed_steps: u32,
    retry_at: Duration,
}

/// A running Postgres.
#[derive(Debug, Default)]
pub(crate) struct Server {
    /// It started as a standby, and has not been told to promote.
    pub is_standby: bool,
    pub stop: Option<(Shutdown, Duration)>,
    pub replay: Replay,
    pub is_provisioned: bool,
    /// The passwords that it has been made to reject.
    pub revoked: Revocations,
    /// The database's settings at its start.
    pub started_with: Values,
    /// One of them has changed that Postgres reads only then.
    pub needs_restart: bool,
    /// It started with its primary's limits, which were above the settings.
    pub has_raised_limits: bool,
    started_at: Duration,
    sample: Option<Sample>,
    answered_at: Duration,
    gate: Gate,
    synchronous_names: String,
    /// It has committed without standbys, and no checkpoint has proved since that it waits for them.
    was_alone: bool,
    is_checkpointed: bool,
    upstream: Option<Upstream>,
    /// When its upstream was taken away, until its receiver is seen to be gone.
    detaching_since: Option<Duration>,
    /// When it was last streaming, or was given its upstream.
    streamed_at: Duration,
    is_streaming: bool,
    has_streamed: bool,
    history: Vec<Fork>,
    position: Lsn,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shutdown {
    /// With a checkpoint, after which standbys receive all WAL.
    Fast,
    Immediate,
}

/// The primary that a standby should follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub slot: u32,
    pub timeline: u32,
    pub standby_name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    pub kind: JobKind,
    pub upstream: Option<Upstream>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobKind {
    Initialize,
    Survey,
    TryRewind,
    Rewind,
    Clone,
    Checkpoint,
}

/// The progress towards following one [`Upstream`].
#[derive(Debug, Default)]
struct Following {
    /// The survey found that the data can follow as it is.
    can_stream: bool,
    /// The job that must run first, while Postgres is stopped.
    repair: Option<JobKind>,
    has_rewound: bool,
    failed_streams: u32,
}

/// The variable part of Postgres's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub is_open: bool,
    pub synchronous_names: String,
    pub upstream: Option<Upstream>,
    pub is_replicated: bool,
    /// It is a standby that expects no WAL.
    pub is_idle: bool,
    pub is_read_only: bool,
}

impl Status {
    pub fn new(slot: u32, stored: Stored) -> Self {
        Self {
            now: Duration::ZERO,
            applied: Version::default(),
            stored,
            server: None,
            job: None,
            timeline: None,
            space: Space::Enough,
            usage: None,
            parameters: Keeper::default(),
            revocations: Some(Revocations::default()),
            is_terminating: false,
            slot_cleanup_at: None,
            problem: String::new(),
            slot,
            role_changed_at: Duration::ZERO,
            following: Following::default(),
            exits: 0,
            failed_steps: 0,
            retry_at: Duration::ZERO,
        }
    }

    pub fn role(&self) -> Role {
        self.stored.roles.as_ref().map_or(Role::Fenced, |roles| roles.role_of(self.member()))
    }

    pub fn is_disk_full(&self) -> bool {
        self.space != Space::Enough
    }

    pub fn version(&self) -> Version {
        self.stored.roles.as_ref().map(|roles| roles.version).unwrap_or_default()
    }

    pub fn upstream(&self) -> Option<Upstream> {
        let Role::Standby { upstream: slot } = self.role() else { return None };
        let standby_name = self.member().standby_name(self.version());
        Some(Upstream { slot, timeline: timeline(self.recorded_history()), standby_name })
    }

    pub fn wanted(&self) -> Wanted {
        let is_replicated = self.stored.roles.as_ref().is_some_and(|roles| roles.is_replicated);
        let Some(server) = &self.server else { return Wanted { is_replicated, ..Wanted::default() } };

        let has_ended = server.replay.end.as_ref().is_some_and(|end| self.now >= end.found_at + IDLE_AFTER);
        let is_stranded = matches!(self.stored.data, Data::Rewound { .. });
        Wanted {
            is_open: server.is_open(),
            synchronous_names: server.synchronous_names.clone(),
            upstream: server.upstream.clone(),
            is_replicated,
            is_idle: server.upstream.is_none() && (has_ended || is_stranded),
            is_read_only: self.space == Space::Exhausted,
        }
    }

    /// Takes the number of members from a directive.
    pub fn set_members(&mut self, members: u32) {
        let due_at = self.slot_cleanup_at.unwrap_or(self.now + SLOT_CLEANUP_INTERVAL);
        self.slot_cleanup_at = (members == 1).then_some(due_at);
    }

    /// Takes new roles, a new disk id or a new condition of the data.
    pub fn set_stored(&mut self, stored: Stored) {
        let (role, upstream) = (self.role(), self.upstream());
        if stored.data != Data::Intact || stored.disk != self.stored.disk {
            self.timeline = None;
        }
        if stored.parameters != self.stored.parameters {
            self.exits = 0;
        }
        self.stored = stored;

        if self.role() != role {
            (self.role_changed_at, self.retry_at, self.failed_steps) = (self.now, self.now, 0);
            self.problem.clear();
        }
        if self.upstream() != upstream {
            self.following = Following::default();
            if let Some(server) = &mut self.server {
                server.detach(self.now);
                server.has_streamed = false;
            }
        }
        self.apply_commits();
    }

    /// Call before the configuration is written for a new server.
    pub fn handle_start(&mut self, is_standby: bool) {
        let needs_stream =
            |upstream: &Upstream| self.stored.data == Data::Rewound { timeline: upstream.timeline };
        self.server = Some(Server {
            is_standby,
            started_at: self.now,
            started_with: self.parameters.values.clone(),
            synchronous_names: NOBODY.to_owned(),
            upstream: self.upstream().filter(needs_stream),
            streamed_at: self.now,
            ..Server::default()
        });
        self.following.can_stream = false;
        self.apply_commits();
    }

    /// Postgres has exited, or could not be started.
    pub fn handle_exit(&mut self, reason: String) {
        let Some(server) = self.server.take() else { return };
        if server.stop.is_some() {
            return;
        }

        // A full disk is no reason to give the data up, however often Postgres fails for it.
        let exits = self.exits.saturating_add(1);
        self.exits = if self.is_disk_full() { exits.min(FAILED_AFTER_EXITS) } else { exits };
        self.retry_at = self.now + if self.is_disk_full() { RETRY.longest } else { RETRY.delay(exits) };
        self.problem = reason;
    }

    pub fn handle_failure(&mut self, problem: String) {
        self.retry_at = self.now + RETRY.delay(self.failed_steps);
        self.failed_steps = self.failed_steps.saturating_add(1);
        self.problem = problem;
    }

    pub fn handle_attach(&mut self) {
        let upstream = self.upstream();
        self.following.can_stream = false;
        if let Some(server) = &mut self.server {
            (server.upstream, server.streamed_at, server.replay) = (upstream, self.now, Replay::default());
        }
    }

    pub fn handle_detach(&mut self) {
        self.following.failed_streams += 1;
        if let Some(server) = &mut self.server {
            server.detach(self.now);
        }
    }

    /// A job has ended, and the data that it made, if any, is installed.
    pub fn handle_job_end(&mut self, job: &Job, result: Result<Option<Survey>, String>) {
        let is_current = job.upstream == self.upstream();
        let is_stepping_down = self.role() == Role::SteppingDown;

        match (job.kind, &result) {
            (JobKind::Survey, Ok(Some(survey))) if is_current => self.judge(survey),
            (JobKind::TryRewind, Ok(_)) if is_current => self.following.repair = Some(JobKind::Rewind),
            (JobKind::TryRewind, Err(_)) if is_current => self.following.repair = Some(JobKind::Clone),
            (JobKind::Rewind, _) => {
                self.following = Following { has_rewound: is_current, ..Following::default() }
            }
            (JobKind::Clone, Ok(_)) => (self.following, self.exits) = (Following::default(), 0),
            (JobKind::Clone, Err(_)) => self.following.repair = None,
            (JobKind::Checkpoint, Ok(_)) => {
                if let Some(server) = &mut self.server {
                    server.was_alone = server.synchronous_names.is_empty();
                    server.is_checkpointed = is_stepping_down;
                }
            }
            _ => {}
        }

        if let Err(problem) = result {
            self.handle_failure(problem);
        }
    }

    /// Takes a sample that was requested after the current configuration was written. `None`: there was no answer.
    pub fn observe(&mut self, sample: Option<Sample>) {
        let (now, role, listed) = (self.now, self.role(), self.listed_names());
        let Some(server) = &mut self.server else {
            self.applied = self.version();
            return;
        };

        let is_in_effect = match sample.as_ref().map(|sample| &sample.wal) {
            Some(Wal::Primary(primary)) => server.observe_primary(primary, &role, &listed, now),
            Some(Wal::Recovery(recovery)) if server.is_standby => server.observe_recovery(recovery, now),
            _ => server.is_standby && server.detaching_since.is_none(),
        };
        if sample.is_some() {
            (server.sample, server.answered_at) = (sample, now);
        }

        if server.answered_at >= server.started_at + STABLE_AFTER {
            self.exits = 0;
        }
        if server.is_streaming {
            self.following.failed_streams = 0;
        }
        if server.replay.end.is_some() || server.primary().is_some() {
            self.timeline = Some(timeline(&server.history));
        }
        if is_in_effect && server.stop.is_none() {
            self.applied = self.version();
        }

        self.apply_commits();
        if self.is_in_role() {
            self.failed_steps = 0;
            self.problem.clear();
        }
    }

    fn member(&self) -> Member {
        Member { slot: self.slot, disk: self.stored.disk }
    }

    fn recorded_history(&self) -> &[Fork] {
        self.stored.roles.as_ref().map(|roles| roles.history.as_slice()).unwrap_or_default()
    }

    fn listed_names(&self) -> Vec<String> {
        let Role::Primary { commits: Commits::AnyOf(members), .. } = self.role() else { return Vec::new() };
        members.iter().map(|member| member.standby_name(self.version())).collect()
    }

    /// Sets the standbys that commits wait for.
    fn apply_commits(&mut self) {
        let (role, listed, own_timeline) = (self.role(), self.listed_names(), self.timeline);
        let Some(server) = &mut self.server else { return };

        server.synchronous_names = match role {
            // Commits in progress may finish.
            Role::SteppingDown => return,
            // A primary that missed the election must not commit on its old timeline.
            Role::Primary { timeline, .. } if own_timeline != Some(timeline) => NOBODY.to_owned(),
            Role::Primary { commits: Commits::Alone, .. } => String::new(),
            _ if !listed.is_empty() => format!("ANY 1 ({})", listed.join(", ")),
            _ => NOBODY.to_owned(),
        };
        server.was_alone |= server.synchronous_names.is_empty();
        server.is_checkpointed = false;
        if server.synchronous_names == NOBODY {
            server.gate.close();
        }
    }
}

impl Server {
    fn is_open(&self) -> bool {
        if self.is_standby { self.has_streamed } else { self.gate.is_open }
    }

    fn primary(&self) -> Option<&Primary> {
        let Wal::Primary(primary) = &self.sample.as_ref()?.wal else { return None };
        Some(primary)
    }

    fn recovery(&self) -> Option<&Recovery> {
        let Wal::Recovery(recovery) = &self.sample.as_ref()?.wal else { return None };
        Some(recovery)
    }

    /// For how long it has not answered, if it ever did.
    fn silence(&self, now: Duration) -> Duration {
        if self.sample.is_some() { now.saturating_sub(self.answered_at) } else { Duration::ZERO }
    }

    fn detach(&mut self, now: Duration) {
        if self.upstream.take().is_some() {
            (self.detaching_since, self.is_streaming, self.replay) = (Some(now), false, Replay::default());
        }
    }

    /// Returns whether exactly the listed standbys can release commits.
    fn observe_primary(&mut self, primary: &Primary, role: &Role, listed: &[String], now: Duration) -> bool {
        (self.is_standby, self.replay) = (false, Replay::default());
        (self.history, self.position) = (primary.history.clone(), primary.flushed);
        self.gate.note_replies(primary, now);

        let is_on_timeline = match role {
            Role::Primary { timeline: wanted, .. } => *wanted == timeline(&primary.history),
            other => *other == Role::Seed,
        };
        if !is_on_timeline {
            return false;
        }

        let has_names = primary.synchronous_names == self.synchronous_names;
        if self.is_provisioned && !listed.is_empty() {
            self.gate.follow(primary, listed, now);
        } else if self.is_provisioned && has_names && self.synchronous_names.is_empty() {
            self.gate.open_alone(now);
        }

        // Each WAL sender reloads on its own. Only the checkpointer tells sessions that there are standbys at all.
        let has_unlisted =
            primary.senders.iter().any(|sender| sender.is_synchronous && !listed.contains(&sender.name));
        has_names && !has_unlisted && !self.needs_checkpoint()
    }

    fn needs_checkpoint(&self) -> bool {
        self.was_alone && !self.synchronous_names.is_empty()
    }

    /// Returns whether it has stopped receiving from any earlier upstream.
    fn observe_recovery(&mut self, recovery: &Recovery, now: Duration) -> bool {
        if !recovery.has_upstream && !recovery.has_receiver {
            self.detaching_since = None;
        }
        if self.upstream.is_none() {
            self.replay.observe(recovery, now);
        }
        if let Some(end) = &self.replay.end {
            (self.history, self.position) = (end.timeline.history.clone(), end.position);
        }

        // A receiver that the primary refuses is connected for a moment too, so it must be seen twice.
        let earlier_pid = self.recovery().and_then(|earlier| Some(earlier.receiver.as_ref()?.pid));
        let receiver = recovery.receiver.as_ref().filter(|receiver| Some(receiver.pid) == earlier_pid);
        self.is_streaming = false;
        if let Some((receiver, upstream)) = receiver.zip(self.upstream.as_ref()) {
            self.has_streamed |= timeline(&receiver.history) == upstream.timeline;
            (self.is_streaming, self.streamed_at) = (true, now);
            (self.history, self.position) =
                (receiver.history.clone(), receiver.flushed.max(recovery.replayed));
        }

        self.detaching_since.is_none()
    }
}
