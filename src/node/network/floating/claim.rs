//! Decides whether this node has one floating address. It is pure: time and observations are arguments.
//!
//! A node follows the leader's orders while they keep coming. Without them, the network decides: the holder
//! stays until another machine claims the address, and a standby takes an address that nobody answers for.

use nodectl_model::address::Order;
use std::time::{Duration, Instant};

/// Longer than an election, so that a change of leader goes unnoticed.
const ORDER_LIFETIME: Duration = Duration::from_secs(2);
/// Two of the leader's calls. A standby starts to probe when they have not come.
const ORDER_INTERVAL: Duration = Duration::from_millis(500);
/// Five unanswered probes.
const SILENCE: Duration = Duration::from_millis(1500);
/// Time for one standby's announcement to reach the next.
const RANK_DELAY: Duration = Duration::from_millis(600);
/// New clients wait for as long as the old holder finishes its connections.
pub(super) const DRAIN_MAX: Duration = Duration::from_secs(5);
/// The wait for the successor's announcement.
const SUCCESSOR_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Free,
    Held,
    /// Still held, but new connections are blocked.
    Draining,
    /// No longer held. New connections stay blocked, because clients still send them here.
    Released,
}

/// The observations of one step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    /// The interface is up and the proxy serves.
    pub can_serve: bool,
    /// ARP or NDP tells whether another machine has the address.
    pub can_probe: bool,
    /// Another machine has claimed the address since the last step.
    pub has_rival: bool,
    pub has_connections: bool,
    pub is_leaving: bool,
}

#[derive(Debug)]
pub(super) struct Claim {
    phase: Phase,
    since: Instant,
    order: Option<(Order, Instant)>,
    rank: Option<u32>,
    /// The last time at which the address was known to be in someone's care.
    attended_at: Instant,
}

