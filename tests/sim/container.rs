//! Containers: what a program does once it runs, how long it takes to be made and to end.

use crate::leases::{Word, is_exclusive};
use crate::world::{Fact, Key, MachineEvent, ProcessEvent, World};
use nodectl_agent::Answer;
use nodectl_agent::track::Seen;
use nodectl_model::app::StopPolicy;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::instance::Exit;
use nodectl_model::project::Assignment;
use nodectl_model::reason::{Message, Reason};
use std::net::{IpAddr, Ipv4Addr};

/// The behaviour of a release's program, set in its environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behaviour {
    Good,
    /// Good, and takes a while until it answers.
    Slow,
    /// Good, and does not end when asked to.
    Stubborn,
    /// Ends at once.
    Exits,
    /// Serves for a while, then ends; again and again.
    Loops,
    NeverReady,
    /// Can't even be started.
    Broken,
    /// Answers its health checks, and fails its uptests.
    FailsUptests,
}

impl Behaviour {
    pub const ALL: [Behaviour; 8] = [
        Behaviour::Good,
        Behaviour::Slow,
        Behaviour::Stubborn,
        Behaviour::Exits,
        Behaviour::Loops,
        Behaviour::NeverReady,
        Behaviour::Broken,
        Behaviour::FailsUptests,
    ];

    pub fn named(name: &str) -> Behaviour {
        Behaviour::ALL.into_iter().find(|b| format!("{b:?}") == name).unwrap_or(Behaviour::Good)
    }

    pub fn is_good(self) -> bool {
        matches!(self, Behaviour::Good | Behaviour::Slow | Behaviour::Stubborn)
    }
}

pub struct Container {
    pub ip: IpAddr,
    behaviour: Behaviour,
    answers_from: u64,
    /// Until when its health checks fail for no reason of its own.
    pub sick_until: u64,
    pub exit: Option<Exit>,
    /// When its shim kills it, if it must never run twice.
    pub lease: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct Ended {
    pub key: Key,
    pub exit: Exit,
}

pub fn behaviour(assignment: &Assignment) -> Behaviour {
    assignment.release.spec.env.get("BEHAVES").map_or(Behaviour::Good, |name| Behaviour::named(name))
}

impl World {
    pub fn behaviour_of(&self, instance: InstanceId) -> Behaviour {
        let truth = &self.log.truth;
        let Some(instance) = truth.instance(instance) else { return Behaviour::Good };
        let release = truth.release(&instance.app, instance.release);
        release.and_then(|r| r.spec.env.get("BEHAVES")).map_or(Behaviour::Good, |name| Behaviour::named(name))
    }

    pub fn time_to_make(&mut self, _assignment: &Assignment) -> u64 {
        match self.faults.is_harsh() && self.rng.chance(50) {
            true => {
                self.cover("a container took long to make");
                self.rng.range(1000, 9000)
            }
            false => self.rng.range(20, 250),
        }
    }

    pub fn start_ends(&mut self, node: usize, assignment: &Assignment, attempt: u32) {
        let key = (assignment.instance.id, attempt);
        let behaviour = behaviour(assignment);
        let fails = behaviour == Behaviour::Broken
            || self.is_bad_node(node)
            || (self.faults.is_harsh() && self.rng.chance(20));
        if fails {
            self.cover("a container could not be started");
            return self.see(node, key, Seen::StartFailed { why: "no such program".into() });
        }

        let lease = match is_exclusive(assignment) {
            true => {
                let word =
                    self.nodes[node].agent.as_ref().map(|agent| agent.word.clone()).unwrap_or_default();
                let Some(lease) = self.lease_for(&word, key.0) else {
                    self.cover("a start lacked the servers' word");
                    return self.see(node, key, Seen::StartFailed { why: "nobody confirms it".into() });
                };
                Some(lease)
            }
            false => None,
        };

        let ip = self.make_container(node, key, behaviour, lease);
        let port = assignment.process().and_then(|process| process.port);
        let address = port.map(|port| (ip, port).into());

        // Its end may be told first.
        let delay = self.rng.range(0, 2);
        self.process(node, delay, ProcessEvent::Seen { key, seen: Seen::Started { address } });
    }

    pub fn make_orphan(&mut self, node: usize, key: Key, word: &Word) {
        let behaviour = self.behaviour_of(key.0);
        let lease = match self.is_of_exclusive(key.0) {
            // Its maker was given none, and makes nothing.
            Some(true) if self.lease_for(word, key.0).is_none() => return,
            Some(true) => self.lease_for(word, key.0),
            Some(false) => None,
            // Forgotten meanwhile: what it was, nobody here can say.
            None => return,
        };
        self.make_container(node, key, behaviour, lease);
    }

    fn is_of_exclusive(&self, instance: InstanceId) -> Option<bool> {
        let instance = self.log.truth.instance(instance)?;
        let release = self.log.truth.release(&instance.app, instance.release)?;
        Some(release.spec.processes.get(&instance.process)?.placement.exclusive)
    }

