//! The state of a Valkey member, its next step and its report. Pure.
//!
//! ```text
//!                 Promote ──► Leading ── Pause ──► Pausing
//!  start ──► Detached ◄──────────┴──── Fence ────────┘
//!                 Follow ───► Following ── Fence ──► Detached
//! ```
//! Valkey forgets its replication offset when it restarts, so the [`Record`] has a position that the data has at
//! least reached. A member never resumes as the primary: only an election shows that no other member has more.

use super::info::{Info, Link};
use nodectl_model::database::protocol::{
    Commits, Fork, Lsn, Member, Report, Role, StandbyProgress, State, Version, has_diverged,
};
use nodectl_model::database::roles::{Phase, Roles};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// A primary refuses writes once the oldest that no standby has acknowledged is this old.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(2);
/// Several times as many as the samples of that time.
const UNACKNOWLEDGED_ENTRIES_MAX: usize = 1000;
/// A primary pings its standbys once a second.
const PRIMARY_SILENCE_MAX: Duration = Duration::from_millis(1500);
/// A slow command blocks the whole server. This long, it counts as a failure.
const FAILED_AFTER: Duration = Duration::from_secs(5);
/// A server that cannot even be fenced is then killed.
const HUNG_AFTER: Duration = Duration::from_secs(60);
/// The wait of a primary that steps down for a standby that is behind.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(5);
/// When all members stop together, the standbys stay for the primary's last writes.
const STANDBY_LINGER: Duration = Duration::from_secs(1);
/// As many as the roles keep.
const FORKS_KEPT: usize = 100;

/// The member's durable record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// See `Member::disk`.
    pub disk: u32,
    /// `None` until it has the data of a database.
    pub system_id: Option<u64>,
    pub history: Vec<Fork>,
    pub position: Lsn,
    /// It may have taken writes beyond `position` as a primary.
    pub may_have_more: bool,
    pub roles: Option<Roles>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Promote(Term),
    Follow {
        slot: u32,
        term: Term,
    },
    /// Sets the condition for writes.
    Admit(Writes),
    /// Holds all writes, so that the standbys can catch up.
    Pause,
    Fence,
    Stop,
    Kill,
}

/// The time of one primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Term {
    pub generation: u64,
    pub timeline: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writes {
    Refused,
    /// While a standby is connected. Valkey itself notices the loss of the last one, even if the supervisor hangs.
    WithStandby,
    Alone,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Detached,
    Following(Term),
    Leading(Term, Writes),
    Pausing(Duration),
}

#[derive(Debug, Default)]
pub(super) struct Status {
    pub record: Record,
    pub now: Duration,
    pub terminated_at: Option<Duration>,
    slot: u32,
    /// The cluster has confirmed the stored roles since the start. Those of a restored disk may be long past.
    is_directed: bool,
    mode: Mode,
    /// The latest sample, unless a step has followed it.
    info: Option<Info>,
    sampled_at: Option<Duration>,
    /// The id of the stream at the latest sample, and when its offset last rose.
    stream: String,
    advanced_at: Duration,
    /// Turns the offset into the position. `None` after a start, until the member leads or has taken a stream.
    offset_base: Option<u64>,
    /// The roles under which it last began to follow. They describe the next stream that it takes.
    offer: Option<Roles>,
    /// It has taken another stream, whose data may not be on its disk yet.
    is_switching: bool,
    /// On a primary: the positions that no standby has acknowledged yet, with the times that they were first seen.
    unacknowledged: VecDeque<(Lsn, Duration)>,
}

impl Status {
    pub fn new(slot: u32, record: Record) -> Self {
        Self { slot, record, ..Self::default() }
    }

    pub fn member(&self) -> Member {
        Member { slot: self.slot, disk: self.record.disk }
    }

    pub fn version(&self) -> Version {
        self.record.roles.as_ref().map(|roles| roles.version).unwrap_or_default()
    }

    pub fn is_following(&self) -> bool {
        matches!(self.mode, Mode::Following(_))
    }

    /// The record must be saved before the next step or report.
    pub fn direct(&mut self, roles: &Roles) {
        self.is_directed |= roles.version >= self.version();
        if roles.version > self.version() {
            self.record.roles = Some(roles.clone());
        }
    }

    pub fn observe(&mut self, info: Info) {
        self.sampled_at = Some(self.now);
        if !info.is_loading && !info.lacks_log {
            self.note_stream(&info);
        }
        self.info = Some(info);

        if matches!(self.mode, Mode::Leading(..)) {
            let position = self.record.position;
            let is_new = self.unacknowledged.back().is_none_or(|(last, _)| *last < position);
            if is_new && self.unacknowledged.len() < UNACKNOWLEDGED_ENTRIES_MAX {
                self.unacknowledged.push_back((position, self.now));
            }
            let acknowledged = self.acknowledged().unwrap_or(position);
            self.unacknowledged.retain(|(end, _)| *end > acknowledged);
        }
    }