impl Claim {
    /// The claim takes no unanswered address before `waits_until`.
    pub fn new(phase: Phase, rank: Option<u32>, now: Instant, waits_until: Instant) -> Self {
        Self { phase, since: now, order: None, rank, attended_at: waits_until }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn since(&self) -> Instant {
        self.since
    }

    pub fn is_held(&self) -> bool {
        matches!(self.phase, Phase::Held | Phase::Draining)
    }

    pub fn receive(&mut self, order: Order, rank: Option<u32>, now: Instant) {
        self.order = Some((order, now));
        self.rank = rank;
        self.attended_at = now + ORDER_INTERVAL;
    }

    /// The leader's order, if it is recent.
    pub fn order(&self, now: Instant) -> Option<Order> {
        self.order
            .filter(|(_, at)| now.saturating_duration_since(*at) < ORDER_LIFETIME)
            .map(|(order, _)| order)
    }

    /// Whether the next phase may depend on another machine's answer to a probe.
    pub fn needs_probes(&self, now: Instant) -> bool {
        let is_order_late =
            self.order.is_none_or(|(_, at)| now.saturating_duration_since(at) >= ORDER_INTERVAL);
        match self.phase {
            Phase::Free => is_order_late && self.rank.is_some(),
            Phase::Held => is_order_late,
            Phase::Draining | Phase::Released => true,
        }
    }

    /// Starts again after a pause in which the kernel removed the address, and another node may have taken it.
    pub fn expire(&mut self, now: Instant) {
        *self = Self::new(Phase::Free, self.rank, now, now);
    }

    pub fn step(&mut self, facts: Facts, now: Instant) {
        let order = self.order(now);
        if facts.has_rival || !facts.can_probe || self.phase != Phase::Free {
            self.attended_at = self.attended_at.max(now);
        }

        let next = self.next_phase(order, facts, now);
        if next != self.phase {
            (self.phase, self.since) = (next, now);
        }
    }

    fn next_phase(&self, order: Option<Order>, facts: Facts, now: Instant) -> Phase {
        let elapsed = now.saturating_duration_since(self.since);
        match (self.phase, order) {
            (_, Some(Order::Hold)) | (Phase::Held, Some(Order::Keep)) => Phase::Held,
            (Phase::Free, None) if facts.can_serve && !facts.is_leaving && self.is_own_turn(now) => {
                Phase::Held
            }
            (Phase::Free, _) => Phase::Free,
            _ if facts.has_rival => Phase::Free,
            // A standby can take the address only once it goes unanswered.
            (Phase::Held, None) if !facts.can_serve && facts.can_probe => Phase::Free,
            (Phase::Held, None) => Phase::Held,
            (Phase::Held, Some(Order::Release)) if facts.can_serve => Phase::Draining,
            (Phase::Draining, _) if facts.has_connections && elapsed < DRAIN_MAX => Phase::Draining,
            (Phase::Held | Phase::Draining, _) => Phase::Released,
            (Phase::Released, _) if elapsed < SUCCESSOR_MAX => Phase::Released,
            (Phase::Released, _) => Phase::Free,
        }
    }

    fn is_own_turn(&self, now: Instant) -> bool {
        let unanswered = now.saturating_duration_since(self.attended_at);
        self.rank.is_some_and(|rank| unanswered >= SILENCE + RANK_DELAY * rank)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Facts = Facts {
        can_serve: true,
        can_probe: true,
        has_rival: false,
        has_connections: false,
        is_leaving: false,
    };
    const RIVAL: Facts = Facts { has_rival: true, ..HEALTHY };

    struct Node(Claim, Instant);

    impl Node {
        fn ordered(order: Order, rank: Option<u32>) -> Self {
            let now = Instant::now();
            let mut node = Node(Claim::new(Phase::Free, rank, now, now), now);
            node.run(100, Some(order), HEALTHY);
            node
        }

        /// Steps every 100 ms, each time with `order` from the leader.
        fn run(&mut self, milliseconds: u32, order: Option<Order>, facts: Facts) -> Phase {
            for _ in 0..milliseconds / 100 {
                self.1 += Duration::from_millis(100);
                if let Some(order) = order {
                    self.0.receive(order, self.0.rank, self.1);
                }
                self.0.step(facts, self.1);
            }
            self.0.phase()
        }
    }

    #[test]
    fn holder_without_a_leader_keeps_the_address_until_another_machine_claims_it() {
        let mut node = Node::ordered(Order::Hold, Some(0));
        assert_eq!(node.run(1000, Some(Order::Hold), RIVAL), Phase::Held);
        assert_eq!(node.run(600_000, None, HEALTHY), Phase::Held);
        assert_eq!(node.run(100, None, RIVAL), Phase::Free);
        assert_eq!(node.run(60_000, None, RIVAL), Phase::Free);
    }

    #[test]
    fn standbys_without_a_leader_take_an_unanswered_address_in_turn() {
        let [mut first, mut second] = [1, 2].map(|rank| Node::ordered(Order::Release, Some(rank)));
        for node in [&mut first, &mut second] {
            assert_eq!(node.run(60_000, Some(Order::Release), HEALTHY), Phase::Free);
            assert_eq!(node.run(60_000, None, RIVAL), Phase::Free);
        }

        assert_eq!(first.run(2100, None, HEALTHY), Phase::Held);
        assert_eq!(second.run(2600, None, HEALTHY), Phase::Free);
    }

    #[test]
    fn node_that_cannot_tell_or_serve_never_takes_an_address_unasked() {
        for (rank, facts) in [
            (None, HEALTHY),
            (Some(0), Facts { can_probe: false, ..HEALTHY }),
            (Some(0), Facts { can_serve: false, ..HEALTHY }),
            (Some(0), Facts { is_leaving: true, ..HEALTHY }),
        ] {
            assert_eq!(
                Node::ordered(Order::Release, rank).run(60_000, None, facts),
                Phase::Free,
                "{facts:?}"
            );
        }
    }

    #[test]
    fn release_waits_for_connections_for_a_bounded_time() {
        let busy = Facts { has_connections: true, ..HEALTHY };
        let [mut quick, mut slow] = [(); 2].map(|()| Node::ordered(Order::Hold, Some(0)));
        for node in [&mut quick, &mut slow] {
            assert_eq!(node.run(4000, Some(Order::Release), busy), Phase::Draining);
        }

        assert_eq!(quick.run(100, Some(Order::Release), HEALTHY), Phase::Released);
        assert_eq!(quick.run(100, Some(Order::Release), RIVAL), Phase::Free);
        assert_eq!(slow.run(1200, Some(Order::Release), busy), Phase::Released);
    }

    #[test]
    fn node_that_hung_forgets_its_order() {
        let mut node = Node::ordered(Order::Hold, Some(0));
        node.0.expire(node.1);
        assert_eq!(node.run(1000, None, HEALTHY), Phase::Free);
    }
}
