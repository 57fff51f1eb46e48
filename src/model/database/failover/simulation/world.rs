//! Three members, their network, clients and a leader, advanced in ticks of 100 ms.

use super::member::{Confirmation, Process, Server};
use crate::database::failover::{Decider, Inputs, REPORT_LIFETIME};
use crate::database::protocol::{Member, Report, Role};
use crate::database::roles::{Phase, Roles};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(100);
/// The leader's end of a link. The members have the numbers of their slots.
const LEADER: u32 = 0;

/// A broken invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// A member that admits clients as the newest primary lacks an acknowledged commit.
    LostCommit,
    /// A member acknowledged a commit after a later primary was chosen without it.
    TwoPrimaries,
    /// A replicated database acknowledged a commit that was on one disk.
    SingleCopy,
    /// A streaming standby has records that its primary does not have.
    ForeignHistory,
    /// The database did not become whole after all faults had ended.
    NoRecovery,
}

pub struct World {
    servers: [Server; 3],
    pub roles: Roles,
    pub elections: u32,
    pub acknowledged: Vec<(usize, u64)>,
    pub events: Vec<String>,
    /// Every committed version. Members receive them late, and a recovery may return to an earlier one.
    log: Vec<Roles>,
    incarnation: u64,
    members: u32,
    decider: Decider,
    reports: BTreeMap<u32, (Report, u64)>,
    /// Broken links, from and to.
    cuts: BTreeSet<(u32, u32)>,
    has_quorum: bool,
    draining: BTreeSet<u32>,
    /// Some member has acknowledged a commit synchronously, so none may do so alone.
    was_synchronous: bool,
    now: u64,
    last_id: u64,
    random: u64,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let server = |slot| Server { member: Member { slot, disk: slot }, ..Server::default() };
        Self {
            servers: [1, 2, 3].map(server),
            roles: Roles::default(),
            elections: 0,
            acknowledged: Vec::new(),
            events: Vec::new(),
            log: vec![Roles::default()],
            incarnation: 1,
            members: if seed.is_multiple_of(4) { 1 } else { 3 },
            decider: Decider::default(),
            reports: BTreeMap::new(),
            cuts: BTreeSet::new(),
            has_quorum: true,
            draining: BTreeSet::new(),
            was_synchronous: false,
            now: 0,
            last_id: 3,
            random: seed,
        }
    }

    /// SplitMix64, reduced to `0..bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    /// Returns whether the roles changed.
    pub fn tick(&mut self) -> Result<bool, Violation> {
        self.now += 1;
        for slot in 1..=self.members {
            if self.server(slot).runs() {
                self.supervise(slot);
                self.replicate(slot)?;
                self.serve(slot)?;
            }
        }
        Ok(self.has_quorum && self.lead())
    }

    pub fn server(&self, slot: u32) -> &Server {
        &self.servers[index(slot)]
    }

    pub fn is_whole(&self) -> bool {
        self.roles.phase == Phase::Serving
            && self.roles.incarnation == self.incarnation
            && self.inputs().working_standbys().len() == 2
    }

    pub fn inject_fault(&mut self) {
        let any = 1 + self.below(3) as u32;
        let slot = self.roles.primary.filter(|_| self.below(2) == 0).map_or(any, |primary| primary.slot);
        let other = (slot + 1 + self.below(3) as u32) % 4;
        let fault = self.below(16);
        self.events.push(format!("{}: fault {fault} on {slot} and {other}", self.now));

        let is_expendable = self.is_expendable(slot);
        let server = &mut self.servers[index(slot)];
        match fault {
            0 | 1 => (server.is_down, server.process) = (true, Process::default()),
            2 => server.process = Process::default(),
            3 => server.is_frozen = true,
            4 => (server.is_full, server.process) = (true, Process::default()),
            5 | 6 if is_expendable => {
                self.last_id += 1;
                *server = Server { member: Member { slot, disk: self.last_id as u32 }, ..Server::default() };
            }
            7 | 8 => self.cuts.extend((0..=3).flat_map(|other| [(slot, other), (other, slot)])),
            9 => self.cuts.extend([(slot, other), (other, slot)]),
            10 => self.cuts.extend([(slot, other)]),
            11 => self.cuts.extend([(other, slot)]),
            12 => self.has_quorum = false,
            13 => self.decider = Decider::default(),
            14 if self.below(2) == 0 => self.roles.successor = Some(any),
            14 => self.draining = [slot].into(),
            15 if self.roles.system_id.is_some() => self.recover(),
            _ => self.members = 3,
        }
    }

    /// Makes one member slow, or none. That is no fault, so it lasts through the others.
    pub fn choose_slow_member(&mut self) {
        let slow = self.below(4) as u32;
        self.servers.iter_mut().for_each(|server| server.is_slow = server.member.slot == slow);
    }

    /// Ends the faults of one member, or those of the leader.
    pub fn heal(&mut self, slot: u32) {
        self.events.push(format!("{}: healed {slot}", self.now));
        self.cuts.retain(|(from, to)| *from != slot && *to != slot);
        self.draining.remove(&slot);
        self.has_quorum = true;
        if slot != LEADER {
            let server = &mut self.servers[index(slot)];
            (server.is_down, server.is_frozen, server.is_full) = (false, false, false);
        }
    }

    pub fn heal_all(&mut self) {
        (0..=3).for_each(|slot| self.heal(slot));
        self.servers.iter_mut().for_each(|server| server.is_slow = false);
        self.members = 3;
    }

    /// Whether the database is designed to survive the loss of this disk: the other two are intact, and the
    /// standbys that count are all there.
    fn is_expendable(&self, slot: u32) -> bool {
        let exists = |member: &Member| self.server(member.slot).member == *member;
        let is_intact = |server: &Server| {
            server.stored.as_ref().is_some_and(|stored| stored.is_replicated)
                && server.data.as_ref().is_some_and(|data| data.wal.len() >= data.consistent_at)
        };
        let others = || self.servers.iter().filter(|server| server.member.slot != slot);
        let has_all = |server: &Server| {
            server.data.as_ref().is_some_and(|data| self.acknowledged.iter().all(|it| has(&data.wal, *it)))
        };

        let is_standby = self.roles.is_writable() && self.roles.primary.is_some_and(|it| it.slot != slot);
        let is_covered = self.roles.phase == Phase::Serving && self.roles.holders == self.roles.standbys;
        self.roles.incarnation == self.incarnation
            && others().all(is_intact)
            && others().any(has_all)
            && self.roles.holders.iter().chain(&self.roles.primary).all(exists)
            && (is_standby || is_covered)
    }

    /// `nodectl cluster recover` on a server whose log lacks the latest changes.
    fn recover(&mut self) {
        if self.servers.iter().any(|server| server.data.is_none()) || !self.roles.is_writable() {
            return;
        }
        let lost = self.below(12) as usize;
        let earlier = self.log.iter().rev().take(lost + 1).rfind(|roles| roles.system_id.is_some());
        self.roles = earlier.cloned().expect("the latest roles have a system id");
        self.log = vec![self.roles.clone()];
        self.incarnation += 1;
        self.decider = Decider::default();
        self.reports.clear();
    }

    fn reaches(&self, from: u32, to: u32) -> bool {
        !self.cuts.contains(&(from, to))
    }

    fn supervise(&mut self, slot: u32) {
        let lag = self.below(8).saturating_sub(5) as usize;
        let roles = &self.log[self.log.len().saturating_sub(1 + lag)];
        let directive = Some(roles.clone())
            .filter(|roles| roles.phase != Phase::Unassigned && roles.incarnation == self.incarnation);
        let (receives, converges) = (self.reaches(LEADER, slot) && self.below(3) > 0, self.below(3) > 0);
        let reports = self.reaches(slot, LEADER) && self.below(2) > 0;

        let server = &mut self.servers[index(slot)];
        if receives {
            server.receive(directive.as_ref());
        }
        if converges {
            server.converge(self.now);
        }
        if reports {
            self.reports.insert(slot, (server.report(self.now), self.now));
        }
    }

    /// A standby takes WAL from whatever runs as a primary in its upstream's slot, in any epoch.
    fn replicate(&mut self, slot: u32) -> Result<(), Violation> {
        let Some(Role::Standby { upstream }) = self.server(slot).role() else { return Ok(()) };
        let records = if self.server(slot).is_slow { self.below(10) / 9 } else { self.below(6) };
        let (records, now) = (records as usize, self.now);
        let (receives, confirms) = (self.reaches(upstream, slot), self.reaches(slot, upstream));
        let [standby, primary] =
            self.servers.get_disjoint_mut([index(slot), index(upstream)]).expect("no member follows itself");

        let is_sending = receives && primary.runs() && primary.process.applied.is_some();
        let Some(source) = primary.data.as_ref().filter(|data| data.is_primary && is_sending) else {
            return Ok(());
        };
        if !standby.follow(source, records) {
            return Ok(());
        }
        standby.process.heard_at = Some(now);
        let wal = standby.data.as_ref().map_or(&[][..], |data| &data.wal);
        if !source.wal.starts_with(wal) {
            return Err(Violation::ForeignHistory);
        }

        let (member, flushed) = (standby.member, wal.len());
        let confirmation =
            Confirmation { member, name: member.standby_name(standby.version()), flushed, at: now };
        if confirms {
            primary.process.standbys.retain(|known| known.member.slot != slot);
            primary.process.standbys.push(confirmation);
        }
        Ok(())
    }

    /// Clients write to every member that admits them, as if no proxy ever learned of a change.
    fn serve(&mut self, slot: u32) -> Result<(), Violation> {
        let writes = self.below(2) == 0;
        let server = &mut self.servers[index(slot)];
        let (Some(confirmed), Some(data)) = (server.confirmed(self.now), server.data.as_mut()) else {
            return Ok(());
        };
        if writes {
            self.last_id += 1;
            server.process.waiting.push((data.wal.len(), self.last_id));
            data.wal.push(self.last_id);
        }
        let done: Vec<_> =
            server.process.waiting.extract_if(.., |(position, _)| *position < confirmed).collect();

        let server = &self.servers[index(slot)];
        let wal = server.data.as_ref().map_or(&[][..], |data| &data.wal);
        let epoch = |server: &Server| (server.version().generation, server.version().epoch);
        let is_primary = |other: &&Server| matches!(other.role(), Some(Role::Primary { .. }));
        let later = || self.servers.iter().filter(is_primary).filter(|other| epoch(other) > epoch(server));
        let mut stored = self.servers.iter().filter_map(|other| Some(other.stored.as_ref()?.version));
        let is_newest = stored.all(|version| (version.generation, version.epoch) <= epoch(server));
        if is_newest && !self.acknowledged.iter().rev().take(50).all(|commit| has(wal, *commit)) {
            return Err(Violation::LostCommit);
        }

        for commit in &done {
            let holds = |other: &&Server| other.data.as_ref().is_some_and(|data| has(&data.wal, *commit));
            if !later().all(|other| holds(&other)) {
                return Err(Violation::TwoPrimaries);
            }
            let is_alone = server.process.applied.as_ref().is_some_and(|roles| !roles.is_replicated);
            if is_alone && self.was_synchronous {
                return Err(Violation::SingleCopy);
            }
            self.was_synchronous |= !is_alone;
        }
        self.acknowledged.extend(done);
        Ok(())
    }

    fn inputs(&self) -> Inputs {
        let is_fresh = |at: u64| TICK * ((self.now - at) as u32) < REPORT_LIFETIME;
        let fresh = self.reports.iter().filter(|(_, (_, at))| is_fresh(*at));
        Inputs {
            roles: self.roles.clone(),
            reports: fresh.map(|(slot, (report, _))| (*slot, report.clone())).collect(),
            members: self.members,
            incarnation: self.incarnation,
            draining: self.draining.clone(),
            now: TICK * self.now as u32,
            ..Inputs::default()
        }
    }

    fn lead(&mut self) -> bool {
        let inputs = self.inputs();
        // A proposal can fail.
        let Some(decision) = self.decider.decide(&inputs).filter(|_| self.below(5) > 0) else { return false };

        let Roles { phase, version, primary, holders, floor, .. } = &decision.roles;
        let event = decision.event.unwrap_or_default();
        self.events
            .push(format!("{}: {phase:?} {version:?} {primary:?} {holders:?} {floor} {event}", self.now));
        self.elections += u32::from(*phase == Phase::Promoting && self.roles.phase != Phase::Promoting);
        self.roles = decision.roles;
        self.log.push(self.roles.clone());
        true
    }
}

pub fn has(wal: &[u64], (position, id): (usize, u64)) -> bool {
    wal.get(position) == Some(&id)
}

fn index(slot: u32) -> usize {
    slot as usize - 1
}
