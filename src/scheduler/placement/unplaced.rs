//! Reports the instances that a plan could not place.

use super::refusal::Refusal;
use nodectl_model::ids::{AppKey, NodeName, ProcessName, ReleaseNumber, Zone};
use std::collections::BTreeSet;
use std::fmt;

/// Instances of a process that no node can take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unplaced {
    pub app: AppKey,
    pub process: ProcessName,
    pub release: ReleaseNumber,
    pub slots: Vec<u32>,
    /// The draining nodes that these instances are stuck on.
    pub leaving: BTreeSet<NodeName>,
    /// The zones with no eligible node, for a process that must run in all zones or none.
    pub zones: BTreeSet<Zone>,
    pub refusal: Refusal,
}

impl fmt::Display for Unplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = format!("{}/{}", self.app, self.process);
        match self.slots.as_slice() {
            [slot] => write!(f, "{name}.{slot} ")?,
            slots => write!(f, "{} of {name} ", slots.len())?,
        }

        if !self.zones.is_empty() {
            let zones: Vec<&str> = self.zones.iter().map(|zone| zone.as_str()).collect();
            write!(f, "can't be placed in zone {}, and run in all zones or in none: ", zones.join(", "))?;
            self.refusal.fmt(f)
        } else if self.leaving.is_empty() {
            write!(f, "can't be placed: {}", self.refusal)
        } else {
            let nodes: Vec<&str> = self.leaving.iter().map(|n| n.as_str()).collect();
            let stay = if self.slots.len() == 1 { "stays" } else { "stay" };
            write!(f, "can't move off {} and {stay} there: {}", nodes.join(", "), self.refusal)
        }
    }
}
