//! Plans Raft membership changes, one at a time. There are up to five voters, spread over zones and
//! added as learners first. A lost voter is demoted after a delay, and only with a replacement. A
//! removed server, or one that lost its store, is demoted first because it counts against every
//! quorum.

#[doc(inline)]
pub use nodectl_model::cluster::servers::voters_wanted;
pub use nodectl_model::cluster::servers::voters_wanted_in;
use nodectl_model::ids::Zone;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A voter that is down this long is replaced. Longer than a reboot.
pub const REPLACED_AFTER: Duration = Duration::from_secs(60);
/// A learner within this many entries of the end of the log can vote without delaying commits.
const NEAR: u64 = 200;

/// A server as recorded in the cluster state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub raft_id: u64,
    pub zone: Zone,
    /// `None` while it is up.
    pub down_for: Option<Duration>,
}

/// The leader's view of the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    pub leader: u64,
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    /// The latest membership change is committed.
    pub settled: bool,
    pub last_log: u64,
    pub matched: BTreeMap<u64, u64>,
}

/// A single membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddLearner(u64),
    SetVoters(BTreeSet<u64>),
    RemoveLearner(u64),
    /// Transfer leadership before the current leader is demoted.
    HandOver {
        to: u64,
    },
}

/// Whether the server `raft_id` has yet to get a vote that the cluster needs, or to become a learner. Until
/// then the cluster tolerates fewer failures than its size suggests.
fn awaits_vote(raft_id: u64, servers: &BTreeMap<u64, &Zone>, members: &Members) -> bool {
    let Some(own_zone) = servers.get(&raft_id).filter(|_| members.settled) else { return true };
    let zones: Vec<&Zone> = servers.values().copied().collect();
    // A removed server keeps its vote for a moment.
    let voting: Vec<&Zone> = members.voters.iter().filter_map(|id| servers.get(id).copied()).collect();
    let voters_in = |zone: &Zone| voting.iter().filter(|other| **other == zone).count();

    let is_needed = voting.len() < voters_wanted_in(&zones)
        || voting.iter().any(|zone| voters_in(zone) > voters_in(own_zone) + 1);
    let has_role = members.voters.contains(&raft_id) || members.learners.contains(&raft_id) && !is_needed;
    !has_role
}

/// Whether the local server has yet to get a vote that the cluster needs, or to become a learner.
pub fn awaits_own_vote(store: &nodectl_raft::Handle) -> bool {
    let (metrics, state) = (store.metrics(), store.view().state);
    let servers = state.servers().filter_map(|node| Some((node.raft_id?.0, &node.zone))).collect();
    let members = Members {
        voters: metrics.voters.into_iter().collect(),
        learners: metrics.learners.into_iter().collect(),
        settled: metrics.membership_settled,
        ..Members::default()
    };
    awaits_vote(metrics.raft_id, &servers, &members)
}

/// The next change, or none. Pure.
pub fn next(servers: &[Server], members: &Members) -> Option<Change> {
    if !members.settled {
        return None;
    }

    let known: BTreeMap<u64, &Server> = servers.iter().map(|server| (server.raft_id, server)).collect();
    if let Some(gone) = members.learners.iter().find(|id| !known.contains_key(id)) {
        return Some(Change::RemoveLearner(*gone));
    }

    let is_member = |id: &u64| members.voters.contains(id) || members.learners.contains(id);
    if let Some(new) = known.keys().find(|id| !is_member(id)) {
        return Some(Change::AddLearner(*new));
    }

    let wanted = wanted(&known, members);
    let gone = members.voters.iter().find(|id| **id != members.leader && !known.contains_key(id));
    if let Some(gone) = gone {
        let mut voters = members.voters.clone();
        voters.remove(gone);
        return Some(Change::SetVoters(voters));
    }
    if let Some(more) = wanted.iter().find(|id| !members.voters.contains(id)) {
        let mut voters = members.voters.clone();
        voters.insert(*more);
        return Some(Change::SetVoters(voters));
    }

    // A removed leader is demoted before other surplus voters.
    let mut too_many: Vec<u64> = members.voters.difference(&wanted).copied().collect();
    too_many.sort_by_key(|id| known.contains_key(id));

    let leaving = *too_many.first()?;
    if leaving == members.leader {
        let to = wanted.iter().filter(|id| **id != leaving && reaches(members, **id));
        let to = to.max_by_key(|id| members.matched.get(*id).copied().unwrap_or(0))?;
        return Some(Change::HandOver { to: *to });
    }

    let mut voters = members.voters.clone();
    voters.remove(&leaving);
    (!voters.is_empty()).then_some(Change::SetVoters(voters))
}

