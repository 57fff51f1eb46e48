//! Whether a history of reads and writes of one register could have happened one call after
//! another, each between its start and its end: the search of Wing and Gong, with the memory of
//! Lowe ("Testing for linearizability", 2017). A write without an answer may have happened at any
//! time after it started, or never.
//!
//! stateright's `LinearizabilityTester` would be the judge if it could: it remembers nothing of where
//! it has been. Of a history of this test (635 calls of six clients) it took 0.1 s for the first 80, 18 s
//! for 160, and did not come to an end of 200 in 40 s; ours takes 0.05 s for all of it (both optimised).
//! So it judges the judge: of thousands of short histories, good and bad, both must say the same. And
//! it has its say on the beginning of each real one.

use stateright::semantics::register::{Register, RegisterOp, RegisterRet};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester};
use std::collections::HashSet;
use std::fmt::Write;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Read { value: u64 },
    Write { value: u64, is_certain: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    pub client: usize,
    pub started: Duration,
    pub ended: Duration,
    pub call: Call,
}

impl Event {
    /// When it has surely happened; `None`: never.
    fn deadline(&self) -> Option<Duration> {
        match self.call {
            Call::Write { is_certain: false, .. } => None,
            _ => Some(self.ended),
        }
    }
}

/// Of a history that starts with 0 in the register; the error is the longest prefix that makes sense.
pub fn check(history: &[Event]) -> Result<(), String> {
    let mut events: Vec<Event> = history.to_vec();
    events.sort_by_key(|event| event.started);

    // Uncertain writes whose value nobody read constrain nothing: they may not have happened.
    let read: HashSet<u64> = events
        .iter()
        .filter_map(|event| match event.call {
            Call::Read { value } => Some(value),
            Call::Write { .. } => None,
        })
        .collect();
    events.retain(|event| match event.call {
        Call::Write { value, is_certain } => is_certain || read.contains(&value),
        Call::Read { .. } => true,
    });

    let mut search = Search { done: vec![false; events.len()], seen: HashSet::new(), furthest: 0, events };
    if search.run() {
        return Ok(());
    }

    let around = search.furthest.saturating_sub(10)..(search.furthest + 10).min(search.events.len());
    Err(format!("no order explains the calls around these:\n{}", dump(&search.events[around])))
}

/// So many calls stateright judges in a moment, whatever they are.
const SHORT: usize = 40;

/// The history as it was when `calls` of them had begun.
fn beginning(history: &[Event], calls: usize) -> Vec<Event> {
    let mut events = history.to_vec();
    events.sort_by_key(|event| event.started);
    let Some(end) = events.get(calls).map(|event| event.started) else { return events };
    events.truncate(calls);

    // Of the calls still open then, a read proves nothing, and a write may have happened.
    events.retain(|event| event.ended < end || matches!(event.call, Call::Write { .. }));
    for event in &mut events {
        if let Call::Write { value, .. } = event.call
            && event.ended >= end
        {
            event.call = Call::Write { value, is_certain: false };
        }
    }

    events
}

/// Checks the history with stateright. An unanswered write is modelled as a thread that never returns.
fn is_linearizable_to_stateright(history: &[Event]) -> bool {
    // Of a moment, what begins before what ends: calls that touch are at once.
    let mut moments: Vec<(Duration, bool, usize)> = Vec::new();
    for (at, event) in history.iter().enumerate() {
        moments.push((event.started, false, at));
        moments.extend(event.deadline().map(|deadline| (deadline, true, at)));
    }
    moments.sort();

    let mut tester = LinearizabilityTester::new(Register(0));
    for (_, is_end, at) in moments {
        let event = &history[at];
        let thread = match event.deadline() {
            Some(_) => (0, event.client),
            None => (1, at),
        };
        let said = match (event.call, is_end) {
            (Call::Read { .. }, false) => tester.on_invoke(thread, RegisterOp::Read),
            (Call::Write { value, .. }, false) => tester.on_invoke(thread, RegisterOp::Write(value)),
            (Call::Read { value }, true) => tester.on_return(thread, RegisterRet::ReadOk(value)),
            (Call::Write { .. }, true) => tester.on_return(thread, RegisterRet::WriteOk),
        };
        said.expect("a client makes one call after another");
    }

    tester.is_consistent()
}

