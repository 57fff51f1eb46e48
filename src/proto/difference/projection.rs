//! Replaces the large parts of a worker's projection with patches, and restores them.

use super::{Mismatch, patch};
use crate::v1;
use crate::v1::projection::Routes;
use prost::Message;
use std::mem::take;

/// The parts that one stream carried last. Each end of the stream has a copy.
#[derive(Default)]
pub struct Baseline {
    assignments: Part,
    rules: Part,
    peers: Part,
    /// The steps of a rollout change the same service again and again.
    delta: Part,
}

/// A part as the server encoded it. The worker's own encoding would lack the fields of a newer server.
#[derive(Default)]
struct Part(Vec<u8>);

impl Baseline {
    /// Moves parts of `message` into its patches.
    pub fn pack(&mut self, message: &mut v1::Projection) {
        let assignments = self.assignments.pack(message.assignments.take());
        let mut patches = v1::ProjectionPatches { assignments, ..Default::default() };
        match message.routes.take() {
            None => {}
            Some(Routes::Table(mut table)) => {
                patches.rules = self.rules.pack(Some(v1::WireRules { rules: take(&mut table.rules) }));
                patches.peers = self.peers.pack(Some(v1::WirePeers { peers: take(&mut table.peers) }));
                message.routes = Some(Routes::Table(table));
            }
            Some(Routes::Delta(mut delta)) => {
                patches.rules = self.rules.pack(delta.rules.take());
                patches.peers = self.peers.pack(delta.peers.take());
                patches.delta = self.delta.pack(Some(delta));
            }
        }
        message.patches = Some(patches);
    }

    /// Reverses [`Baseline::pack`]. A message without patches stays as it is.
    pub fn unpack(&mut self, message: &mut v1::Projection) -> Result<(), Mismatch> {
        let Some(patches) = message.patches.take() else { return Ok(()) };
        message.assignments = self.assignments.unpack(patches.assignments)?;
        let rules = self.rules.unpack::<v1::WireRules>(patches.rules)?;
        let peers = self.peers.unpack::<v1::WirePeers>(patches.peers)?;

        if let Some(delta) = self.delta.unpack::<v1::TableDelta>(patches.delta)? {
            message.routes = Some(Routes::Delta(v1::TableDelta { rules, peers, ..delta }));
        } else if let Some(Routes::Table(table)) = &mut message.routes {
            table.rules = rules.ok_or(Mismatch)?.rules;
            table.peers = peers.ok_or(Mismatch)?.peers;
        }
        Ok(())
    }
}

impl Part {
    fn pack(&mut self, value: Option<impl Message>) -> Option<v1::Patch> {
        let old = std::mem::replace(&mut self.0, value?.encode_to_vec());
        Some(patch::between(&old, &self.0))
    }

    fn unpack<M: Message + Default>(&mut self, received: Option<v1::Patch>) -> Result<Option<M>, Mismatch> {
        let Some(received) = received else { return Ok(None) };
        self.0 = patch::apply(&self.0, &received)?;
        M::decode(&self.0[..]).map(Some).map_err(|_| Mismatch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends the messages over one stream, and returns the size of each.
    fn send<const N: usize>(messages: [v1::Projection; N]) -> [usize; N] {
        let mut server = Baseline::default();
        let mut worker = Baseline::default();
        messages.map(|original| {
            let mut message = original.clone();
            server.pack(&mut message);
            let bytes = message.encode_to_vec();

            let mut received = v1::Projection::decode(&bytes[..]).unwrap();
            worker.unpack(&mut received).unwrap();
            assert_eq!(received, original);
            bytes.len()
        })
    }

    #[test]
    fn changed_instance_is_sent_without_its_release_or_its_neighbours() {
        let assigned = |count: u64, changed: u64| {
            let assignment = |id| v1::WireAssignment {
                instance: Some(v1::Instance { id, superseded: id == changed, ..Default::default() }),
                release: Some(v1::Release { image_name: "x".repeat(2000), ..Default::default() }),
            };
            let assignments = (0..count).map(assignment).collect();
            let list = v1::AssignmentList { assignments, ..Default::default() };
            v1::Projection { assignments: Some(list), ..Default::default() }
        };

        let [first, rest @ ..] = send([
            assigned(30, 99),
            v1::Projection::default(),
            assigned(30, 7),
            assigned(29, 7),
            assigned(0, 0),
        ]);
        assert!(first > 60_000);
        assert!(rest.iter().all(|bytes| *bytes < 100), "{rest:?}");
    }

    #[test]
    fn one_rule_and_one_peer_are_sent_without_the_others() {
        let rule = |number| v1::WireRule { path: format!("/{number}"), ..Default::default() };
        let peer = |number| (format!("{number:032}"), v1::WirePeer::default());
        let table = v1::RoutingTable {
            rules: (0..300).map(rule).collect(),
            peers: (0..100).map(peer).collect(),
            ..Default::default()
        };
        let delta = v1::TableDelta {
            rules: Some(v1::WireRules { rules: (1..301).map(rule).collect() }),
            peers: Some(v1::WirePeers { peers: (0..101).map(peer).collect() }),
            ..Default::default()
        };

        let routes = [Routes::Table(table), Routes::Delta(v1::TableDelta::default()), Routes::Delta(delta)];
        let [first, _, last] =
            send(routes.map(|it| v1::Projection { routes: Some(it), ..Default::default() }));
        assert!(first > 5000 && last < 100, "{first} {last}");
    }
}
