//! Logs warnings and transitions to standard error, and more with
//! `NODECTL_LOG=debug` (the syntax of tracing's `EnvFilter`).

pub mod figures;

use std::io::IsTerminal;
use tracing_subscriber::EnvFilter;

/// Warnings, and the transitions of the node. It reports the errors of openraft and sled itself.
const DEFAULT_FILTER: &str = "warn,nodectl::node=info,nodectl::cluster=info,nodectl::host=info,\
    nodectl::background=info,nodectl::raft=info,openraft=off,sled=off";

/// Starts logging for this process. A second call changes nothing.
pub fn start() {
    let filter = EnvFilter::try_from_env("NODECTL_LOG").unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    let colours = std::io::stderr().is_terminal();
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(colours)
        .with_writer(std::io::stderr)
        .try_init();
}
