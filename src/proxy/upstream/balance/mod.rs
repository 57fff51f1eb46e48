//! Load balancing: selects a backend for a request. Pure; randomness is an argument.
//!
//! ```text
//! shares? ─► the release whose turn it is ─┐
//!                                          ├─► this zone: the least loaded ─► new? a shorter wait elsewhere? ─► another
//! none ────► all releases alike ───────────┘        (none will do: other zones)
//! ```
//! Zones are preferred within a release only, so that its share holds wherever its instances are.
//! A backend on this node and one on another of the same zone differ by their load alone; at the
//! same load the one that costs no hop is taken.

use super::backend::{Backend, Key};
use super::health::{Record, WARM};
use super::load;
use crate::tick;
use nodectl_model::ids::{InstanceId, ReleaseNumber};
use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The most backends of a tier that one pick compares, so that large services cost no more.
const COMPARED_MAX: usize = 8;
/// One in this many backends may be ejected for failures, and always at least one.
const LEFT_OUT_PART: usize = 3;
/// Maximum initial offset into the round-robin sequence. Shares are small numbers, usually summing to 100;
/// with larger ones, workers start closer together.
const MAX_PHASE: u64 = 10_000;

/// The backends of a service, grouped for selection.
#[derive(Debug)]
pub struct Balance {
    /// Either one group for all backends, or one per release with a share (largest first) followed by one for
    /// the rest. The rest get no traffic while an earlier group has an open backend.
    groups: Vec<Group>,
    shared: usize,
    count: usize,
    pub has_several_releases: bool,
}

/// Backends that receive one traffic share together.
#[derive(Debug)]
struct Group {
    release: Option<ReleaseNumber>,
    share: i64,
    /// The current weight in smooth weighted round-robin, as in nginx.
    owed: Cell<i64>,
    near: Tier,
    far: Tier,
}

/// The backends in this zone, or those in all other zones.
#[derive(Debug, Default)]
struct Tier(Vec<Rc<Backend>>);

/// The release chosen for a request. It is drawn once and kept across retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drawn(usize);

impl Balance {
    /// Each backend comes with whether it is in this zone. `phase` is random, so that workers start at
    /// different turns and their combined split is accurate too.
    pub fn new(
        backends: Vec<(Rc<Backend>, bool)>,
        shares: &BTreeMap<ReleaseNumber, u32>,
        phase: impl FnOnce() -> u64,
    ) -> Self {
        let count = backends.len();
        let has_several_releases = backends.windows(2).any(|pair| pair[0].0.release != pair[1].0.release);
        let mut shares: Vec<(ReleaseNumber, i64)> = shares
            .iter()
            .filter(|(_, share)| **share > 0)
            .map(|(of, share)| (*of, (*share).into()))
            .collect();
        if shares.is_empty() {
            return Self {
                groups: vec![Group::new(None, 1, backends)],
                shared: 1,
                count,
                has_several_releases,
            };
        }
        shares.sort_by_key(|(release, share)| (-share, *release));

        let divisor = shares.iter().fold(0, |divisor, (_, share)| greatest_common_divisor(divisor, *share));
        let mut rest = backends;
        let mut groups = Vec::with_capacity(shares.len() + 1);
        for (release, share) in shares {
            let (own, others) = rest.into_iter().partition(|(backend, _)| backend.release == release);
            rest = others;
            groups.push(Group::new(Some(release), share / divisor, own));
        }

        let shared = groups.len();
        groups.push(Group::new(None, 0, rest));
        let balance = Self { groups, shared, count, has_several_releases };
        balance.begin_at(phase());

        balance
    }

    /// A balancer for a single backend that was chosen elsewhere.
    pub fn of_one(backend: Rc<Backend>) -> Self {
        Self {
            groups: vec![Group::new(None, 1, vec![(backend, true)])],
            shared: 1,
            count: 1,
            has_several_releases: false,
        }
    }

    /// A balancer that treats these backends alike.
    pub fn of(backends: Vec<Rc<Backend>>) -> Self {
        Self::new(backends.into_iter().map(|backend| (backend, true)).collect(), &BTreeMap::new(), || 0)
    }