fn reaches(members: &Members, id: u64) -> bool {
    id == members.leader || members.matched.get(&id).is_some_and(|matched| matched + NEAR >= members.last_log)
}

/// The desired voter set. A voter stays unless it is removed, down for too long, or surplus.
fn wanted(known: &BTreeMap<u64, &Server>, members: &Members) -> BTreeSet<u64> {
    let lost = |server: &Server| server.down_for.is_some_and(|down| down >= REPLACED_AFTER);
    let can_start = |server: &Server| server.down_for.is_none() && reaches(members, server.raft_id);
    let keeps = |server: &Server| members.voters.contains(&server.raft_id);
    let count = voters_wanted_in(&known.values().map(|server| &server.zone).collect::<Vec<_>>());

    let mut chosen: BTreeSet<u64> = BTreeSet::new();
    let mut zones: BTreeMap<&Zone, usize> = BTreeMap::new();
    let mut open: Vec<&Server> =
        known.values().copied().filter(|server| keeps(server) || can_start(server)).collect();
    while chosen.len() < count && !open.is_empty() {
        // Prefer live servers, then the zone with the fewest voters, current voters, the leader, the oldest.
        open.sort_by_key(|server| {
            (
                lost(server),
                zones.get(&server.zone).copied().unwrap_or(0),
                !keeps(server),
                server.raft_id != members.leader,
                server.raft_id,
            )
        });

        let next = open.remove(0);
        *zones.entry(&next.zone).or_default() += 1;
        chosen.insert(next.raft_id);
    }

    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn server(raft_id: u64, zone: &str) -> Server {
        Server { raft_id, zone: Zone::new(zone).unwrap(), down_for: None }
    }

    fn members(leader: u64, voters: &[u64], learners: &[u64]) -> Members {
        let all = voters.iter().chain(learners);
        Members {
            leader,
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            settled: true,
            last_log: 1000,
            matched: all.map(|id| (*id, 1000)).collect(),
        }
    }

    /// Applies `next` until it returns `None`, checking each step.
    fn settle(servers: &[Server], mut members: Members) -> Members {
        for _ in 0..50 {
            match next(servers, &members) {
                None => return members,
                Some(Change::AddLearner(id)) => {
                    members.learners.insert(id);
                    members.matched.insert(id, members.last_log);
                }
                Some(Change::RemoveLearner(id)) => {
                    assert!(members.learners.remove(&id));
                }
                Some(Change::HandOver { to }) => {
                    assert!(members.voters.contains(&to));
                    members.leader = to;
                }
                Some(Change::SetVoters(voters)) => {
                    let differ = voters.symmetric_difference(&members.voters).count();
                    assert_eq!(differ, 1, "one at a time: {:?} to {voters:?}", members.voters);
                    assert!(voters.contains(&members.leader), "the leader does not vote itself out");
                    let dropped: Vec<u64> = members.voters.difference(&voters).copied().collect();
                    members.learners.extend(dropped);
                    members.learners.retain(|id| !voters.contains(id));
                    members.voters = voters;
                }
            }
        }
        panic!("never settled: {members:?}");
    }

    fn voters(members: &Members) -> Vec<u64> {
        members.voters.iter().copied().collect()
    }

    #[test]
    fn a_cluster_grows_to_five_voters_and_no_further() {
        let mut now = members(1, &[1], &[]);
        let mut servers = vec![server(1, "a")];
        let mut counts = Vec::new();
        for id in 2..=7 {
            servers.push(server(id, "a"));
            now = settle(&servers, now);
            counts.push(now.voters.len());
        }
        assert_eq!(counts, [2, 3, 3, 5, 5, 5]);
    }

    #[test]
    fn new_server_awaits_its_vote_unless_enough_others_have_one() {
        let zone = Zone::new("a").unwrap();
        let awaits = |id, servers: &[u64], members| {
            awaits_vote(id, &servers.iter().map(|id| (*id, &zone)).collect(), &members)
        };

        assert!(awaits(3, &[1, 2, 3], members(1, &[1, 2], &[3])));
        assert!(awaits(3, &[1, 2, 3], Members { settled: false, ..members(1, &[1, 2, 3], &[]) }));
        assert!(!awaits(3, &[1, 2, 3], members(1, &[1, 2, 3], &[])));
        assert!(!awaits(4, &[1, 2, 3, 4], members(1, &[1, 2, 3], &[4])));
        assert!(awaits(5, &[1, 2, 3, 4, 5], members(1, &[1, 2, 3], &[4, 5])));
        assert!(awaits(4, &[1, 2, 4], members(1, &[1, 2, 3], &[4])), "it replaces server 3");
    }

    #[test]
    fn voters_are_spread_over_the_zones() {
        let servers: Vec<_> = [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "c"), (6, "b")]
            .map(|(id, zone)| server(id, zone))
            .into();
        let now = settle(&servers, members(1, &[1, 2, 3], &[]));
        let in_a = voters(&now).iter().filter(|id| **id <= 3).count();
        assert_eq!((now.voters.len(), in_a), (5, 2), "{now:?}");
        assert!(now.voters.contains(&1), "the leader keeps its vote");
    }

    #[test]
    fn three_servers_vote_if_five_would_not_survive_a_zone() {
        let servers = [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "c")].map(|(id, zone)| server(id, zone));
        assert_eq!(voters(&settle(&servers, members(1, &[1, 2, 3, 4, 5], &[]))), [1, 4, 5]);
    }

    #[test]
    fn down_voter_is_replaced_after_a_delay_by_a_caught_up_learner() {
        let mut servers: Vec<_> = (1..=4).map(|id| server(id, "a")).collect();
        let now = members(1, &[1, 2, 3], &[4]);
        assert_eq!(next(&servers, &now), None);

        servers[2].down_for = Some(Duration::from_secs(10));
        assert_eq!(next(&servers, &now), None, "it may be back in a moment");
        servers[2].down_for = Some(Duration::from_secs(61));

        let mut behind = now.clone();
        behind.matched.insert(4, 10);
        assert_eq!(next(&servers, &behind), None, "nobody can take its place yet");
        assert_eq!(voters(&settle(&servers, now)), [1, 2, 4]);
    }

    #[test]
    fn removed_server_loses_its_vote_even_as_leader() {
        let servers: Vec<_> = [2, 3, 4].map(|id| server(id, "a")).into();
        let now = settle(&servers, members(1, &[1, 2, 3], &[4]));
        assert_eq!(voters(&now), [2, 3, 4]);
        assert_ne!(now.leader, 1);
        assert!(now.learners.is_empty());
    }

    /// Adding a voter next to a dead one raises the quorum to three of four, so losing it would lose quorum.
    #[test]
    fn removed_voter_is_demoted_before_a_learner_is_promoted() {
        let servers: Vec<_> = [1, 3, 4].map(|id| server(id, "a")).into();
        let now = members(1, &[1, 2, 3], &[4]);
        assert_eq!(next(&servers, &now), Some(Change::SetVoters([1, 3].into())));
        assert_eq!(voters(&settle(&servers, now)), [1, 3, 4]);
    }

    #[test]
    fn membership_change_waits_for_the_previous_one_to_commit() {
        let unsettled = Members { settled: false, ..members(1, &[1], &[]) };
        assert_eq!(next(&[server(1, "a"), server(2, "a")], &unsettled), None);
    }

    proptest! {
        #[test]
        fn membership_converges_with_maximum_zone_coverage(
            zones in proptest::collection::vec(0..4u8, 1..9),
            voting in proptest::collection::vec(any::<bool>(), 9),
            down in proptest::collection::vec(any::<bool>(), 9),
        ) {
            let mut servers: Vec<Server> = zones
                .iter()
                .enumerate()
                .map(|(n, zone)| server(n as u64 + 1, &format!("z{zone}")))
                .collect();
            for (server, down) in servers.iter_mut().zip(&down).skip(1) {
                server.down_for = down.then_some(Duration::from_secs(3600));
            }
            let voters: Vec<u64> = servers.iter().zip(&voting).filter(|(s, v)| **v || s.raft_id == 1).map(|(s, _)| s.raft_id).collect();
            let now = settle(&servers, members(1, &voters, &[]));
            prop_assert!(now.voters.len() <= voters_wanted(servers.len()));
            let up: Vec<&Server> = servers.iter().filter(|s| s.down_for.is_none()).collect();
            let zones_up: BTreeSet<&Zone> = up.iter().map(|s| &s.zone).collect();
            let covered: BTreeSet<&Zone> = up.iter().filter(|s| now.voters.contains(&s.raft_id)).map(|s| &s.zone).collect();
            prop_assert_eq!(covered.len(), zones_up.len().min(now.voters.len()));
            prop_assert!(next(&servers, &now).is_none());
        }
    }
}
