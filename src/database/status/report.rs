//! Describes the member to the leader.

use super::sample::{Sender, timeline};
use super::{FAILED_AFTER_EXITS, JobKind, Server, Status};
use crate::stored::Data;
use nodectl_model::database::parameters::{Effect, Progress};
use nodectl_model::database::protocol::{Member, Report, Role, StandbyProgress, State};
use std::time::Duration;

/// A Postgres that has not answered for this long is reported as failed.
const SILENCE_MAX: Duration = Duration::from_secs(3);

impl Status {
    pub fn report(&self, with_roles: bool) -> Report {
        let server = self.server.as_ref().filter(|_| self.stored.data == Data::Intact);
        Report {
            member: self.member(),
            applied: self.applied,
            state: self.state(),
            system_id: self.stored.system_id,
            history: server.map(|server| server.history.clone()).unwrap_or_default(),
            position: server.map(|server| server.position).unwrap_or_default(),
            standbys: server.map(|server| self.standbys(server)).unwrap_or_default(),
            roles: self.stored.roles.clone().filter(|_| with_roles),
            problem: self.explain(),
            is_leaving: false,
            is_disk_full: self.is_disk_full(),
            parameters: Some(self.parameters_progress()),
            usage: self.usage.clone(),
            ..Report::default()
        }
    }

    pub(super) fn parameters_progress(&self) -> Progress {
        let (keeper, stored) = (&self.parameters, &self.stored.parameters);
        let undone = keeper.undone.clone();
        if let Some(refusal) = &keeper.refusal {
            let effect = Effect::Refused(refusal.reason.clone());
            return Progress { revision: refusal.revision, effect, altered: None, undone };
        }

        let running = self.server.as_ref().filter(|server| server.stop.is_none() && server.sample.is_some());
        let effect = match running {
            Some(server) if server.needs_restart => Effect::NeedsRestart,
            Some(_) => Effect::Loaded,
            None if self.exits >= FAILED_AFTER_EXITS && !self.is_disk_full() => {
                Effect::Refused(format!("Postgres did not start on member {}; see its log", self.slot))
            }
            None => Effect::Unknown,
        };
        let is_altered = running.is_some() && keeper.values != stored.values;
        Progress {
            revision: stored.number,
            effect,
            altered: is_altered.then(|| keeper.values.clone()),
            undone,
        }
    }

    pub fn state(&self) -> State {
        let job = self.job.as_ref().map(|job| job.kind);
        match self.stored.data {
            _ if matches!(job, Some(JobKind::Initialize | JobKind::TryRewind | JobKind::Clone)) => {
                State::Copying
            }
            Data::Absent => State::Empty,
            Data::Cloned | Data::Rewound { .. } | Data::Damaged => State::Copying,
            Data::Intact => match self.server.as_ref().and_then(|server| self.state_of(server)) {
                Some(state) => state,
                None if self.exits >= FAILED_AFTER_EXITS => State::Failed,
                None => State::Starting,
            },
        }
    }

    pub fn is_in_role(&self) -> bool {
        match (self.role(), self.state()) {
            (Role::Fenced | Role::SteppingDown, State::Fenced | State::Empty) => true,
            (Role::Seed, State::Primary { .. }) => true,
            (Role::Primary { .. }, State::Primary { is_open }) => is_open,
            (Role::Standby { .. }, State::Standby { is_streaming }) => is_streaming,
            _ => false,
        }
    }

    /// The role and the state, for the log.
    pub fn describe(&self) -> String {
        let role = match self.role() {
            Role::Fenced => "fenced".to_owned(),
            Role::Seed => "first member".to_owned(),
            Role::Primary { timeline, .. } => format!("primary on timeline {timeline}"),
            Role::SteppingDown => "stepping down".to_owned(),
            Role::Standby { upstream } => format!("standby of member {upstream}"),
        };
        let state = match self.state() {
            State::Empty => "has no data",
            State::Copying => "preparing its data",
            State::Starting => "starting or stopping",
            State::Fenced => "has replayed all its WAL",
            State::Standby { is_streaming: true } => "streaming",
            State::Standby { is_streaming: false } => "not streaming",
            State::Primary { is_open: true } => "open to clients",
            State::Primary { is_open: false } => "closed to clients",
            State::Failed => "failed",
        };

        format!("epoch {}, {role}: {state}", self.version().epoch)
    }

    /// `None` while it starts or stops.
    fn state_of(&self, server: &Server) -> Option<State> {
        if server.stop.is_some() || server.sample.is_none() {
            return None;
        }
        if server.silence(self.now) >= SILENCE_MAX {
            return Some(State::Failed);
        }

        match (server.is_standby, self.role()) {
            (true, Role::Standby { .. }) => Some(State::Standby { is_streaming: server.is_streaming }),
            (true, Role::Fenced | Role::SteppingDown) if server.replay.end.is_some() => Some(State::Fenced),
            (false, _) if server.is_provisioned => Some(State::Primary { is_open: server.is_open() }),
            _ => Some(State::Starting),
        }
    }

    fn standbys(&self, server: &Server) -> Vec<StandbyProgress> {
        let progress = |sender: &Sender| {
            server.gate.heard_at(sender, self.now)?;
            let member = Member::of_standby_name(&sender.name, self.version())?;
            Some(StandbyProgress { member, flushed: sender.flushed })
        };

        server.primary().iter().flat_map(|primary| &primary.senders).filter_map(progress).collect()
    }

    fn explain(&self) -> String {
        let reached = self.server.as_ref().map_or(0, |server| timeline(&server.history));
        match (self.stored.data, self.role()) {
            _ if self.is_disk_full() => "its disk is full".to_owned(),
            _ if !self.problem.is_empty() => self.problem.clone(),
            _ if self.state() == State::Failed => "Postgres does not answer".to_owned(),
            (Data::Absent, Role::Seed) if self.job.is_none() && self.recorded_system_id().is_some() => {
                "its data is missing".to_owned()
            }
            (Data::Damaged | Data::Rewound { .. }, Role::Fenced) if self.job.is_none() => {
                "its rewind is unfinished, and needs a primary".to_owned()
            }
            (_, Role::Primary { timeline, .. }) if reached > timeline => {
                format!("its data is on timeline {reached}, beyond the assigned timeline {timeline}")
            }
            _ => String::new(),
        }
    }
}
