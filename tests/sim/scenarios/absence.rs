//! Runs in which the servers probe nodes that are down, and stateless instances leave those that are gone at
//! once. They have seeds of their own, so that the other seeds keep their histories.

use crate::log::ReplyTo;
use crate::sweep::Sweep;
use crate::world::World;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::absence::Contact;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use std::collections::BTreeMap;
use std::ops::Range;

/// Among the seeds with volumes, which run at feature level 3.
const SEEDS: Range<u64> = 2_400_000..2_500_000;
const DEFAULT_SEEDS: u64 = 30;

impl World {
    pub fn probes_absent_nodes(&self) -> bool {
        SEEDS.contains(&self.seed)
    }

    /// One round of `controller::nodes::absence`.
    pub fn probe_absent_nodes(&mut self, leader: usize, term: u64) {
        let state = self.nodes[leader].server.as_ref().expect("a leader is a server").state.clone();
        let now = self.cluster_now();
        for node in state.nodes.values().filter(|node| state.needs_absence_probe(node, now)) {
            let Some(target) = self.node_of(node.id) else { continue };
            let contacts: BTreeMap<NodeId, Contact> = self
                .servers()
                .filter(|server| *server != target)
                .map(|server| (self.nodes[server].id, self.contact(leader, server, target)))
                .collect();

            if let Some(report) = state.judge_absence(node, &contacts) {
                self.cover("a node was declared gone");
                let action = Action::Maintain(Maintenance::DeclareGone(report));
                self.propose(leader, Some(term), "detector", action, ReplyTo::Nobody);
            } else if contacts.values().any(|contact| *contact == Contact::Accepted) {
                self.cover("a down node still accepted connections");
            }
        }
    }

    /// The kernel of a machine with power answers for the proxy, whatever became of the node process.
    fn contact(&self, leader: usize, server: usize, target: usize) -> Contact {
        if !self.talks(leader, server) {
            Contact::Unknown
        } else if self.reaches(server, target) && self.reaches(target, server) {
            Contact::Accepted
        } else {
            Contact::Failed
        }
    }
}

#[test]
fn early_replacement_keeps_every_invariant() {
    let sweep = Sweep {
        first_seeds: &[SEEDS.start],
        covering_count: DEFAULT_SEEDS,
        pinned_seeds: &[],
        has_large_worlds: false,
        events: &["a node was declared gone", "a down node still accepted connections"],
    };
    sweep.check();
}
