//! Starts the alert loop on a server.

use crate::background::{Policy, Tasks};
use crate::serve::local_host::LocalHost;
use crate::state::source::StateSource;
use crate::vault::Vault;

pub(crate) fn spawn(tasks: &mut Tasks, host: &LocalHost, vault: Option<&Vault>) {
    let (StateSource::Server(raft), Some(vault)) = (&host.ground, vault) else { return };
    let work = crate::alert::run(raft.clone(), vault.clone(), host.usage.clone());
    let shutdown = tasks.shutdown.clone();
    tasks.spawn("alerts", Policy::Essential, async move {
        shutdown.run_until_cancelled(work).await;
        Ok(())
    });
}
