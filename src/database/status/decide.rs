//! Chooses the supervisor's next step.
//!
//! A member changes its role only through one state: a standby without an upstream that has replayed all its WAL.
//!
//! ```text
//!  primary ── stop, start ──► standby without upstream ── promote ──► primary
//!                               ▲ detach      │ survey the upstream
//!                  streaming ───┘◄── attach ──┼──► rewind ──► clone, if that fails
//! ```

use super::sample::{Survey, timeline};
use super::{Job, JobKind, Server, Shutdown, Status, Upstream};
use crate::stored::Data;
use nodectl_model::database::protocol::{Role, has_diverged};
use std::time::Duration;

/// Time for the proxies to start holding connections before a switchover refuses them.
const STEP_DOWN_DELAY: Duration = Duration::from_millis(100);
/// Limits the checkpoint before a switchover, and then the shutdown.
const STEP_DOWN_PATIENCE: Duration = Duration::from_secs(5);
/// Less than the container's grace period.
const FAST_PATIENCE: Duration = Duration::from_secs(100);
/// Postgres kills its remaining processes after five seconds.
const IMMEDIATE_PATIENCE: Duration = Duration::from_secs(8);
/// A standby that ignores the fence, or does not answer, for this long is restarted.
const HUNG_AFTER: Duration = Duration::from_secs(10);
const RESURVEY_AFTER: Duration = Duration::from_secs(3);
/// Rewound data that is not consistent after this long lacks WAL. Postgres cannot be asked before.
const REWOUND_PATIENCE: Duration = Duration::from_secs(600);
/// The data is cloned again after this many exits of Postgres in a row, or this many failures to stream.
const EXITS_MAX: u32 = 5;
const FAILED_STREAMS_MAX: u32 = 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Start {
        is_standby: bool,
    },
    Stop(Shutdown),
    /// Stops Postgres and removes the history files above this timeline.
    ForgetTimelinesAbove(u32),
    /// Ends the supervisor, and so the container.
    Exit,
    /// Likewise, to kill a Postgres that ignores signals.
    Abort,
    Run(Job),
    CancelJob,
    MarkIntact,
    ReadTimeline,
    Promote {
        from: u32,
        to: u32,
    },
    Attach,
    Detach,
    Provision,
    RevokeLogins,
    ResumeReplay,
    TerminateClients,
    ResetWeakSettings,
    DropMemberSlots,
}

impl Status {
    pub fn decide(&self) -> Option<Step> {
        if self.job.as_ref().is_some_and(|job| !self.wants(job)) {
            return Some(Step::CancelJob);
        }

        let may_retry = self.now >= self.retry_at;
        let Some(server) = &self.server else {
            if self.is_terminating {
                return Some(Step::Exit);
            }
            return self.plan_start().filter(|_| may_retry && self.job.is_none());
        };

        if let Some((shutdown, since)) = server.stop {
            return self.plan_escalation(server, shutdown, since);
        }
        if let Some(shutdown) = self.plan_stop(server) {
            return Some(Step::Stop(shutdown));
        }

        let step = if server.is_standby { self.plan_standby(server) } else { self.plan_primary(server) };
        let can_run = |step: &Step| may_retry && !(matches!(step, Step::Run(_)) && self.job.is_some());
        step.filter(can_run).or_else(|| plan_upkeep(server).filter(|_| server.silence(self.now).is_zero()))
    }

    /// Decides how the data can come to follow the upstream.
    pub(super) fn judge(&mut self, survey: &Survey) {
        let recorded = self.recorded_history();
        if Some(survey.system_id) != self.recorded_system_id() || survey.timeline != timeline(recorded) {
            return self.handle_failure("the primary does not have the recorded history".to_owned());
        }

        let end = self.server.as_ref().and_then(|server| server.replay.end.as_ref());
        let repair = match end {
            _ if self.needs_clone() => Some(JobKind::Clone),
            None => return,
            Some(end) if has_diverged(&end.timeline.history, end.position, recorded) => {
                Some(if self.following.has_rewound { JobKind::Clone } else { JobKind::TryRewind })
            }
            Some(end) if end.position < survey.oldest => Some(JobKind::Clone),
            Some(_) => None,
        };
        (self.following.repair, self.following.can_stream) = (repair, repair.is_none());
    }

