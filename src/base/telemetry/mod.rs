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

/// The modules that a filter may name as `nodectl::MODULE`, and the crates that contain them.
const NESTED_TARGETS: [(&str, &str); 15] = [
    ("acme", "controller"),
    ("alert", "controller"),
    ("background", "base"),
    ("backup", "proto"),
    ("clock", "base"),
    ("devcluster", "node"),
    ("discovery", "proxy"),
    ("git", "api"),
    ("mesh", "pki"),
    ("registry", "images"),
    ("task", "agent"),
    ("telemetry", "base"),
    ("upgrade", "node"),
    ("usage", "controller"),
    ("vault", "controller"),
];

/// Starts logging for this process. A second call changes nothing.
pub fn start() {
    let filter = filter_from_env().unwrap_or_else(|| EnvFilter::new(DEFAULT_FILTER));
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

/// The filter in `NODECTL_LOG`; `None` if it is unset or invalid.
fn filter_from_env() -> Option<EnvFilter> {
    EnvFilter::try_new(with_crate_targets(&std::env::var("NODECTL_LOG").ok()?)).ok()
}

/// Translates the library's paths in a filter to log targets, which start with a crate's name.
fn with_crate_targets(filter: &str) -> String {
    // These two name the node's wiring, which no single module holds.
    let filter = filter.replace("nodectl::cluster", "nodectl_node").replace("nodectl::host", "nodectl_node");
    let nested = NESTED_TARGETS.iter().fold(filter, |filter, (module, parent)| {
        filter.replace(&format!("nodectl::{module}"), &format!("nodectl_{parent}::{module}"))
    });
    nested.replace("nodectl::", "nodectl_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_may_name_modules_by_their_library_paths() {
        assert_eq!(
            with_crate_targets("warn,nodectl=info,nodectl::raft::wal=debug,nodectl::mesh=trace,h2=off"),
            "warn,nodectl=info,nodectl_raft::wal=debug,nodectl_pki::mesh=trace,h2=off"
        );
        assert_eq!(
            with_crate_targets("nodectl::acme=debug,nodectl::cluster=debug"),
            "nodectl_controller::acme=debug,nodectl_node=debug"
        );
    }
}