    pub fn decide(&self) -> Option<Step> {
        let role = self.role();
        let silence = self.silence();
        if silence >= HUNG_AFTER && !matches!(role, Role::Primary { .. }) {
            return Some(Step::Kill);
        }
        let Some(info) = self.info.as_ref().filter(|info| !info.is_loading && silence.is_zero()) else {
            let has_waited = self.terminated_at.is_some_and(|at| self.now >= at + CATCH_UP_PATIENCE);
            return has_waited.then_some(Step::Stop);
        };

        if info.lacks_log && info.link == Link::Detached {
            // A restart returns it to the data of its record.
            return Some(Step::Kill);
        }

        let is_expected_link = match self.mode {
            Mode::Detached => info.link == Link::Detached,
            Mode::Following(_) => !matches!(info.link, Link::Detached | Link::None),
            Mode::Leading(..) | Mode::Pausing(_) => info.link == Link::None,
        };
        if !is_expected_link {
            return Some(Step::Fence);
        }

        match self.mode {
            Mode::Detached if self.terminated_at.is_some() => Some(Step::Stop),
            Mode::Detached => self.plan_promotion().or_else(|| self.plan_following()),
            Mode::Following(term) => {
                let is_wanted = matches!(role, Role::Standby { .. }) && Some(term) == self.term();
                let lingers = |at: Duration| info.link == Link::Streaming && self.now < at + STANDBY_LINGER;
                (!is_wanted || self.terminated_at.is_some_and(|at| !lingers(at))).then_some(Step::Fence)
            }
            Mode::Leading(term, _) if Some(term) != self.term() => Some(Step::Fence),
            Mode::Leading(_, present) => match role {
                Role::Fenced | Role::Standby { .. } => Some(Step::Fence),
                Role::SteppingDown => Some(Step::Pause),
                _ if self.terminated_at.is_some() => Some(Step::Pause),
                Role::Seed => None,
                Role::Primary { commits, .. } => {
                    let writes = self.writes(&commits);
                    (writes != present).then_some(Step::Admit(writes))
                }
            },
            Mode::Pausing(since) => {
                let is_caught_up = self.standbys().iter().all(|it| it.flushed >= self.record.position);
                (is_caught_up || self.now >= since + CATCH_UP_PATIENCE).then_some(Step::Fence)
            }
        }
    }

    /// Call before a step, which may take effect although it fails.
    pub fn begin(&mut self, step: Step) {
        match step {
            Step::Promote(_) => self.offer = None,
            Step::Follow { .. } => self.offer.clone_from(&self.record.roles),
            _ => {}
        }
    }

    /// Call after a step, whether it `has_succeeded` or not.
    pub fn end(&mut self, step: Step, has_succeeded: bool) {
        let Some(info) = self.info.take() else { return };
        if !has_succeeded {
            return;
        }
        match (step, self.mode) {
            (Step::Promote(term), _) => self.promote(term, info.offset),
            (Step::Follow { term, .. }, _) => self.mode = Mode::Following(term),
            (Step::Admit(writes), Mode::Leading(term, _)) => self.mode = Mode::Leading(term, writes),
            (Step::Pause, _) => self.mode = Mode::Pausing(self.now),
            (Step::Fence, _) => self.mode = Mode::Detached,
            (Step::Admit(_) | Step::Stop | Step::Kill, _) => {}
        }
    }

    pub fn report(&self, with_roles: bool) -> Report {
        let has_own_writes = self.has_own_writes();
        let problem = match self.state() {
            State::Failed => "Valkey does not answer",
            _ if has_own_writes => {
                "it may have writes that the primary lacks, so its volume goes to the trash"
            }
            _ => "",
        };
        Report {
            member: self.member(),
            applied: self.version(),
            state: self.state(),
            system_id: self.record.system_id,
            history: self.record.history.clone(),
            position: self.record.position,
            standbys: self.standbys(),
            roles: if with_roles { self.record.roles.clone() } else { None },
            problem: problem.to_owned(),
            offset_base: self.offset_base.unwrap_or(0),
            has_own_writes,
            ..Report::default()
        }
    }

    pub fn state(&self) -> State {
        if self.silence() >= FAILED_AFTER {
            return State::Failed;
        }
        match self.mode {
            Mode::Leading(_, writes) => return State::Primary { is_open: writes != Writes::Refused },
            Mode::Pausing(_) => return State::Primary { is_open: false },
            Mode::Detached | Mode::Following(_) => {}
        }

        let Some(info) = &self.info else { return State::Starting };
        let is_copying =
            info.link == Link::Copying || info.lacks_log || (info.is_loading && self.offer.is_some());
        if is_copying || self.is_switching {
            State::Copying
        } else if info.is_loading || info.link == Link::None {
            State::Starting
        } else if self.record.system_id.is_none() {
            State::Empty
        } else if self.is_following() {
            let is_heard = self.now < self.advanced_at + PRIMARY_SILENCE_MAX;
            State::Standby { is_streaming: info.link == Link::Streaming && is_heard }
        } else if info.link == Link::Detached && self.plan_promotion().is_none() {
            State::Fenced
        } else {
            State::Starting
        }
    }

    fn role(&self) -> Role {
        match &self.record.roles {
            Some(roles) if self.is_directed => roles.role_of(self.member()),
            _ => Role::Fenced,
        }
    }