    /// Whether the data belongs to another database than the one in the roles.
    pub fn is_foreign(&self) -> bool {
        self.stored.system_id.zip(self.recorded_system_id()).is_some_and(|(own, recorded)| own != recorded)
    }

    pub(super) fn recorded_system_id(&self) -> Option<u64> {
        self.stored.roles.as_ref()?.system_id
    }

    /// Whether the current roles still need the job.
    pub fn wants(&self, job: &Job) -> bool {
        match job.kind {
            _ if self.is_terminating => false,
            JobKind::Initialize => true,
            JobKind::Checkpoint => self.server.as_ref().is_some_and(|server| server.stop.is_none()),
            // An interrupted rewind leaves nothing usable, so it may finish during an election.
            JobKind::Rewind => self.upstream().is_none() || job.upstream == self.upstream(),
            JobKind::Survey | JobKind::TryRewind | JobKind::Clone => job.upstream == self.upstream(),
        }
    }

    fn run(&self, kind: JobKind) -> Step {
        Step::Run(Job { kind, upstream: self.upstream() })
    }

    fn needs_clone(&self) -> bool {
        let Some(upstream) = self.upstream() else { return false };
        let running_for = self.server.as_ref().map(|server| self.now.saturating_sub(server.started_at));

        let is_unusable = match self.stored.data {
            Data::Absent | Data::Damaged => true,
            // The WAL that it lacks may have been lost with the earlier primary.
            Data::Rewound { timeline } if timeline != upstream.timeline => running_for > Some(HUNG_AFTER),
            Data::Rewound { .. } => running_for > Some(REWOUND_PATIENCE),
            Data::Intact | Data::Cloned => false,
        };
        let keeps_failing = self.exits >= EXITS_MAX || self.following.failed_streams >= FAILED_STREAMS_MAX;
        is_unusable || self.is_foreign() || (keeps_failing && !self.is_disk_full())
    }

    fn plan_start(&self) -> Option<Step> {
        if let Some(repair) = self.following.repair {
            return Some(self.run(repair));
        }
        if self.needs_clone() {
            return Some(self.run(JobKind::Survey));
        }

        let is_standby = match (self.stored.data, self.role()) {
            (Data::Absent, Role::Seed) if self.recorded_system_id().is_none() => {
                return Some(self.run(JobKind::Initialize));
            }
            (Data::Absent | Data::Damaged, _) => return None,
            (Data::Intact, Role::Seed) => false,
            (Data::Intact, Role::Primary { timeline, .. }) => self.timeline != Some(timeline),
            _ => true,
        };
        Some(Step::Start { is_standby })
    }

    fn plan_escalation(&self, server: &Server, shutdown: Shutdown, since: Duration) -> Option<Step> {
        let is_replaced = !server.is_standby && !matches!(self.role(), Role::Seed | Role::Primary { .. });
        let (patience, step) = match shutdown {
            Shutdown::Immediate => (IMMEDIATE_PATIENCE, Step::Abort),
            Shutdown::Fast if is_replaced => (STEP_DOWN_PATIENCE, Step::Stop(Shutdown::Immediate)),
            Shutdown::Fast => (FAST_PATIENCE, Step::Stop(Shutdown::Immediate)),
        };
        (self.now >= since + patience).then_some(step)
    }

