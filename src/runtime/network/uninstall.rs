//! Removes a stopped node's network from the host, without opening it first.

use super::records::Records;
use super::{Error, host};
use std::path::Path;

/// Removes the bridge, veths, tables and inserted firewall rules of the node with this `tag`, and turns IP
/// forwarding off if that node turned it on. `run_dir` is [`super::Config::run_dir`], which is `network` in the
/// node's run directory.
///
/// Blocks. Stop the node and its containers first, and delete its run directory afterwards. Parts that are
/// already gone are skipped.
///
/// # Errors
/// The tag is invalid, or the kernel or iptables refuses a removal.
pub fn remove_host_network(tag: &str, run_dir: &Path) -> Result<(), Error> {
    host::check_tag(tag)?;
    host::remove_all(tag, &Records::existing(run_dir))
}