    /// That of the primary in the stored roles.
    fn term(&self) -> Option<Term> {
        let roles = self.record.roles.as_ref()?;
        let timeline = if roles.phase == Phase::Creating { 1 } else { roles.last_timeline };
        Some(Term { generation: roles.version.generation, timeline })
    }

    /// Zero until the first answer, because a server may take long to start.
    fn silence(&self) -> Duration {
        self.sampled_at.map_or(Duration::ZERO, |at| self.now.saturating_sub(at))
    }

    /// Keeps the record's position and history those of the data.
    fn note_stream(&mut self, info: &Info) {
        if let Some(offer) = &self.offer {
            let is_taken = self.offset_base == Some(offer.offset_base)
                && self.record.system_id == offer.system_id
                && self.record.history == offer.history;
            self.is_switching |= info.stream != self.stream || (info.link == Link::Streaming && !is_taken);

            if self.is_switching && !info.is_rewriting {
                self.is_switching = false;
                self.offset_base = Some(offer.offset_base);
                self.record.system_id = offer.system_id;
                self.record.history.clone_from(&offer.history);
                self.record.may_have_more = false;
            }
        }
        self.stream.clone_from(&info.stream);

        let Some(base) = self.offset_base else { return };
        if self.is_switching {
            return;
        }
        let position = Lsn(base.wrapping_add(info.offset));
        if position != self.record.position {
            self.advanced_at = self.now;
        }
        self.record.position = position;
        self.record.may_have_more &= info.link == Link::None;
    }

    fn plan_promotion(&self) -> Option<Step> {
        let roles = self.record.roles.as_ref()?;
        let is_due = match self.role() {
            Role::Seed => true,
            Role::Primary { timeline, .. } => {
                let is_ahead = self.record.history.last().is_some_and(|fork| fork.timeline < timeline);
                roles.phase == Phase::Promoting && is_ahead && !self.is_switching
            }
            _ => false,
        };
        is_due.then_some(Step::Promote(self.term()?))
    }

    fn plan_following(&self) -> Option<Step> {
        let Role::Standby { upstream } = self.role() else { return None };
        let may_follow = !self.has_own_writes() && !self.is_switching;
        may_follow.then_some(Step::Follow { slot: upstream, term: self.term()? })
    }

    fn promote(&mut self, term: Term, offset: u64) {
        let record = &mut self.record;
        if record.roles.as_ref().is_some_and(|roles| roles.phase == Phase::Creating) {
            // The same after a restart of the seed, and unlike that of any earlier data.
            record.system_id = Some(term.generation);
            record.history.clear();
            record.position = Lsn(0);
        }
        record.history.push(Fork { timeline: term.timeline, start: record.position });
        let excess = record.history.len().saturating_sub(FORKS_KEPT);
        record.history.drain(..excess);
        record.may_have_more = true;

        self.offset_base = Some(record.position.0.wrapping_sub(offset));
        self.is_switching = false;
        self.unacknowledged.clear();
        self.mode = Mode::Leading(term, Writes::Refused);
    }

    /// Whether a copy from the primary could erase an acknowledged write.
    fn has_own_writes(&self) -> bool {
        let record = &self.record;
        let is_waiting = self.mode == Mode::Detached && matches!(self.role(), Role::Standby { .. });
        let Some(roles) = &record.roles else { return false };
        if !is_waiting || record.system_id.is_none() || self.info.is_none() || self.is_switching {
            return false;
        }
        record.may_have_more
            || record.system_id != roles.system_id
            || has_diverged(&record.history, record.position, &roles.history)
    }

    fn standbys(&self) -> Vec<StandbyProgress> {
        let Some((info, base)) = self.info.as_ref().zip(self.offset_base) else { return Vec::new() };
        let progress = |(name, offset): (&String, &u64)| {
            let member = Member::of_standby_name(name, self.version())?;
            // A standby that has only just connected counts as being at offset zero.
            let behind = info.offset.saturating_sub(*offset);
            let flushed = Lsn(base.wrapping_add(info.offset).saturating_sub(behind));
            Some(StandbyProgress { member, flushed })
        };
        info.standbys.iter().filter_map(progress).collect()
    }

    /// The furthest position of a standby that the roles count on; `None` if writes need no standby.
    fn acknowledged(&self) -> Option<Lsn> {
        let Role::Primary { commits: Commits::AnyOf(listed), .. } = self.role() else { return None };
        let standbys = self.standbys().into_iter().filter(|standby| listed.contains(&standby.member));
        Some(standbys.map(|standby| standby.flushed).max().unwrap_or_default())
    }

    fn writes(&self, commits: &Commits) -> Writes {
        let listed = match commits {
            Commits::Refused => return Writes::Refused,
            Commits::Alone => return Writes::Alone,
            Commits::AnyOf(listed) => listed,
        };
        let has_standby = self.standbys().iter().any(|standby| listed.contains(&standby.member));
        let is_late = self.unacknowledged.front().is_some_and(|(_, at)| self.now >= *at + UNACKNOWLEDGED_MAX);
        if has_standby && !is_late { Writes::WithStandby } else { Writes::Refused }
    }
}
