//! Whose turn on the processors is next: whoever answers requests is let in at once beside one that computes
//! all the time, and everybody still gets what he reserved.
//!
//! The kernel's fair class (EEVDF, from 6.6 on) interrupts a thread for one that wakes only if that one has
//! something left of its part, and asks for shorter slices than the other (from 6.12 on). All ask for the same,
//! unless told otherwise; and the few steps of one answer use up a part that is small. So a request that passes
//! through the proxy and an app would wait for a tick, some 4 ms, at more than one step.
//!
//! Hence those that take little get more weight and short slices, and those that take much long ones. The proxy
//! has a group of its own beside the containers, and is judged as they are: what a flood of requests costs must
//! not come out of what an app reserved.
//!
//! Whoever is let in runs until the kernel looks again, at its next tick. Where no processor is idle there are some
//! more looks: [`Beat`]. What the kernel does for one that floods the disk takes no turns: [`Pace`].
//!
//! What one takes does not say what it wants: it may be held back by others. Once preferred, such a one takes all
//! that it can get, for a moment at the others' cost. It has to wait twice as long for the next time.

use crate::runtime::beat::{Beat, Load};
use crate::runtime::cgroup::{Layout, Place};
use crate::runtime::launch::Order;
use crate::runtime::pace::{self, Pace, Seen};
use crate::runtime::{shim, sys};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How often somebody should look.
pub const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The proxy's group, beside the containers'.
pub(crate) const PROXY: &str = "proxy";
/// In thousandths of a processor: the kernel's own, as if it had no group.
const PROXY_WEIGHT: u32 = 1000;

const LONG: Duration = Duration::from_millis(10);
/// The least that the kernel takes.
const SHORT: Duration = Duration::from_micros(100);
/// Of one processor, in thousandths: who takes more than this, and more than twice what it reserved, takes much.
const LITTLE: u64 = 200;
/// Who takes more than this does so whatever it reserved.
const MUCH: u64 = 500;
/// The weight of who takes little, as a multiple of what it reserved.
const MORE: u32 = 10;
/// One that takes little for so many looks is known for it.
const KNOWN_AFTER: u32 = 20;
/// One that was known for it for so many, and takes more than little now, need not wait longer the next time.
const TRUSTED_AFTER: u32 = 120;
const LONGEST_WAIT: u32 = 7200;
/// With more than this idle, in thousandths of a processor, who wakes mostly finds one.
const ENOUGH_IDLE: u64 = 1500;
/// Who takes less than this has nobody who waits for it.
const NOTHING: u64 = 10;
/// The beat goes on for so many looks after the last one that asked for it: many compute by fits and starts.
const BEAT_STAYS: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    /// It is new, or new to this node process.
    Unknown,
    /// Until it is known for taking little.
    Much,
    Little,
}

/// What is known of a container, or the proxy.
struct Known {
    /// Its weight when nothing is known of its habits, in thousandths of a processor.
    weight: u32,
    /// What others must leave to it, likewise.
    reserved: u64,
    used_us: u64,
    /// For how many looks it has taken little, and for how many it has to.
    modest: u32,
    wait: u32,
    habit: Habit,
    pace: Option<Pace>,
}

impl Known {
    fn new(weight: u32, reserved: u64, used_us: u64) -> Self {
        Self { weight, reserved, used_us, modest: 0, wait: KNOWN_AFTER, habit: Habit::Unknown, pace: None }
    }

    /// Whether what it took since the last look is little.
    fn learn(&mut self, is_little: bool) {
        let known_for = self.modest.saturating_sub(self.wait);
        self.modest = if is_little { self.modest.saturating_add(1) } else { 0 };
        if self.habit == Habit::Little && !is_little {
            self.wait = match known_for {
                TRUSTED_AFTER.. => KNOWN_AFTER,
                _ => (2 * self.wait).min(LONGEST_WAIT),
            };
        }
        if !is_little {
            self.habit = Habit::Much;
        } else if self.modest >= self.wait {
            self.habit = Habit::Little;
        }
    }
}

/// What one took since the last look, and what it reserved, in thousandths of a processor.
#[derive(Clone, Copy)]
struct Taken {
    milli: u64,
    reserved: u64,
}