    /// The backends whose release has a share of the traffic.
    pub fn with_share(&self) -> impl Iterator<Item = &Rc<Backend>> {
        self.groups[..self.shared].iter().flat_map(Group::iter)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Rc<Backend>> {
        self.groups.iter().flat_map(Group::iter)
    }

    /// Whether traffic is split between releases.
    pub fn is_split(&self) -> bool {
        self.shared > 1
    }

    /// Whether any eligible backend is healthy.
    pub fn is_good(&self) -> bool {
        self.has_other(&[])
    }

    /// Whether any eligible backend outside `tried` is healthy.
    pub fn has_other(&self, tried: &[Key]) -> bool {
        self.eligible().iter().any(|group| group.has_good(tried))
    }

    /// Chooses the release for a request, preferring `wanted`, which served this client before.
    pub fn draw(&self, wanted: Option<ReleaseNumber>) -> Drawn {
        if self.shared < 2 {
            return Drawn(0);
        }

        let groups = &self.groups[..self.shared];
        if wanted.is_some()
            && let Some(at) = groups.iter().position(|group| group.release == wanted)
            && groups[at].has_good(&[])
        {
            return Drawn(at);
        }

        // A release without a healthy backend is skipped, and the others split its share.
        Drawn(next_turn(groups, |group| group.has_good(&[])).unwrap_or(0))
    }

    /// The release that was drawn; `None` if all are treated alike.
    pub fn release(&self, drawn: Drawn) -> Option<ReleaseNumber> {
        self.groups[drawn.0].release
    }

    /// Returns the instance that a sticky cookie names, if it is healthy and its release receives traffic.
    pub fn pinned(&self, instance: InstanceId, tried: &[Key]) -> Option<Rc<Backend>> {
        let mut eligible = self.eligible().iter().flat_map(Group::iter);
        eligible
            .find(|backend| backend.key.0 == instance && backend.is_good() && !tried.contains(&backend.key))
            .cloned()
    }

    /// Picks a backend for one attempt. Recently failed backends are the last resort.
    pub fn pick(&self, drawn: Drawn, tried: &[Key], mut random: impl FnMut() -> u64) -> Option<Rc<Backend>> {
        let may = |backend: &Rc<Backend>| backend.is_open() && !tried.contains(&backend.key);
        if self.count == 1 {
            return self.iter().next().filter(|only| may(only)).cloned();
        }

        let good = |backend: &Rc<Backend>| backend.is_good() && !tried.contains(&backend.key);
        let groups = self.eligible();
        let picked = groups.get(drawn.0).and_then(|group| group.pick(&good, &mut random));

        picked
            // The drawn release has no healthy backend; another release is better than no response.
            .or_else(|| groups.iter().find_map(|group| group.pick(&good, &mut random)))
            .or_else(|| {
                let all = groups.iter().flat_map(Group::iter);
                all.filter(|backend| may(backend)).min_by_key(|b| (b.load.weight(), random()))
            })
            .cloned()
    }

    /// Records a backend's result. Ejects a backend that fails while the others do not, provided that enough
    /// remain, and returns whether it did. When traffic is split, only backends of the same release are
    /// compared: a failing canary must keep its traffic, or canary analysis would see nothing.
    pub fn answered(&self, backend: &Backend, well: bool) -> bool {
        if self.count == 1 {
            return false;
        }

        let now = tick::now_ms();
        backend.health.answered(well, now);
        if well || backend.health.is_left_out(now) || !backend.health.fails(now) {
            return false;
        }
        let Some(group) = self.groups.iter().find(|group| group.iter().any(|b| b.key == backend.key)) else {
            return false;
        };

        let (mut others, mut count, mut left_out) = (Record::default(), 1, 1);
        for other in group.iter().filter(|other| other.key != backend.key) {
            count += 1;
            left_out += usize::from(other.health.is_left_out(now));
            others = others.and(other.health.record(now));
        }

        let too_many = count == 1 || left_out > (count / LEFT_OUT_PART).max(1);
        if too_many || !others.is_fine() {
            return false;
        }

        backend.health.leave_out(now);
        true
    }

    /// Returns the groups that may receive requests: those with a share, if any has an open backend.
    fn eligible(&self) -> &[Group] {
        let (shared, rest) = self.groups.split_at(self.shared);
        let is_there = |group: &Group| group.iter().any(|backend| backend.is_open());
        if rest.is_empty() || shared.iter().any(is_there) { shared } else { rest }
    }

    fn begin_at(&self, phase: u64) {
        let groups = &self.groups[..self.shared];
        let round: i64 = groups.iter().map(|group| group.share).sum();
        for _ in 0..phase % round.unsigned_abs().clamp(1, MAX_PHASE) {
            next_turn(groups, |_| true);
        }
    }
}

fn next_turn(groups: &[Group], may: impl Fn(&Group) -> bool) -> Option<usize> {
    let (mut round, mut next) = (0, None);
    for (at, group) in groups.iter().enumerate().filter(|(_, group)| may(group)) {
        round += group.share;
        group.owed.set(group.owed.get() + group.share);
        if next.is_none_or(|next: usize| group.owed.get() > groups[next].owed.get()) {
            next = Some(at);
        }
    }

    let group = &groups[next?];
    group.owed.set(group.owed.get() - round);
    next
}

fn greatest_common_divisor(one: i64, two: i64) -> i64 {
    if one == 0 { two } else { greatest_common_divisor(two % one, one) }
}

impl Group {
    fn new(release: Option<ReleaseNumber>, share: i64, backends: Vec<(Rc<Backend>, bool)>) -> Self {
        let (near, far): (Vec<_>, Vec<_>) = backends.into_iter().partition(|(_, near)| *near);
        let tier = |of: Vec<(Rc<Backend>, bool)>| Tier(of.into_iter().map(|(b, _)| b).collect());
        Self { release, share, owed: Cell::new(0), near: tier(near), far: tier(far) }
    }