    fn make_container(&mut self, node: usize, key: Key, behaviour: Behaviour, lease: Option<u64>) -> IpAddr {
        let used: Vec<IpAddr> = self.nodes[node].containers.values().map(|c| c.ip).collect();
        let nth = |n: u8| IpAddr::V4(Ipv4Addr::new(10, (node / 250) as u8, (node % 250) as u8, n));
        // The lowest that is free: addresses are used again soon.
        let ip = (2..=254).map(nth).find(|ip| !used.contains(ip)).expect("fewer than 250 containers");

        let answers_from = self.now
            + match behaviour {
                Behaviour::Slow => self.rng.range(1000, 3500),
                Behaviour::NeverReady => u64::MAX / 2,
                _ => self.rng.range(5, 300),
            };
        let container = Container { ip, behaviour, answers_from, sick_until: 0, exit: None, lease };
        self.nodes[node].containers.insert(key, container);

        if let Some(ends) = lease {
            self.machine(node, ends.saturating_sub(self.now), MachineEvent::LeaseEnds { key });
        }
        self.facts.push(Fact::ContainerStarted { node, key });
        self.note(|| format!("node-{} runs {}@{} {behaviour:?}", node + 1, key.0, key.1));

        let ends = match behaviour {
            Behaviour::Exits => Some(self.rng.range(0, 60)),
            Behaviour::Loops => Some(self.rng.range(500, 8000)),
            _ => None,
        };
        if let Some(after) = ends {
            self.machine(node, after, MachineEvent::Exit { key, exit: Exit::Code(1) });
        }

        ip
    }

    /// The response to a health check.
    pub fn answer(&self, node: usize, key: Key) -> Answer {
        let Some(container) = self.nodes[node].containers.get(&key).filter(|c| c.exit.is_none()) else {
            return Answer::Failed("it does not run".into());
        };
        match self.now >= container.answers_from && self.now >= container.sick_until {
            true => Answer::Well,
            false => Answer::Failed(Message::new(Reason::PortClosed, "nothing listens")),
        }
    }

    pub fn container_exits(&mut self, node: usize, key: Key, exit: Exit) {
        let Some(container) = self.nodes[node].containers.get_mut(&key).filter(|c| c.exit.is_none()) else {
            return;
        };
        container.exit = Some(exit.clone());
        self.note(|| format!("node-{} {}@{} ends: {exit}", node + 1, key.0, key.1));
        self.cut_requests(node, key);
        self.tell_end(node, key, exit);
    }

    /// The process, if there is one, hears of it; else whoever adopts it.
    pub fn tell_end(&mut self, node: usize, key: Key, exit: Exit) {
        let delay = self.rng.range(0, 3);
        self.process(node, delay, ProcessEvent::ContainerEnded(Ended { key, exit }));
    }

    pub fn container_ended(&mut self, node: usize, ended: Ended) {
        self.nodes[node].containers.remove(&ended.key);
        let is_stopped = self.nodes[node].agent.as_ref().is_some_and(|a| a.stopping.contains(&ended.key));
        if is_stopped {
            // Two tasks tell of it, in either order.
            let delay = self.rng.range(0, 2);
            if delay == 0 {
                self.see(node, ended.key, Seen::Stopped);
            } else {
                self.process(node, delay, ProcessEvent::StopEnds { key: ended.key });
            }
        }
        self.see(node, ended.key, Seen::Exited { exit: ended.exit, log_tail: vec!["last words".into()] });
    }

    /// Nobody is inside any more, or the time for that is over: it is asked to end.
    pub fn drained(&mut self, node: usize, key: Key, policy: &StopPolicy) {
        let proxy = self.nodes[node].proxy.as_ref();
        let closed_at = proxy.and_then(|p| p.closed.get(&key)).copied();
        let inside = proxy.and_then(|p| p.inside.get(&key)).map_or(0, |inside| inside.len());
        let grace_ms = policy.grace.as_millis() as u64;
        let Some(container) = self.nodes[node].containers.get(&key) else {
            return self.process(node, 1, ProcessEvent::StopEnds { key });
        };
        if container.exit.is_some() {
            // It ended by itself meanwhile, and the agent hears of it in a moment.
            return;
        }

        let is_stubborn = container.behaviour == Behaviour::Stubborn;
        if self.nodes[node].proxy.is_some() {
            let waited_ms = closed_at.map_or(0, |at| self.now - at);
            self.facts.push(Fact::Signalled { node, key, waited_ms, grace_ms, inside });
        }

        if is_stubborn {
            self.cover("a container did not end when asked to");
        } else {
            let after = self.rng.range(1, 300);
            self.machine(node, after, MachineEvent::Exit { key, exit: Exit::Code(0) });
        }
        self.process(node, grace_ms.max(1), ProcessEvent::GraceOver { key });
    }

    pub fn grace_over(&mut self, node: usize, key: Key) {
        self.kill_container(node, key);
    }

    pub fn kill_container(&mut self, node: usize, key: Key) {
        if self.nodes[node].containers.contains_key(&key) {
            // A process that waits for its disk takes a while to die.
            let delay = if self.rng.chance(200) { self.rng.range(100, 900) } else { self.rng.range(1, 5) };
            self.machine(node, delay, MachineEvent::Exit { key, exit: Exit::Signal(9) });
        }
    }

    /// A running container of somebody, for a fault to strike.
    pub fn any_container(&mut self) -> Option<(usize, Key)> {
        let all: Vec<(usize, Key)> = self
            .nodes
            .iter()
            .enumerate()
            .flat_map(|(n, node)| {
                node.containers.iter().filter(|(_, c)| c.exit.is_none()).map(move |(k, _)| (n, *k))
            })
            .collect();
        self.rng.pick(&all).copied()
    }

    pub fn id_of(&self, node: usize) -> NodeId {
        self.nodes[node].id
    }
}
