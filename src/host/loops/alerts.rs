//! Starts the alert loop on a server.

use crate::background::Tasks;
use crate::host::adapters::host::LocalHost;
use crate::vault::Vault;

pub(crate) fn spawn(_tasks: &mut Tasks, _host: &LocalHost, _vault: Option<&Vault>) {}