    fn plan_stop(&self, server: &Server) -> Option<Shutdown> {
        let role = self.role();
        let own_timeline = timeline(&server.history);
        if self.stored.data == Data::Absent {
            return Some(Shutdown::Immediate);
        }

        if server.is_standby {
            let ignores_fence = server.detaching_since.is_some_and(|since| self.now >= since + HUNG_AFTER);
            if ignores_fence || server.silence(self.now) >= HUNG_AFTER {
                return Some(Shutdown::Immediate);
            }
            // A promotion would leave the timeline, so a primary resumes its own with a restart.
            let resumes = match role {
                Role::Primary { timeline, .. } => server.replay.end.is_some() && timeline == own_timeline,
                _ => role == Role::Seed && self.stored.data == Data::Intact,
            };
            return (resumes || self.is_terminating || self.following.repair.is_some())
                .then_some(Shutdown::Fast);
        }

        match role {
            // A shutdown checkpoint would remove the WAL that a rewind needs.
            Role::Fenced | Role::Standby { .. } => Some(Shutdown::Immediate),
            Role::Primary { timeline, .. } if server.primary().is_some() && timeline != own_timeline => {
                Some(Shutdown::Immediate)
            }
            _ if self.is_terminating => Some(Shutdown::Fast),
            Role::SteppingDown => {
                let is_prepared = server.is_checkpointed || server.primary().is_none();
                let delay = if is_prepared { STEP_DOWN_DELAY } else { STEP_DOWN_PATIENCE };
                (self.now >= self.role_changed_at + delay).then_some(Shutdown::Fast)
            }
            Role::Seed | Role::Primary { .. } => None,
        }
    }

    fn plan_primary(&self, server: &Server) -> Option<Step> {
        let primary = server.primary()?;
        if self.role() == Role::SteppingDown {
            return (!server.is_checkpointed).then(|| self.run(JobKind::Checkpoint));
        }
        if !server.is_provisioned && (server.needs_restart || server.has_raised_limits) {
            // A standby needs its primary's limits, so only a primary can lower them. No client is connected yet.
            return Some(Step::Stop(Shutdown::Fast));
        }
        if *self.revocations.as_ref()? != server.revoked {
            return Some(Step::RevokeLogins);
        }
        if !server.is_provisioned {
            return Some(Step::Provision);
        }
        if server.needs_checkpoint() && primary.synchronous_names == server.synchronous_names {
            return Some(self.run(JobKind::Checkpoint));
        }
        if self.slot_cleanup_at.is_some_and(|at| self.now >= at) {
            return Some(Step::DropMemberSlots);
        }

        (primary.has_weak_settings && !server.synchronous_names.is_empty()).then_some(Step::ResetWeakSettings)
    }

    fn plan_standby(&self, server: &Server) -> Option<Step> {
        if server.sample.is_some() && self.stored.data != Data::Intact {
            return Some(Step::MarkIntact);
        }
        if server.replay.needs_timeline() {
            return Some(Step::ReadTimeline);
        }
        if let Some(upstream) = self.upstream() {
            return self.plan_following(server, &upstream);
        }

        let Role::Primary { timeline: to, .. } = self.role() else { return None };
        let from = timeline(&server.replay.end.as_ref()?.timeline.history);
        plan_forgetting(server).or((from < to).then_some(Step::Promote { from, to }))
    }

    fn plan_following(&self, server: &Server, upstream: &Upstream) -> Option<Step> {
        if server.upstream.is_some() && server.sample.is_some() {
            return (self.now >= server.streamed_at + RESURVEY_AFTER).then_some(Step::Detach);
        }
        if self.needs_clone() {
            return Some(self.run(JobKind::Survey));
        }
        if self.stored.data == (Data::Rewound { timeline: upstream.timeline }) {
            return (server.upstream.is_none() && server.detaching_since.is_none()).then_some(Step::Attach);
        }

        server.replay.end.as_ref()?;
        if !self.following.can_stream {
            return Some(self.run(JobKind::Survey));
        }
        plan_forgetting(server).or(Some(Step::Attach))
    }
}

/// A standby that has fetched a timeline's history aims for that timeline, even if it never got any of its WAL. It
/// would follow no sibling of it, and would record it as the parent of its own.
fn plan_forgetting(server: &Server) -> Option<Step> {
    let reached = &server.replay.end.as_ref()?.timeline;
    let own = timeline(&reached.history);
    (reached.newest_file > own).then_some(Step::ForgetTimelinesAbove(own))
}

fn plan_upkeep(server: &Server) -> Option<Step> {
    if server.sample.as_ref()?.has_clients && !server.is_open() {
        return Some(Step::TerminateClients);
    }

    // Postgres pauses when the primary has raised a limit. It exits when resumed, and starts with the new value.
    server.recovery()?.is_paused.then_some(Step::ResumeReplay)
}
