//! Proxies and requests: a request enters at any proxy, is led by its table to an attempt of
//! an instance, and is admitted or refused by the gate of that node's proxy. A refusal is
//! tried elsewhere. The gate itself is modelled: close, wait for those inside, go on.

use crate::world::{Event, Fact, Key, MachineEvent, ProcessEvent, Then, World, WorldEvent};
use nodectl_model::ids::ProcessKey;
use nodectl_model::routes::RoutingTable;
use std::collections::{BTreeMap, BTreeSet};

/// The proxy of one machine; it outlives the node process.
#[derive(Default)]
pub struct Proxy {
    pub table: RoutingTable,
    pub has_table: bool,
    /// Closed gates, and since when.
    pub closed: BTreeMap<Key, u64>,
    /// Requests inside, by the attempt that works on them.
    pub inside: BTreeMap<Key, BTreeSet<u64>>,
    waiters: Vec<Waiter>,
    /// Those that refused or did not answer, and until when they are passed over.
    aside: BTreeMap<Key, u64>,
}

struct Waiter {
    id: u64,
    key: Key,
    then: Then,
}

#[derive(Default)]
pub struct Traffic {
    requests: BTreeMap<u64, Request>,
    pub every_ms: u64,
    /// Since everything is well: requests that were answered, and those that were not.
    pub answered: u64,
    pub failed: Vec<String>,
}

struct Request {
    at: usize,
    boot: u64,
    to: ProcessKey,
    key: Option<Key>,
    tried: Vec<Key>,
    since: u64,
}

const MAX_ATTEMPTS: usize = 5;

impl World {
    /// A client asks some proxy for some app.
    pub fn clients(&mut self) {
        let every = self.traffic.every_ms;
        let delay = self.rng.range(every / 2, every * 3 / 2);
        self.later(delay, WorldEvent::Client);

        let proxies: Vec<usize> = (0..self.nodes.len())
            .filter(|n| {
                self.nodes[*n].is_powered && self.nodes[*n].proxy.as_ref().is_some_and(|p| p.has_table)
            })
            .collect();
        let Some(at) = self.rng.pick(&proxies).copied() else { return };

        let apps: Vec<_> = self.log.truth.apps.keys().cloned().collect();
        let Some(app) = self.rng.pick(&apps).cloned() else { return };
        let Some(proxy) = &self.nodes[at].proxy else { return };
        let Some(rule) = proxy.table.find(&format!("{app}.localhost"), "/") else { return };

        let (to, boot, since) = (rule.to.clone(), self.nodes[at].boot, self.now);
        let id = self.token();
        self.traffic.requests.insert(id, Request { at, boot, to, key: None, tried: Vec::new(), since });
        self.send_request(id);
    }

    fn send_request(&mut self, id: u64) {
        let Some(request) = self.traffic.requests.get(&id) else { return };
        let at = request.at;
        let here = self.nodes[at].boot == request.boot && self.nodes[at].is_powered;
        let Some(proxy) = self.nodes[at].proxy.as_ref().filter(|_| here) else {
            self.traffic.requests.remove(&id);
            return;
        };

        let service = proxy.table.services.get(&request.to).cloned().unwrap_or_default();
        let mut listed = service.backends;
        listed.retain(|backend| !request.tried.contains(&(backend.instance, backend.attempt)));

        // Its release is drawn first, among those that have a backend.
        let mut shares = service.shares;
        shares
            .retain(|release, share| *share > 0 && listed.iter().any(|backend| backend.release == *release));

        let drawn = match shares.len() {
            0 => None,
            1 => shares.keys().next().copied(),
            _ => {
                self.coverage.count("requests were divided between releases");
                let mut at = self.rng.below(shares.values().map(|share| u64::from(*share)).sum());
                shares.iter().find_map(|(release, share)| match at.checked_sub((*share).into()) {
                    Some(rest) => {
                        at = rest;
                        None
                    }
                    None => Some(*release),
                })
            }
        };

        listed.retain(|backend| drawn.is_none_or(|release| backend.release == release));
        let all: Vec<Key> = listed.iter().map(|backend| (backend.instance, backend.attempt)).collect();
        let good: Vec<Key> = all
            .iter()
            .copied()
            .filter(|k| proxy.aside.get(k).is_none_or(|until| *until <= self.now))
            .collect();
        let chosen = self.rng.pick(if good.is_empty() { &all } else { &good }).copied();
        let Some(key) = chosen.filter(|_| request.tried.len() < MAX_ATTEMPTS) else {
            return self.request_fails(id, "no backend would take it");
        };

        if let Some(request) = self.traffic.requests.get_mut(&id) {
            request.tried.push(key);
            request.key = Some(key);
        }

        let home = self.homes.get(&key.0).copied();
        match home.filter(|home| self.reaches(at, *home) && self.reaches(*home, at)) {
            Some(home) => {
                let delay = if home == at { 0 } else { self.latency() };
                self.machine(home, delay, MachineEvent::Request { request: id });
            }
            None => {
                self.cover("a request met a node that can't be reached");
                self.try_elsewhere(id, key);
            }
        }
    }

