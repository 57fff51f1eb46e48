//! A model of Postgres and its supervisor: a WAL of unique records, timelines, and the roles that it stores.

use crate::database::protocol::{
    Commits, Fork, Lsn, Member, Report, Role, StandbyProgress, State, Version, has_diverged, shared_position,
};
use crate::database::roles::Roles;

pub const SYSTEM_ID: u64 = 42;
/// Clients and the supervisor give up on a peer after three seconds.
pub const TIMEOUT_TICKS: u64 = 30;
const CLONE_LAG: usize = 30;

/// The contents of a data directory.
#[derive(Clone, Debug, Default)]
pub struct Data {
    pub wal: Vec<u64>,
    pub history: Vec<Fork>,
    pub is_primary: bool,
    /// After a rewind, the data is inconsistent until its WAL reaches this length.
    pub consistent_at: usize,
}

/// The state that a crash loses.
#[derive(Clone, Debug, Default)]
pub struct Process {
    /// The roles that Postgres is configured for; `None` while it is down.
    pub applied: Option<Roles>,
    /// Until this tick, it replays its WAL and understates its position.
    pub replays_until: u64,
    /// The tick at which a standby last heard from its upstream.
    pub heard_at: Option<u64>,
    pub standbys: Vec<Confirmation>,
    /// The WAL length at the start or promotion, which a standby must have before clients are admitted.
    pub inherited: usize,
    /// Commits that wait for a standby, with their positions.
    pub waiting: Vec<(usize, u64)>,
    pub wants_roles: bool,
}

/// A standby's last message to a primary.
#[derive(Clone, Debug)]
pub struct Confirmation {
    pub member: Member,
    /// Its `application_name`.
    pub name: String,
    pub flushed: usize,
    pub at: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub member: Member,
    pub stored: Option<Roles>,
    pub data: Option<Data>,
    pub process: Process,
    pub is_down: bool,
    pub is_frozen: bool,
    pub is_full: bool,
    /// As a standby, it stays connected but falls behind.
    pub is_slow: bool,
}

impl Data {
    pub fn end(&self) -> Lsn {
        Lsn(self.wal.len() as u64)
    }

    pub fn has_diverged(&self, recorded: &[Fork]) -> bool {
        has_diverged(&self.history, self.end(), recorded)
    }
}

impl Server {
    pub fn runs(&self) -> bool {
        !self.is_down && !self.is_frozen
    }

    pub fn role(&self) -> Option<Role> {
        self.process.applied.as_ref().map(|roles| roles.role_of(self.member))
    }

    pub fn version(&self) -> Version {
        self.process.applied.as_ref().map(|roles| roles.version).unwrap_or_default()
    }

    pub fn receive(&mut self, directive: Option<&Roles>) {
        self.process.wants_roles = directive.is_none();
        let is_newer =
            |roles: &&Roles| self.stored.as_ref().is_none_or(|stored| roles.version > stored.version);
        if let Some(roles) = directive.filter(is_newer).filter(|_| !self.is_full) {
            self.stored = Some(roles.clone());
        }
    }

    /// Puts the stored roles into effect.
    pub fn converge(&mut self, now: u64) {
        let Some(roles) = self.stored.clone().filter(|_| !self.is_full) else { return };
        let is_starting = self.process.applied.is_none();
        if is_starting {
            self.process.replays_until = now + 5;
        }

        let role = roles.role_of(self.member);
        if role == Role::Seed && self.data.is_none() {
            let history = vec![Fork { timeline: 1, start: Lsn(0) }];
            self.data = Some(Data { wal: vec![0], history, is_primary: true, consistent_at: 0 });
        }
        match (role, &mut self.data) {
            (Role::Primary { timeline, .. }, Some(data)) => {
                if data.history.last().is_some_and(|fork| fork.timeline != timeline) {
                    data.history.push(Fork { timeline, start: data.end() });
                    // The end-of-recovery record, which differs between any two promotions.
                    data.wal.push(u64::MAX - now * 4 - u64::from(self.member.slot));
                }
                if is_starting || !data.is_primary {
                    self.process.inherited = data.wal.len();
                }
                data.is_primary = true;
            }
            (Role::Seed, _) | (_, None) => {}
            (_, Some(data)) => {
                data.is_primary = false;
                self.process.waiting.clear();
                self.process.standbys.clear();
            }
        }

        if roles.version.epoch != self.version().epoch {
            self.process.heard_at = None;
        }
        self.process.applied = Some(roles);
    }