    fn iter(&self) -> impl Iterator<Item = &Rc<Backend>> {
        self.near.0.iter().chain(&self.far.0)
    }

    fn has_good(&self, tried: &[Key]) -> bool {
        self.iter().any(|backend| backend.is_good() && !tried.contains(&backend.key))
    }

    fn pick(
        &self,
        good: &impl Fn(&Rc<Backend>) -> bool,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&Rc<Backend>> {
        let picked = self.by_load(good, random)?;
        let warmth = picked.warmth();
        if warmth == WARM {
            return Some(picked);
        }

        // A new backend has no load and would win every pick, so prefer others in proportion to their
        // slow-start weight.
        let near = self.near.warmer(warmth, good, random);
        let other = near.or_else(|| self.far.warmer(warmth, good, random));
        other.filter(|other| random() % u64::from(other.warmth()) >= u64::from(warmth)).or(Some(picked))
    }

    fn by_load(
        &self,
        good: &impl Fn(&Rc<Backend>) -> bool,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&Rc<Backend>> {
        let Some(near) = self.near.pick(good, random) else { return self.far.pick(good, random) };
        if self.far.0.is_empty() || near.load.weight() == 0 {
            return Some(near);
        }

        // One estimate serves for all, or an instance that fails quickly would attract the traffic.
        let request_us = near.load.request_us(load::now_us());
        let wait_us = |backend: &&Rc<Backend>| backend.expected_wait_us(request_us);
        let far = self.far.sample(random()).filter(|backend| good(backend)).min_by_key(wait_us);
        far.filter(|far| wait_us(far) < wait_us(&near)).or(Some(near))
    }
}

impl Tier {
    /// Picks the least loaded healthy backend. A random pair alone would often miss the only idle one.
    fn pick(
        &self,
        good: &impl Fn(&Rc<Backend>) -> bool,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&Rc<Backend>> {
        let first = self.pick_of_two(good, random)?;
        let others = self.sample(random()).filter(|backend| good(backend));
        std::iter::once(first).chain(others).min_by_key(|backend| backend.load.weight())
    }

    /// Up to [`COMPARED_MAX`] consecutive backends from a random position.
    fn sample(&self, random: u64) -> impl Iterator<Item = &Rc<Backend>> {
        let (before, after) = self.0.split_at(random as usize % self.0.len().max(1));
        after.iter().chain(before).take(COMPARED_MAX)
    }

    /// Picks the less loaded of two random healthy backends (Mitzenmacher, "The Power of Two Choices").
    fn pick_of_two(
        &self,
        good: &impl Fn(&Rc<Backend>) -> bool,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&Rc<Backend>> {
        match self.0.as_slice() {
            [] => return None,
            [only] => return good(only).then_some(only),
            _ => {}
        }

        let mut draw = || &self.0[(random() % self.0.len() as u64) as usize];
        let (one, two) = (draw(), draw());
        match (good(one), good(two)) {
            (true, true) => return Some(less_loaded(one, two)),
            (true, false) => return Some(one),
            (false, true) => return Some(two),
            (false, false) => {}
        }

        // Neither random pick is healthy: scan all backends.
        self.0.iter().filter(|backend| good(backend)).min_by_key(|b| (b.load.weight(), random()))
    }

    /// Picks the warmest healthy backend above `than`, breaking ties by load.
    fn warmer(
        &self,
        than: u32,
        good: &impl Fn(&Rc<Backend>) -> bool,
        random: &mut impl FnMut() -> u64,
    ) -> Option<&Rc<Backend>> {
        let warmer = self.0.iter().filter(|backend| backend.warmth() > than && good(backend));
        warmer.min_by_key(|backend| (Reverse(backend.warmth()), backend.load.weight(), random()))
    }
}

fn less_loaded<'a>(one: &'a Rc<Backend>, two: &'a Rc<Backend>) -> &'a Rc<Backend> {
    let cost = |backend: &Rc<Backend>| (backend.load.weight(), !backend.is_here());
    if cost(two) < cost(one) { two } else { one }
}

#[cfg(test)]
mod tests;
