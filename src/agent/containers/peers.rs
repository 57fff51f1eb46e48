//! The variables from which an instance learns its own name and those of its peers.
//!
//! They are read when a container starts and are no part of its assignment, so scaling restarts nothing.

use nodectl_model::ids::ProcessKey;
use nodectl_model::routes::instances::host;
use std::collections::BTreeSet;

/// A longer list would approach Linux's limit of 128 KiB for one variable.
const PEERS_MAX: usize = 1024;

/// The node's current knowledge of other instances.
pub trait Peers: Send + Sync {
    /// The slots that the process should have.
    fn slots(&self, process: &ProcessKey) -> Vec<u32>;

    /// The name of this node.
    fn node_name(&self) -> Option<String>;
}

/// `own` is 0 for a task, which has no name.
pub(super) fn variables(key: &ProcessKey, own: u32, slots: Vec<u32>) -> Vec<(String, String)> {
    let name = |slot: u32| host(&key.app.app, &key.process, slot);
    let mut slots = BTreeSet::from_iter(slots);
    let mut variables = Vec::new();

    if own > 0 {
        slots.insert(own);
        variables.push(("NODECTL_SLOT".into(), own.to_string()));
        variables.push(("NODECTL_HOST".into(), name(own)));
    }
    if slots.len() <= PEERS_MAX {
        variables.push(("NODECTL_PEERS".into(), Vec::from_iter(slots.into_iter().map(name)).join(",")));
    }

    variables
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};

    fn lines(own: u32, slots: Vec<u32>) -> Vec<String> {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("db").unwrap() };
        let key = ProcessKey { app, process: ProcessName::new("web").unwrap() };
        variables(&key, own, slots).into_iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn peers_include_the_instance_itself_but_not_a_task() {
        let peers = "NODECTL_PEERS=1.web.db.internal,2.web.db.internal,10.web.db.internal";
        assert_eq!(lines(2, vec![1, 10]), ["NODECTL_SLOT=2", "NODECTL_HOST=2.web.db.internal", peers]);
        assert_eq!(lines(0, vec![1, 2, 10]), [peers]);
    }

    #[test]
    fn oversized_peer_list_is_left_out() {
        assert_eq!(lines(1, (1..=2000).collect()).len(), 2);
    }
}
