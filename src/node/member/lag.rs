//! Decides from the leader's heartbeat replies whether this server's state lags. Pure.

/// The heartbeats in a row without progress that mean a lag. One may only have been slow.
const MISSES_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The leader's log index in its previous reply.
    expected_index: u64,
    misses: u32,
}

impl Lag {
    /// Records one heartbeat, and returns whether the state lags. `leader_index` is `None` if no leader with a quorum
    /// replied. A follower is always a little behind, so it must only have reached the index of the previous reply.
    pub fn handle_heartbeat(&mut self, own_index: u64, leader_index: Option<u64>) -> bool {
        let is_current = leader_index.is_some() && own_index >= self.expected_index;
        self.misses = if is_current { 0 } else { self.misses.saturating_add(1) };
        self.expected_index = leader_index.unwrap_or(self.expected_index);
        self.misses >= MISSES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdicts<const N: usize>(heartbeats: [(u64, Option<u64>); N]) -> [bool; N] {
        let mut lag = Lag::default();
        heartbeats.map(|(own, leader)| lag.handle_heartbeat(own, leader))
    }

    #[test]
    fn follower_of_a_busy_leader_does_not_lag() {
        assert_eq!(verdicts([(5, Some(9)), (20, Some(30)), (30, Some(50)), (60, Some(70))]), [false; 4]);
    }

    #[test]
    fn follower_lags_while_it_does_not_reach_the_leader() {
        assert_eq!(verdicts([(5, Some(5)), (5, None), (5, None), (5, Some(5))]), [false, false, true, false]);
    }

    #[test]
    fn follower_that_applies_nothing_lags_until_it_has_caught_up() {
        let heartbeats = [(5, Some(6)), (5, Some(6)), (5, Some(6)), (5, Some(9)), (9, Some(9))];
        assert_eq!(verdicts(heartbeats), [false, false, true, true, false]);
    }
}