/// The containers of one node and its proxy, as they were when they were last looked at.
pub struct Turns {
    /// The group that theirs are in.
    base: Place,
    /// Where each container has a folder with what was ordered.
    run_dir: PathBuf,
    /// What this host has, in thousandths of a processor.
    processors: u64,
    looked: Instant,
    known: BTreeMap<String, Known>,
    proxy: Option<u32>,
    load: Load,
    disks_bytes: u64,
    beat: Option<Beat>,
    /// Looks since the last one that asked for it.
    beat_unasked: u32,
}

impl Turns {
    pub(crate) fn new(base: Place, run_dir: PathBuf) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from) as u64 * 1000;
        Self {
            base,
            run_dir,
            processors,
            looked: Instant::now(),
            known: BTreeMap::new(),
            proxy: None,
            load: Load::default(),
            disks_bytes: pace::disks_bytes(),
            beat: None,
            beat_unasked: 0,
        }
    }

    /// Looks at all containers, and at the proxy, whose process this is. Blocks for as long as some small files
    /// take. A kernel that refuses leaves things as they are.
    pub fn look(&mut self, proxy: Option<u32>) {
        let now = Instant::now();
        let since = now.duration_since(std::mem::replace(&mut self.looked, now));
        let names = self.base.children().into_iter().filter(|name| name != shim::GROUP);
        let used: BTreeMap<String, u64> =
            names.filter_map(|name| Some((name.clone(), self.base.child(&name).cpu_us()?))).collect();
        self.known.retain(|name, _| used.contains_key(name));
        let since_us = u64::try_from(since.as_micros()).unwrap_or(u64::MAX).max(1);
        let taken = self.taken(&used, since_us);
        let idle = Load::read().map_or(u64::MAX, |load| {
            load.idle_since(std::mem::replace(&mut self.load, load), self.processors)
        });
        self.keep_pace(&used, &taken, since_us, idle);
        let little = little(&taken, self.processors);
        for (name, used_us) in used {
            let group = self.base.child(&name);
            let Some(known) = self.known.get_mut(&name) else {
                let Some(known) = self.meet(&name, used_us) else { continue };
                // Whatever an earlier life of this node made of it.
                set(&name, &group, &known);
                self.known.insert(name, known);
                continue;
            };
            let before = known.habit;
            known.used_us = used_us;
            known.learn(little.contains(&name) && !known.pace.as_ref().is_some_and(Pace::is_held));
            // Each time for those that take much: what was started from outside since has usual slices.
            if known.habit != before || known.habit == Habit::Much {
                set(&name, &group, known);
            }
        }
        self.keep_beat(&taken, idle);
        // Without containers there is nobody to be beside.
        if proxy != self.proxy && !self.known.is_empty() {
            self.proxy = proxy.filter(|pid| self.take_in(*pid).is_ok());
        }
    }

    /// Only who has run can have written.
    fn keep_pace(
        &mut self,
        used: &BTreeMap<String, u64>,
        taken: &BTreeMap<String, Taken>,
        since_us: u64,
        idle: u64,
    ) {
        let before = std::mem::replace(&mut self.disks_bytes, pace::disks_bytes());
        let disks_rate = self.disks_bytes.saturating_sub(before).saturating_mul(1_000_000) / since_us;
        let answering = answering(taken, &self.known);
        for (name, known) in &mut self.known {
            let (Some(pace), Some(taken)) = (&mut known.pace, taken.get(name)) else { continue };
            if !pace.is_at_rest() || used.get(name) != Some(&known.used_us) {
                let seen = Seen {
                    since_us,
                    taken: taken.milli,
                    reserved: taken.reserved,
                    has_busy_neighbour: answering.iter().any(|other| *other != name),
                    is_crowded: idle <= ENOUGH_IDLE,
                    disks_rate,
                };
                pace.look(&self.base.child(name), seen);
            }
        }
    }

    /// As long as somebody answers beside one that takes much, and there is hardly a processor to wake on.
    fn keep_beat(&mut self, taken: &BTreeMap<String, Taken>, idle: u64) {
        let active = taken.iter().filter(|(_, taken)| taken.milli >= NOTHING);
        let habits: Vec<_> = active.filter_map(|(name, _)| Some(self.known.get(name)?.habit)).collect();
        self.beat_unasked =
            if asks_for_beat(idle, &habits) { 0 } else { self.beat_unasked.saturating_add(1) };
        match self.beat_unasked {
            0 if self.beat.is_none() => self.beat = Beat::start(SHORT),
            BEAT_STAYS.. => self.beat = None,
            _ => {}
        }
    }

    /// What those that are known took.
    fn taken(&self, used: &BTreeMap<String, u64>, since_us: u64) -> BTreeMap<String, Taken> {
        let taken = |(name, known): (&String, &Known)| {
            let milli = used.get(name)?.saturating_sub(known.used_us).saturating_mul(1000) / since_us;
            Some((name.clone(), Taken { milli, reserved: known.reserved }))
        };
        self.known.iter().filter_map(taken).collect()
    }

    /// `None` while the container is being made or removed.
    fn meet(&self, name: &str, used_us: u64) -> Option<Known> {
        if name == PROXY {
            return Some(Known::new(PROXY_WEIGHT, 0, used_us));
        }
        let order = fs::read(self.run_dir.join(name).join(shim::ORDER)).ok()?;
        let order: Order = serde_json::from_slice(&order).ok()?;
        let known = match order.resources.cpu_milli {
            Some(milli) => Known::new(milli, milli.into(), used_us),
            // The kernel's own.
            None => Known::new(1000, 0, used_us),
        };
        Some(Known { pace: Pace::of(&order, &self.base.child(name)), ..known })
    }

    /// Moves the proxy into its group. The groups that limit a container are none of its concern.
    fn take_in(&self, proxy: u32) -> io::Result<()> {
        let group = self.base.child(PROXY);
        let mut entered = Err(io::ErrorKind::NotFound.into());
        for controller in ["cpu", "cpuacct"] {
            if Place::root(group.layout).file(controller, "cgroup.procs").exists() {
                fs::create_dir_all(group.file(controller, ""))?;
                entered = fs::write(group.file(controller, "cgroup.procs"), proxy.to_string());
            }
        }
        entered?;
        set_slices(&group, SHORT);
        Ok(())
    }
}