    fn try_elsewhere(&mut self, id: u64, key: Key) {
        let Some(request) = self.traffic.requests.get(&id) else { return };
        let (at, until) = (request.at, self.now + 1000);
        if let Some(proxy) = &mut self.nodes[at].proxy {
            proxy.aside.insert(key, until);
        }
        self.send_request(id);
    }

    fn request_fails(&mut self, id: u64, reason: &str) {
        let Some(request) = self.traffic.requests.remove(&id) else { return };
        self.cover("a request failed");
        if self.converged_at.is_some_and(|at| request.since > at) && self.serves(&request.to) {
            let since = request.since;
            self.traffic.failed.push(format!("a request to {:?} at {since}: {reason}", request.to));
        }
    }

    /// At the owner's gate.
    pub fn request_arrives(&mut self, node: usize, id: u64) {
        let Some(key) = self.traffic.requests.get(&id).and_then(|r| r.key) else { return };
        let runs = self.nodes[node].containers.get(&key).is_some_and(|c| c.exit.is_none());
        let proxy = self.nodes[node].proxy.as_ref();
        let is_open = proxy.is_none_or(|proxy| !proxy.closed.contains_key(&key));
        if !runs || !is_open {
            self.cover(if is_open {
                "a request met an instance that is gone"
            } else {
                "a gate refused a request"
            });
            return self.try_elsewhere(id, key);
        }

        self.facts.push(Fact::Admitted { node, key });
        if let Some(proxy) = &mut self.nodes[node].proxy {
            proxy.inside.entry(key).or_default().insert(id);
        }

        let takes = match self.rng.below(100) {
            0..6 => self.rng.range(1000, 9000),
            6..8 => self.rng.range(11_000, 20_000),
            _ => self.rng.range(5, 150),
        };
        self.machine(node, takes, MachineEvent::RequestEnds { request: id });
    }

    pub fn request_ends(&mut self, node: usize, id: u64) {
        let Some(request) = self.traffic.requests.remove(&id) else { return };
        self.cover("a request was answered");
        if self.converged_at.is_some() {
            self.traffic.answered += 1;
        }
        if let Some(key) = request.key {
            self.leaves(node, key, id);
        }
    }

    fn leaves(&mut self, node: usize, key: Key, id: u64) {
        let Some(proxy) = &mut self.nodes[node].proxy else { return };
        let Some(inside) = proxy.inside.get_mut(&key) else { return };
        inside.remove(&id);
        if !inside.is_empty() {
            return;
        }

        proxy.inside.remove(&key);
        let (done, waiting) = std::mem::take(&mut proxy.waiters).into_iter().partition(|w| w.key == key);
        proxy.waiters = waiting;

        let done: Vec<Waiter> = done;
        for waiter in done {
            self.cover("a stop waited until those inside were out");
            self.gate_is_closed(node, key, waiter.then);
        }
    }

    /// A container ended: whoever was inside is cut off.
    pub fn cut_requests(&mut self, node: usize, key: Key) {
        let Some(proxy) = &mut self.nodes[node].proxy else { return };
        let inside = proxy.inside.get(&key).cloned().unwrap_or_default();
        for id in inside {
            self.cover("a request was cut off");
            self.request_fails(id, "it was cut off");
            self.leaves(node, key, id);
        }
    }

    /// A machine loses power with whoever is inside.
    pub fn requests_die(&mut self, node: usize) {
        let inside = self.nodes[node].proxy.as_mut().map(|proxy| std::mem::take(&mut proxy.inside));
        for id in inside.into_iter().flat_map(|inside| inside.into_values().flatten()) {
            self.request_fails(id, "its node lost power");
        }
    }

    // ---- Gates ----

    pub fn close_gate(&mut self, node: usize, key: Key, drain_ms: u64, then: Then) {
        let now = self.now;
        let waiter = self.token();
        let Some(proxy) = &mut self.nodes[node].proxy else {
            return self.gate_is_closed(node, key, then);
        };

        proxy.closed.entry(key).or_insert(now);
        let is_empty = proxy.inside.get(&key).is_none_or(|inside| inside.is_empty());
        self.facts.push(Fact::GateClosed { node, key });
        if is_empty || drain_ms == 0 {
            return self.gate_is_closed(node, key, then);
        }
        if let Some(proxy) = &mut self.nodes[node].proxy {
            proxy.waiters.push(Waiter { id: waiter, key, then });
        }
        self.machine(node, drain_ms, MachineEvent::DrainOver { key, waiter });
    }

    pub fn drain_over(&mut self, node: usize, key: Key, waiter: u64) {
        let Some(proxy) = &mut self.nodes[node].proxy else { return };
        let Some(at) = proxy.waiters.iter().position(|w| w.id == waiter) else { return };
        let waiter = proxy.waiters.remove(at);
        self.cover("a stop did not wait for ever for those inside");
        self.gate_is_closed(node, key, waiter.then);
    }

    fn gate_is_closed(&mut self, node: usize, key: Key, then: Then) {
        let (life, what) = match then {
            Then::Stop { life, policy } => (life, ProcessEvent::Drained { key, policy }),
            Then::Kill { life } => (life, ProcessEvent::DrainedToKill { key }),
            Then::Nothing => return,
        };
        self.at(1, Event::Process { node, life, what });
    }
}
