//! Resolves `chaos` targets to machines and partitions. Pure.

use std::collections::BTreeSet;

/// A machine's name and zone, which chaos targets match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineName {
    pub name: String,
    pub zone: String,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    #[error("name a node ({nodes}), a zone ({zones}) or leader")]
    None { nodes: String, zones: String },
    #[error("there is no node or zone {given:?}: the nodes are {nodes}, the zones {zones}")]
    Unknown { given: String, nodes: String, zones: String },
    #[error("there is no leader now: name a node ({nodes})")]
    NoLeader { nodes: String },
    #[error("the other side of the partition is empty: list fewer nodes, or use `from`")]
    NobodyElse,
}

/// Returns the indexes in `all` of the machines that `targets` name.
///
/// # Errors
/// A name is unknown. The error lists the valid names.
pub fn resolve(
    all: &[MachineName],
    leader: Option<&str>,
    targets: &[String],
) -> Result<BTreeSet<usize>, Error> {
    let nodes = || list(all.iter().map(|known| known.name.clone()));
    let zones = || list(all.iter().map(|known| known.zone.clone()));

    // Accept `node-1,node-2` as well as separate arguments.
    let names = targets.iter().flat_map(|target| target.split(',')).filter(|name| !name.is_empty());
    let mut found = BTreeSet::new();
    for given in names {
        let name = match given {
            "leader" => leader.ok_or_else(|| Error::NoLeader { nodes: nodes() })?,
            other => other,
        };
        let meant: Vec<usize> =
            (0..all.len()).filter(|at| all[*at].name == name || all[*at].zone == name).collect();
        if meant.is_empty() {
            return Err(Error::Unknown { given: given.to_owned(), nodes: nodes(), zones: zones() });
        }
        found.extend(meant);
    }

    if found.is_empty() {
        return Err(Error::None { nodes: nodes(), zones: zones() });
    }

    Ok(found)
}

fn list(names: impl Iterator<Item = String>) -> String {
    names.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(", ")
}

/// Returns the (sender, receiver) links to cut to separate `targets` from `from`, or from all other machines
/// if `from` is empty. With `one_way`, only traffic from the targets is cut.
///
/// # Errors
/// The other side of the partition is empty.
pub fn cuts(
    count: usize,
    targets: &BTreeSet<usize>,
    from: &BTreeSet<usize>,
    one_way: bool,
) -> Result<BTreeSet<(usize, usize)>, Error> {
    let is_other = |at: &usize| !targets.contains(at) && (from.is_empty() || from.contains(at));
    let others: Vec<usize> = (0..count).filter(is_other).collect();
    if others.is_empty() {
        return Err(Error::NobodyElse);
    }

    let there = targets.iter().flat_map(|one| others.iter().map(|other| (*one, *other)));
    let mut all: BTreeSet<(usize, usize)> = there.collect();
    if !one_way {
        let back: Vec<_> = all.iter().map(|(one, other)| (*other, *one)).collect();
        all.extend(back);
    }

    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn five() -> Vec<MachineName> {
        let zones = ["a", "b", "c", "a", "b"];
        let name = |(at, zone): (usize, &&str)| MachineName {
            name: format!("node-{}", at + 1),
            zone: format!("zone-{zone}"),
        };
        zones.iter().enumerate().map(name).collect()
    }

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn nodes_zones_and_the_leader_are_found_by_name() {
        let cases: [(&[&str], &[usize]); 5] = [
            (&["node-2"], &[1]),
            (&["zone-a"], &[0, 3]),
            (&["leader"], &[4]),
            (&["leader", "zone-b"], &[1, 4]),
            (&["node-1,node-3"], &[0, 2]),
        ];
        for (targets, expected) in cases {
            let found = resolve(&five(), Some("node-5"), &texts(targets)).unwrap();
            assert_eq!(found.into_iter().collect::<Vec<_>>(), expected, "{targets:?}");
        }
    }

    #[test]
    fn unknown_target_error_lists_nodes_and_zones() {
        let error = resolve(&five(), None, &texts(&["node-9"])).unwrap_err().to_string();
        assert_eq!(
            error,
            "there is no node or zone \"node-9\": the nodes are node-1, node-2, node-3, node-4, node-5, \
             the zones zone-a, zone-b, zone-c"
        );
        let error = resolve(&five(), None, &texts(&["leader"])).unwrap_err();
        assert!(matches!(error, Error::NoLeader { .. }));
        assert!(matches!(resolve(&five(), None, &[]), Err(Error::None { .. })));
    }

    #[test]
    fn partitions_can_be_symmetric_one_way_or_pairwise() {
        let set = |these: &[usize]| these.iter().copied().collect::<BTreeSet<_>>();
        let both = cuts(3, &set(&[0]), &set(&[]), false).unwrap();
        assert_eq!(both, [(0, 1), (0, 2), (1, 0), (2, 0)].into());
        let one_way = cuts(3, &set(&[0]), &set(&[]), true).unwrap();
        assert_eq!(one_way, [(0, 1), (0, 2)].into());
        let bridge = cuts(3, &set(&[0]), &set(&[1]), false).unwrap();
        assert_eq!(bridge, [(0, 1), (1, 0)].into());
        assert_eq!(cuts(2, &set(&[0, 1]), &set(&[]), false), Err(Error::NobodyElse));
    }
}