/// Containers outlive their node, and nobody would let go of them.
impl Drop for Turns {
    fn drop(&mut self) {
        let held = self.known.iter().filter(|(_, known)| known.pace.as_ref().is_some_and(Pace::is_held));
        held.for_each(|(name, _)| drop(self.base.child(name).cap_cpu(None)));
    }
}

/// Containers that somebody seems to wait for: those at work that take little, and while the proxy has requests all that
/// are at work, since who answers many takes much.
fn answering<'a>(taken: &'a BTreeMap<String, Taken>, known: &BTreeMap<String, Known>) -> Vec<&'a String> {
    let is_at_work = |name: &str| taken.get(name).is_some_and(|it| it.milli >= NOTHING);
    let is_modest = |name: &str| known.get(name).is_some_and(|it| it.habit != Habit::Much);
    taken
        .keys()
        .filter(|name| *name != PROXY && is_at_work(name) && (is_at_work(PROXY) || is_modest(name)))
        .collect()
}

/// Somebody answers beside one that takes much, and who wakes finds hardly a processor: `idle`, in thousandths of one.
fn asks_for_beat(idle: u64, habits: &[Habit]) -> bool {
    idle <= ENOUGH_IDLE && [Habit::Much, Habit::Little].iter().all(|habit| habits.contains(habit))
}

/// Whether a group beside the containers' is none of them.
pub(crate) fn is_ours(name: &str) -> bool {
    [PROXY, shim::GROUP].contains(&name)
}

fn set(name: &str, group: &Place, known: &Known) {
    let (more, slice) = match known.habit {
        Habit::Much => (1, LONG),
        Habit::Unknown => (1, Duration::ZERO),
        Habit::Little => (MORE, SHORT),
    };
    let _ = group.set_cpu(known.weight.saturating_mul(more));
    // It computes for somebody who waits, however much it is.
    set_slices(group, if name == PROXY { SHORT } else { slice });
}

fn set_slices(group: &Place, slice: Duration) {
    for tid in threads(group) {
        // It may have ended meanwhile.
        let _ = sys::set_slice(tid, slice);
    }
}

/// Those that can come first without harm: whoever takes least, as long as what they take leaves the others
/// what these reserved.
fn little(taken: &BTreeMap<String, Taken>, processors: u64) -> BTreeSet<String> {
    let most = |taken: &Taken| LITTLE.max(2 * taken.reserved).min(MUCH);
    let mut by_use: Vec<_> = taken.iter().filter(|(_, taken)| taken.milli <= most(taken)).collect();
    by_use.sort_by_key(|(_, taken)| taken.milli);
    let mut promised: u64 = taken.values().map(|taken| taken.reserved).sum();
    let fits = |(_, taken): &(&String, &Taken)| {
        let then = promised - taken.reserved + taken.milli;
        let fits = taken.milli <= taken.reserved || then <= processors;
        promised = if fits { then } else { promised };
        fits
    };
    by_use.into_iter().filter(fits).map(|(name, _)| name.clone()).collect()
}