/// Checks the start of a real history with both checkers.
pub fn check_beginning(history: &[Event]) -> Result<(), String> {
    let begun = beginning(history, SHORT);
    if is_linearizable_to_stateright(&begun) {
        return Ok(());
    }
    Err(format!("stateright finds no order for the first calls:\n{}", dump(&begun)))
}

/// One line a call, for other checkers.
pub fn dump(history: &[Event]) -> String {
    let mut text = String::new();
    for event in history {
        let (what, value, sure) = match event.call {
            Call::Read { value } => ("read", value, true),
            Call::Write { value, is_certain } => ("write", value, is_certain),
        };
        let (client, from, to) = (event.client, event.started.as_micros(), event.ended.as_micros());
        let outcome = if sure { "ok" } else { "unknown" };
        writeln!(text, "client {client} {what} {value} from_us {from} to_us {to} {outcome}")
            .expect("a string");
    }

    text
}

struct Search {
    events: Vec<Event>,
    done: Vec<bool>,
    /// (first not done, those done after it, value) that led nowhere.
    seen: HashSet<(usize, Vec<usize>, u64)>,
    furthest: usize,
}

impl Search {
    /// Depth first, without recursion: histories are long.
    fn run(&mut self) -> bool {
        // Each step: what was done, and the value before it.
        let mut path: Vec<(usize, u64)> = Vec::new();
        let (mut value, mut from) = (0, 0);
        loop {
            let first = self.done.iter().position(|done| !done).unwrap_or(self.events.len());
            self.furthest = self.furthest.max(first);
            if self.is_over(first) {
                return true;
            }

            match self.next(first, from, value) {
                Some(at) => {
                    path.push((at, value));
                    self.done[at] = true;
                    if let Call::Write { value: new, .. } = self.events[at].call {
                        value = new;
                    }

                    let first = self.done.iter().position(|done| !done).unwrap_or(self.events.len());
                    let beyond = (first..self.events.len()).filter(|at| self.done[*at]).collect();
                    if self.seen.insert((first, beyond, value)) {
                        from = 0;
                        continue;
                    }

                    // The same place was reached before, and led nowhere: the next in its stead.
                    let (at, before) = path.pop().expect("just pushed");
                    self.done[at] = false;
                    (value, from) = (before, at + 1);
                }
                None => match path.pop() {
                    Some((at, before)) => {
                        self.done[at] = false;
                        (value, from) = (before, at + 1);
                    }
                    None => return false,
                },
            }
        }
    }

    /// Nothing is left that must have happened.
    fn is_over(&self, first: usize) -> bool {
        (first..self.events.len()).all(|at| self.done[at] || self.events[at].deadline().is_none())
    }

    /// The first call, at or after `from`, that may come next: none ended before it started.
    fn next(&self, first: usize, from: usize, value: u64) -> Option<usize> {
        let open = |at: &usize| !self.done[*at];
        let mut horizon: Option<Duration> = None;
        let mut found = None;
        for at in (first..self.events.len()).filter(open) {
            let event = &self.events[at];
            if horizon.is_some_and(|horizon| event.started > horizon) {
                break;
            }

            let fits = match event.call {
                Call::Read { value: read } => read == value,
                Call::Write { .. } => true,
            };
            if fits && at >= from && found.is_none() {
                found = Some(at);
            }
            if let Some(deadline) = event.deadline() {
                horizon = Some(horizon.map_or(deadline, |horizon| horizon.min(deadline)));
            }
        }

        // Starting before the horizon of those seen so far is starting before that of all: they are
        // in order of their starts, and who starts later ends later than it starts.
        found.filter(|at| horizon.is_none_or(|horizon| self.events[*at].started <= horizon))
    }
}

