//! Finds out whether an incident's bad requests came from one instance, one node or the proxy itself. Pure.

use super::paths::Request;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Fewer requests may have met one instance by chance.
const REQUESTS_MIN: u64 = 5;
const SHARE_PERCENT: u64 = 90;
/// Other instances must have answered in each part of the incident, since they may have existed for only some of it.
const PARTS_MAX: usize = 4;
const CAUSE_OF_THE_APP: &str = "the app returned this status";

/// The name of each instance, such as `web.1`, and that of its node.
pub(super) type Places = BTreeMap<u64, (String, String)>;

/// Gives the name of the group that an instance on a node belongs to.
type Grouping = fn(&str, &str) -> String;

/// The narrowest first.
const GROUPINGS: [Grouping; 2] =
    [|instance, node| format!("{instance} on {node}"), |_, node| format!("instances on {node}")];

/// An instance, or those of a process on one node.
struct Suspect {
    name: String,
    bad: u64,
    /// The other instances of the process.
    peers: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct Origin {
    /// The time of each bad request, oldest first.
    bad_at_ms: Vec<u64>,
    bad_by_instance: BTreeMap<u64, u64>,
    /// For each of the [`Origin::parts`], the requests that succeeded.
    good_by_instance: Vec<BTreeMap<u64, u64>>,
    by_cause: BTreeMap<String, u64>,
}

impl Origin {
    pub fn add_bad(&mut self, at_ms: u64, request: &Request) {
        self.bad_at_ms.push(at_ms);
        if let Some(instance) = request.instance {
            *self.bad_by_instance.entry(instance).or_default() += 1;
        }
        let cause = request.cause.as_deref().and_then(|cause| cause.split(':').next());
        if let Some(cause) = request.refusal().or(cause).filter(|cause| *cause != CAUSE_OF_THE_APP) {
            *self.by_cause.entry(cause.to_owned()).or_default() += 1;
        }
    }

    /// Divides the time of the bad requests into parts with equally many. Empty if no instance can be singled out.
    pub fn parts(&self, places: &Places) -> Vec<RangeInclusive<u64>> {
        if GROUPINGS.into_iter().all(|grouping| self.suspect(places, grouping).is_none()) {
            return Vec::new();
        }

        let last = self.bad_at_ms.len() - 1;
        let count = (last / 2).min(PARTS_MAX);
        let boundary_ms = |part: usize| self.bad_at_ms[part * last / count];
        (0..count).map(|part| boundary_ms(part)..=boundary_ms(part + 1)).collect()
    }

    /// Adds the instances of the requests that succeeded in the next of the [`Self::parts`].
    pub fn add_good(&mut self, instances: impl IntoIterator<Item = u64>) {
        let mut counts = BTreeMap::new();
        for instance in instances {
            *counts.entry(instance).or_default() += 1;
        }
        self.good_by_instance.push(counts);
    }

    /// Empty if nothing stands out.
    pub fn describe(&self, places: &Places) -> String {
        let total = self.bad_at_ms.len() as u64;
        let mut suspects = GROUPINGS.into_iter().filter_map(|grouping| self.suspect(places, grouping));
        let place = suspects.find(|suspect| self.have_answered(&suspect.peers)).map(
            |Suspect { name, bad, .. }| {
                format!("{bad} of {total} stored bad requests went to {name}, while other instances answered")
            },
        );

        let commonest = self.by_cause.iter().max_by_key(|(_, count)| **count);
        let cause = commonest.filter(|(_, count)| **count * 2 >= total).map(|(cause, count)| {
            format!("the proxy logged \"{cause}\" for {count} of {total} stored bad requests")
        });
        place.into_iter().chain(cause).collect::<Vec<_>>().join("; ")
    }

    /// The group with nearly all bad requests, if its process has had other instances.
    fn suspect(&self, places: &Places, grouping: Grouping) -> Option<Suspect> {
        let group_of = |(instance, node): &(String, String)| {
            (instance.split('.').next().map(str::to_owned), grouping(instance, node))
        };
        let mut bad_by_group = BTreeMap::<_, u64>::new();
        for (id, count) in &self.bad_by_instance {
            let Some(place) = places.get(id) else { continue };
            *bad_by_group.entry(group_of(place)).or_default() += count;
        }

        let ((process, name), bad) = bad_by_group.into_iter().max_by_key(|(_, bad)| *bad)?;
        let is_peer = |place| {
            let (other_process, other_name) = group_of(place);
            other_process == process && other_name != name
        };
        let peers: BTreeSet<u64> =
            places.iter().filter(|(_, place)| is_peer(*place)).map(|(id, _)| *id).collect();

        let stands_out = bad >= REQUESTS_MIN && bad * 100 >= self.bad_at_ms.len() as u64 * SHARE_PERCENT;
        (stands_out && !peers.is_empty()).then_some(Suspect { name, bad, peers })
    }

    fn have_answered(&self, peers: &BTreeSet<u64>) -> bool {
        let answers = |part: &BTreeMap<u64, u64>| peers.iter().filter_map(|id| part.get(id)).sum::<u64>();
        let mut by_part = self.good_by_instance.iter().map(answers);
        by_part.clone().sum::<u64>() >= REQUESTS_MIN && by_part.all(|count| count > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each request is the id of its instance, and takes a millisecond. Those of the `failing` instances are bad.
    fn claim(requests: &[u64], failing: &[u64]) -> Option<String> {
        let places = [(1, "web.1", "a"), (2, "web.2", "a"), (3, "web.3", "b"), (4, "api.1", "b")];
        let places: Places = places.map(|(id, name, node)| (id, (name.into(), node.into()))).into();
        let timed = || (0..).zip(requests.iter().copied());

        let mut origin = Origin::default();
        for (at_ms, id) in timed().filter(|(_, id)| failing.contains(id)) {
            origin.add_bad(at_ms, &Request { instance: Some(id), ..Request::default() });
        }
        for part in origin.parts(&places) {
            let good = timed().filter(|(at_ms, id)| part.contains(at_ms) && !failing.contains(id));
            origin.add_good(good.map(|(_, id)| id));
        }
        origin.describe(&places).split_once(',').map(|(claim, _)| claim.to_owned())
    }

    #[test]
    fn place_is_named_only_if_its_peers_did_well() {
        for (requests, failing, expected) in [
            ([1, 2, 1, 2], [1, 1], Some("10 of 10 stored bad requests went to web.1 on a")),
            ([1, 3, 2, 3], [1, 2], Some("10 of 10 stored bad requests went to instances on a")),
            ([1, 2, 3, 2], [1, 3], None),
            ([1, 1, 1, 1], [1, 1], None),
            ([1, 4, 1, 4], [1, 1], None),
        ] {
            assert_eq!(claim(&requests.repeat(5), &failing).as_deref(), expected);
        }
    }

    #[test]
    fn instance_that_failed_while_it_was_alone_is_not_named() {
        let together = [1, 2, 3, 2, 3, 2, 3, 1];
        let alone = [1; 30];
        for requests in [
            [&together[..], &alone].concat(),
            [&alone[..], &together].concat(),
            [&together[..], &alone, &together].concat(),
        ] {
            assert_eq!(claim(&requests, &[1]), None, "{requests:?}");
        }
    }
}