/// All threads of a group.
fn threads(group: &Place) -> Vec<i32> {
    if group.layout == Layout::V1 {
        let text = fs::read_to_string(group.file("cpu", "tasks")).unwrap_or_default();
        return text.lines().filter_map(|line| line.parse().ok()).collect();
    }
    let of = |pid: i32| fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let tasks = group.pids().into_iter().flat_map(of);
    tasks.filter_map(|task| task.file_name().to_str()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its habit after each of these looks, at which it took little or not.
    fn habits(known: &mut Known, looks: &[bool]) -> Vec<Habit> {
        let learn = |&is_little: &bool| {
            known.learn(is_little);
            known.habit
        };
        looks.iter().map(learn).collect()
    }

    /// Otherwise two that both want all would take turns at being held back, and then preferred for it.
    #[test]
    fn who_takes_little_only_while_it_is_held_back_waits_longer_each_time() {
        let mut one = Known::new(100, 100, 0);
        for (wait, before) in [(20, Habit::Unknown), (40, Habit::Much), (80, Habit::Much)] {
            let found = habits(&mut one, &vec![true; wait]);
            assert!(found[..wait - 1].iter().all(|habit| *habit == before));
            assert_eq!(found[wait - 1], Habit::Little);
            assert_eq!(habits(&mut one, &[false]), [Habit::Much]);
        }
        // One that has been known for a minute may compute for once.
        habits(&mut one, &vec![true; 160 + TRUSTED_AFTER as usize]);
        habits(&mut one, &[false]);
        assert_eq!(habits(&mut one, &[true; KNOWN_AFTER as usize]).pop(), Some(Habit::Little));
    }

    #[test]
    fn who_takes_much_answers_as_long_as_the_proxy_has_requests() {
        let known = [("busy", Habit::Much), ("modest", Habit::Little), ("idle", Habit::Little)]
            .map(|(name, habit)| (name.to_owned(), Known { habit, ..Known::new(100, 100, 0) }))
            .into();
        for (proxy, expected) in [(0, &["modest"][..]), (100, &["busy", "modest"])] {
            let taken = [("busy", 600), ("modest", 50), ("idle", 0), (PROXY, proxy)]
                .map(|(name, milli)| (name.to_owned(), Taken { milli, reserved: 100 }))
                .into();
            assert_eq!(answering(&taken, &known), expected);
        }
    }

    #[test]
    fn the_beat_is_for_who_answers_beside_one_that_takes_much() {
        assert!(asks_for_beat(100, &[Habit::Little, Habit::Unknown, Habit::Much]));
        assert!(!asks_for_beat(1900, &[Habit::Little, Habit::Much]), "who wakes finds a processor");
        assert!(!asks_for_beat(0, &[Habit::Much, Habit::Much]), "nobody to let in");
        assert!(!asks_for_beat(0, &[Habit::Little, Habit::Little]), "nobody in the way");
    }

    #[test]
    fn those_that_come_first_leave_the_others_what_they_reserved() {
        let of = |all: &[(u64, u64)]| -> BTreeMap<String, Taken> {
            let taken = |&(milli, reserved): &(u64, u64)| Taken { milli, reserved };
            (0..).zip(all).map(|(n, one)| (format!("{n}.1"), taken(one))).collect()
        };
        let first = |all: &[(u64, u64)]| little(&of(all), 2000).into_iter().collect::<Vec<_>>();
        // A small site may take twice what it reserved beside one that wants all, and no more.
        assert_eq!(first(&[(200, 100), (1700, 100), (300, 100)]), ["0.1"]);
        assert_eq!(first(&[(400, 200), (600, 1000)]), ["0.1"]);
        // Not where all is promised: then only who keeps to it.
        assert_eq!(first(&[(200, 100), (1620, 1800), (80, 100)]), ["2.1"]);
        // Who keeps to it does not pay for those who promised too much.
        assert_eq!(first(&[(300, 300), (50, 100), (1700, 3000)]), ["0.1", "1.1"]);
        // Fifty of them must not add up to what one has reserved for itself.
        let mut many = vec![(200, 10); 50];
        many.push((1000, 1000));
        let first = first(&many);
        assert_eq!(first.len(), 2);
        assert!(!first.contains(&"50.1".to_owned()));
    }
}