    /// The position up to which commits are acknowledged now; `None` if the member admits no clients.
    pub fn confirmed(&self, now: u64) -> Option<usize> {
        let Role::Primary { commits, .. } = self.role()? else { return None };
        let listed = match commits {
            Commits::Refused => return None,
            Commits::Alone => return self.data.as_ref().map(|data| data.wal.len()),
            Commits::AnyOf(listed) => listed,
        };

        let is_listed =
            |it: &&Confirmation| listed.iter().any(|one| one.standby_name(self.version()) == it.name);
        let flushed = self.streaming(now).filter(is_listed).map(|standby| standby.flushed).max();
        flushed.filter(|flushed| *flushed >= self.process.inherited)
    }

    pub fn report(&self, now: u64) -> Report {
        let is_replaying = now < self.process.replays_until;
        let state = match (&self.data, self.role()) {
            (None, _) => State::Empty,
            (Some(data), _) if data.wal.len() < data.consistent_at => State::Copying,
            (Some(_), None) if self.is_full => State::Failed,
            (Some(_), None) => State::Starting,
            (Some(data), _) if data.is_primary => State::Primary { is_open: self.confirmed(now).is_some() },
            (Some(_), Some(Role::Standby { .. })) => State::Standby {
                is_streaming: self.process.heard_at.is_some_and(|at| now < at + TIMEOUT_TICKS),
            },
            (Some(_), _) if is_replaying => State::Starting,
            (Some(_), _) => State::Fenced,
        };

        let end = self.data.as_ref().map_or(0, |data| data.end().0);
        let is_understated = is_replaying && !matches!(state, State::Primary { .. });
        let in_epoch = self.streaming(now).filter(|it| it.name == it.member.standby_name(self.version()));
        Report {
            member: self.member,
            applied: self.version(),
            state,
            system_id: self.data.as_ref().map(|_| SYSTEM_ID),
            history: self.data.as_ref().map(|data| data.history.clone()).unwrap_or_default(),
            position: Lsn(if is_understated { end / 2 } else { end }),
            standbys: in_epoch
                .map(|it| StandbyProgress { member: it.member, flushed: Lsn(it.flushed as u64) })
                .collect(),
            roles: self.stored.clone().filter(|_| self.process.wants_roles),
            ..Report::default()
        }
    }

    /// Copies up to `records` of WAL from `source`, after a clone or a rewind if necessary. Returns whether it is
    /// streaming. Like Postgres, it compares only timelines, never the records.
    pub fn follow(&mut self, source: &Data, records: usize) -> bool {
        let Some(recorded) = self.process.applied.as_ref().map(|roles| &roles.history) else { return false };
        let is_recorded = source.history.last() == recorded.last();
        let Some(data) = self.data.as_mut() else {
            // The primary goes on writing while it is cloned.
            let wal = source.wal[..source.wal.len().saturating_sub(CLONE_LAG).max(1)].to_vec();
            let history = timelines_until(&source.history, wal.len());
            self.data = is_recorded.then_some(Data { wal, history, ..Data::default() });
            return false;
        };

        if data.has_diverged(&source.history) {
            if is_recorded && data.has_diverged(recorded) {
                let shared = shared_position(&data.history, data.end(), recorded);
                data.wal.truncate(shared.unwrap_or_default().0 as usize);
                data.history = timelines_until(&source.history, data.wal.len());
                data.consistent_at = source.wal.len();
            }
            return false;
        }

        data.wal.extend(source.wal.iter().skip(data.wal.len()).take(records));
        data.history = timelines_until(&source.history, data.wal.len());
        true
    }

    fn streaming(&self, now: u64) -> impl Iterator<Item = &Confirmation> {
        self.process.standbys.iter().filter(move |standby| now < standby.at + TIMEOUT_TICKS)
    }
}

fn timelines_until(history: &[Fork], length: usize) -> Vec<Fork> {
    history.iter().copied().filter(|fork| fork.start.0 < length.max(1) as u64).collect()
}
