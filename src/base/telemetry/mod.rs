//! Logs warnings and transitions to standard error, and more with
//! `NODECTL_LOG=debug` (the syntax of tracing's `EnvFilter`).

pub mod figures;
mod health;
pub mod journal;

pub use health::Health;

use std::io::IsTerminal;
use tracing_subscriber::EnvFilter;

/// Warnings, and the transitions of the node. It reports the errors of openraft and sled itself.
const DEFAULT_FILTER: &str = "warn,nodectl_node=info,nodectl_node::upgrade=warn,nodectl_node::devcluster=warn,\
    nodectl_agent=info,nodectl_api=info,nodectl_controller=info,nodectl_forge=info,nodectl_proxy::control=info,\
    nodectl_base=info,nodectl_raft=info,openraft=off,sled=off";

/// Starts logging for this process. A second call changes nothing.
pub fn start() {
    let filter = EnvFilter::try_from_env("NODECTL_LOG").unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    let colours = std::io::stderr().is_terminal();
    // A failed write would be reported on standard error too, which panics if that is a closed terminal.
    let subscriber =
        tracing_subscriber::fmt().with_env_filter(filter).with_ansi(colours).log_internal_errors(false);

    let _ = if journal::is_connected() {
        // The journal records the time itself.
        subscriber.without_time().with_writer(journal::Journal).try_init()
    } else {
        subscriber.with_writer(std::io::stderr).try_init()
    };
}
