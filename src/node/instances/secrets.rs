//! Decrypts secrets at container start, with the cluster key on a server or the node's key on a
//! worker.

use crate::state::source::StateSource;
use nodectl_agent::containers::{Given, Secrets};
use nodectl_controller::vault::Vault;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::project::Assignment;

pub struct Opener {
    pub node: NodeId,
    pub state_source: StateSource,
    /// On a server.
    pub vault: Option<Vault>,
}

impl Secrets for Opener {
    fn open(&self, assignment: &Assignment) -> Result<Given, String> {
        let mut given = Given::new();
        let mut wanted = assignment.secrets().peekable();
        if wanted.peek().is_none() {
            return Ok(given);
        }

        let mut sent = match &self.state_source {
            StateSource::Server(_) => Default::default(),
            StateSource::Worker(link) => link.open_secrets().map_err(|error| error.to_string())?,
        };
        for (id, version) in wanted {
            let value = match (self.state_source.store(), &self.vault) {
                (Some(raft), Some(vault)) => {
                    vault.open(&raft.view().state, &id, version).map_err(|error| error.to_string())?
                }
                (Some(_), None) => return Err("this server has no key for secrets".into()),
                (None, _) => sent
                    .remove(&(id.clone(), version))
                    .ok_or_else(|| format!("no server has sent its secret {id} (version {version}) yet"))?,
            };
            given.insert((id.name, version), value);
        }

        Ok(given)
    }

    fn of(&self, instance: InstanceId) -> Option<Given> {
        self.open(&self.state_source.assignment(self.node, instance)?).ok()
    }
}