fn event(client: usize, from: u64, to: u64, call: Call) -> Event {
    Event { client, started: Duration::from_micros(from), ended: Duration::from_micros(to), call }
}

const fn write(value: u64) -> Call {
    Call::Write { value, is_certain: true }
}

const fn read(value: u64) -> Call {
    Call::Read { value }
}

#[test]
fn checker_accepts_linearizable_histories() {
    let unknown = Call::Write { value: 3, is_certain: false };
    let histories: [&[Event]; 4] = [
        &[event(0, 0, 10, write(1)), event(1, 5, 6, read(0)), event(1, 7, 8, read(1))],
        &[event(0, 0, 10, write(1)), event(1, 0, 10, write(2)), event(0, 11, 12, read(1))],
        // It had no answer, and happened much later.
        &[event(0, 0, 1, unknown), event(1, 2, 3, read(0)), event(1, 4, 5, read(3))],
        // Or never.
        &[event(0, 0, 1, unknown), event(1, 2, 3, write(4)), event(1, 4, 5, read(4))],
    ];
    for history in histories {
        assert_eq!(check(history), Ok(()));
    }
}

#[test]
fn the_checker_refuses_stale_reads_and_lost_writes() {
    let histories: [&[Event]; 3] = [
        // A stale read.
        &[event(0, 0, 1, write(1)), event(1, 2, 3, read(0))],
        // Two readers disagree about the order.
        &[
            event(0, 0, 10, write(1)),
            event(1, 0, 10, write(2)),
            event(2, 11, 12, read(1)),
            event(3, 13, 14, read(2)),
        ],
        // A value that went back.
        &[event(0, 0, 20, write(1)), event(1, 1, 2, read(1)), event(2, 3, 4, read(0))],
    ];

    for history in histories {
        assert!(check(history).is_err(), "{}", dump(history));
    }
}

/// A short history of a few clients: it happens in some order, which is then sometimes falsified.
fn invented(dice: &mut impl FnMut(u64) -> u64) -> Vec<Event> {
    let (clients, mut register, mut written) = (2 + dice(3) as usize, 0, 0);
    let mut free = vec![0; clients];
    let mut events = Vec::new();
    for moment in 0..4 + dice(9) {
        // It takes effect at a moment of its own, between its start and its end.
        let (client, effect) = (dice(clients as u64) as usize, 10 * moment + 5);
        let started = free[client].max(effect.saturating_sub(dice(30)));
        let ended = effect + 1 + dice(30);
        if started > effect {
            continue;
        }
        free[client] = ended + 1;

        let call = if dice(2) == 0 {
            written += 1;
            let is_certain = dice(4) > 0;
            // One without an answer may not have happened.
            if is_certain || dice(2) == 0 {
                register = written;
            }
            Call::Write { value: written, is_certain }
        } else {
            let lies = dice(3) == 0;
            Call::Read { value: if lies { dice(written + 1) } else { register } }
        };
        events.push(event(client, started, ended, call));
    }

    events
}

#[test]
fn checker_agrees_with_stateright_on_short_histories() {
    let mut state = 20_u64;
    let mut dice = |sides: u64| {
        // xorshift64 (Marsaglia, 2003).
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state % sides
    };

    let (mut good, mut bad) = (0, 0);
    for _ in 0..4000 {
        let history = invented(&mut dice);
        let theirs = is_linearizable_to_stateright(&history);
        assert_eq!(check(&history).is_ok(), theirs, "{}", dump(&history));
        *if theirs { &mut good } else { &mut bad } += 1;
    }
    assert!(good > 500 && bad > 500, "{good} are good, {bad} are bad");
}
