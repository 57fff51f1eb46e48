//! Chooses the holder of a floating address, and each node's order. It is pure.

use nodectl_model::address::Order;
use nodectl_model::ids::NodeId;

/// The nodes that watch an address closely, including its holder. The others are called only now and then.
const STANDBYS_MAX: usize = 8;

/// One node, as far as one address is concerned.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub id: NodeId,
    pub name: String,
    pub contact: Contact,
    pub is_held: bool,
    pub problem: Option<String>,
    /// The node is being drained or is about to stop.
    pub is_leaving: bool,
    pub is_cordoned: bool,
    pub is_server: bool,
    /// The number of addresses that the node holds.
    pub load: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contact {
    /// The node has not yet reported on this address to this leader.
    Awaited,
    Answers,
    Silent,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Choice {
    pub holder: Option<NodeId>,
    pub problem: Option<String>,
}

impl Candidate {
    fn can_serve(&self) -> bool {
        self.contact == Contact::Answers && self.problem.is_none()
    }
}

/// An address moves only if it must, because a move ends its long connections. `None` awaits more reports.
pub(super) fn choose(holder: Option<NodeId>, nodes: &[Candidate]) -> Option<Choice> {
    let awaits = |node: &Candidate| node.contact == Contact::Awaited;
    let preference = |node: &&Candidate| {
        // A node may have taken the address while there was no leader.
        (
            node.is_leaving,
            !node.is_held,
            Some(node.id) != holder,
            node.is_cordoned,
            node.load,
            !node.is_server,
        )
    };

    let best = nodes.iter().filter(|node| node.can_serve()).min_by_key(preference);
    let is_settled = best.is_some_and(|node| Some(node.id) == holder && node.is_held);
    if !is_settled && nodes.iter().any(awaits) {
        return None;
    }

    let problem = best.is_none().then(|| explain(nodes));
    Some(Choice { holder: best.map(|node| node.id), problem })
}

fn explain(nodes: &[Candidate]) -> String {
    const SHOWN: usize = 5;

    let reason = |node: &Candidate| match &node.problem {
        Some(problem) if node.contact == Contact::Answers => format!("{} {problem}", node.name),
        _ => format!("{} does not answer", node.name),
    };
    let mut reasons: Vec<String> = nodes.iter().take(SHOWN).map(reason).collect();
    reasons.extend((nodes.len() > SHOWN).then(|| format!("and {} more", nodes.len() - SHOWN)));
    reasons.join("; ")
}

/// The new holder waits until the others have let go, so that two nodes that answer never both have it.
pub(super) fn order(node: NodeId, holder: Option<NodeId>, nodes: &[Candidate]) -> Order {
    let Some(holder) = nodes.iter().find(|node| Some(node.id) == holder && node.can_serve()) else {
        return Order::Keep;
    };
    let may_hold = |other: &Candidate| match other.contact {
        Contact::Awaited => true,
        Contact::Answers => other.is_held,
        Contact::Silent => false,
    };

    if node != holder.id {
        Order::Release
    } else if !holder.is_held && nodes.iter().any(|other| other.id != node && may_hold(other)) {
        Order::Keep
    } else {
        Order::Hold
    }
}

/// The nodes in the order in which they take the address while there is no leader. One that has gone silent
/// keeps its turn, because it may only be cut off from this leader.
pub(super) fn standbys(holder: Option<NodeId>, nodes: &[Candidate]) -> Vec<NodeId> {
    let mut able: Vec<&Candidate> = nodes.iter().filter(|node| node.problem.is_none()).collect();
    able.sort_by_key(|node| {
        (Some(node.id) != holder, node.contact == Contact::Silent, node.is_leaving, !node.is_server)
    });
    able.into_iter().take(STANDBYS_MAX).map(|node| node.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Option<NodeId> = Some(NodeId(1));
    const TWO: Option<NodeId> = Some(NodeId(2));
    const THREE: Option<NodeId> = Some(NodeId(3));

    /// Three healthy nodes, of which the first holds the address.
    fn nodes(change: impl FnOnce(&mut [Candidate])) -> Vec<Candidate> {
        let node = |number: u128| Candidate {
            id: NodeId(number),
            name: format!("node-{number}"),
            contact: Contact::Answers,
            is_held: number == 1,
            problem: None,
            is_leaving: false,
            is_cordoned: false,
            is_server: true,
            load: 0,
        };
        let mut nodes: Vec<Candidate> = (1..=3).map(node).collect();
        change(&mut nodes);
        nodes
    }

    fn holder_after(change: impl FnOnce(&mut [Candidate])) -> Option<NodeId> {
        choose(ONE, &nodes(change)).unwrap().holder
    }

    #[test]
    fn address_stays_with_a_holder_that_can_serve() {
        assert_eq!(holder_after(|nodes| nodes[0].is_cordoned = true), ONE);
        assert_eq!(holder_after(|nodes| nodes[0].load = 5), ONE);
        assert_eq!(holder_after(|nodes| nodes[1].contact = Contact::Awaited), ONE);
        assert_eq!(holder_after(|nodes| nodes.iter_mut().for_each(|node| node.is_leaving = true)), ONE);
    }

    #[test]
    fn address_leaves_a_holder_that_is_silent_broken_or_leaving() {
        assert_eq!(holder_after(|nodes| nodes[0].contact = Contact::Silent), TWO);
        assert_eq!(holder_after(|nodes| nodes[0].problem = Some("has no running proxy".into())), TWO);
        assert_eq!(holder_after(|nodes| (nodes[0].is_leaving, nodes[1].is_cordoned) = (true, true)), THREE);
        assert_eq!(holder_after(|nodes| (nodes[0].is_leaving, nodes[1].load) = (true, 1)), THREE);
    }

    #[test]
    fn new_leader_waits_for_the_holder_and_accepts_a_takeover() {
        assert_eq!(choose(ONE, &nodes(|nodes| nodes[0].contact = Contact::Awaited)), None);
        assert_eq!(holder_after(|nodes| (nodes[0].is_held, nodes[2].is_held) = (false, true)), THREE);
    }

    #[test]
    fn successor_holds_only_after_the_old_holder_has_let_go() {
        let orders = |nodes: &[Candidate]| [1, 2].map(|node| order(NodeId(node), TWO, nodes));
        assert_eq!(orders(&nodes(|_| {})), [Order::Release, Order::Keep]);
        assert_eq!(orders(&nodes(|nodes| nodes[0].is_held = false)), [Order::Release, Order::Hold]);
        assert_eq!(orders(&nodes(|nodes| nodes[0].contact = Contact::Silent)), [Order::Release, Order::Hold]);
        assert_eq!(orders(&nodes(|nodes| nodes[1].contact = Contact::Silent)), [Order::Keep, Order::Keep]);
    }

    #[test]
    fn address_without_a_holder_names_each_nodes_reason() {
        let nodes = nodes(|nodes| {
            nodes.iter_mut().for_each(|node| node.problem = Some("has no carrier on eth1".into()));
            nodes[2].contact = Contact::Silent;
        });
        let problem = "node-1 has no carrier on eth1; node-2 has no carrier on eth1; node-3 does not answer";
        assert_eq!(choose(ONE, &nodes), Some(Choice { holder: None, problem: Some(problem.into()) }));
        assert_eq!(standbys(ONE, &nodes), []);
    }
}
