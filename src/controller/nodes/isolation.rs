//! Detects a leader that the other servers cannot reach, although it reaches them. Pure.
//!
//! The leader opens Raft's connections, so its appends are still acknowledged when its own port is blocked.
//! Heartbeats, leases and forwarded writes travel the other way, and stop.

use std::time::Duration;

// All are in heartbeat intervals, which are 500 ms on a LAN.
/// A server that acknowledged an append this recently is alive.
const ALIVE: u32 = 2;
/// Long enough to rule out a busy moment, and well within a lease.
const HAND_OVER_AFTER: u32 = 6;
/// A node that cannot report for this long is down, whoever is at fault: its leases are about to expire.
const GRACE: u32 = 20;

/// Another server, as the leader sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Follower {
    pub raft_id: u64,
    pub is_voter: bool,
    /// The last log index that it is known to have.
    pub matched: u64,
    /// The time since its last acknowledgement of an append.
    pub since_ack: Duration,
    /// The time since its last heartbeat.
    pub since_heartbeat: Duration,
}

pub(super) struct Followers {
    pub all: Vec<Follower>,
    /// Includes the leader.
    pub voters: usize,
    pub heartbeat_interval: Duration,
}

impl Followers {
    /// Whether a node's missed heartbeats do not count yet. `raft_id` is `None` for a worker.
    pub fn excuses(&self, raft_id: Option<u64>) -> bool {
        let is_in_grace = |follower: &Follower| follower.since_heartbeat < self.heartbeat_interval * GRACE;
        let is_alive =
            self.alive().any(|follower| Some(follower.raft_id) == raft_id && is_in_grace(follower));

        is_alive || self.is_majority(self.unheard_voters(ALIVE).filter(|voter| is_in_grace(voter)).count())
    }

    /// The voter that should take over, if a majority cannot reach this leader.
    pub fn successor(&self) -> Option<u64> {
        let best = self.unheard_voters(HAND_OVER_AFTER).max_by_key(|voter| voter.matched)?;
        self.is_majority(self.unheard_voters(HAND_OVER_AFTER).count()).then_some(best.raft_id)
    }

    fn alive(&self) -> impl Iterator<Item = &Follower> {
        self.all.iter().filter(|follower| follower.since_ack < self.heartbeat_interval * ALIVE)
    }

    fn unheard_voters(&self, intervals: u32) -> impl Iterator<Item = &Follower> {
        let silence = self.heartbeat_interval * intervals;
        self.alive().filter(move |follower| follower.is_voter && follower.since_heartbeat >= silence)
    }

    fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.voters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters 2, 3 and so on, by the seconds since their last acknowledgement and heartbeat.
    fn followers(seconds: &[(u64, u64)]) -> Followers {
        let follower = |(raft_id, (ack, heartbeat)): (u64, &(u64, u64))| Follower {
            raft_id,
            is_voter: true,
            matched: raft_id,
            since_ack: Duration::from_secs(*ack),
            since_heartbeat: Duration::from_secs(*heartbeat),
        };
        let all = (2..).zip(seconds).map(follower).collect();
        Followers { all, voters: seconds.len() + 1, heartbeat_interval: Duration::from_millis(500) }
    }

    #[test]
    fn leadership_moves_only_to_a_live_majority_that_cannot_reach_the_leader() {
        assert_eq!(followers(&[(0, 3), (0, 3)]).successor(), Some(3));
        assert_eq!(followers(&[(0, 3), (0, 3), (0, 3), (9, 9)]).successor(), Some(4));

        for seconds in [&[(0, 2), (0, 3)][..], &[(0, 0), (0, 9)], &[(9, 9), (0, 9)], &[(0, 9)]] {
            assert_eq!(followers(seconds).successor(), None, "{seconds:?}");
        }
    }

    #[test]
    fn acknowledgements_excuse_missed_heartbeats_for_ten_seconds() {
        assert!(followers(&[(0, 9), (0, 0)]).excuses(Some(2)));
        assert!(!followers(&[(0, 10), (0, 0)]).excuses(Some(2)));
        assert!(!followers(&[(1, 2), (0, 0)]).excuses(Some(2)));
    }

    #[test]
    fn unreachable_leader_excuses_workers_too() {
        assert!(followers(&[(0, 1), (0, 2)]).excuses(None));
        assert!(!followers(&[(0, 0), (0, 2)]).excuses(None));
    }
}
