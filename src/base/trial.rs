//! Whether this process is part of a node in trial mode, which runs static sites as plain processes.
//! `model::cluster::trial` has the rules, and `node::trial` chooses the mode.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The argument that passes the mode to a child process.
pub const FLAG: &str = "--trial";

/// Global because it describes the process, as its privileges do.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Set for the children of a node with host processes.
const ENDS_WITH_NODE: &str = "NODECTL_ENDS_WITH_NODE";

static HOST_DIRECTORY: OnceLock<String> = OnceLock::new();

/// Puts this process into trial mode for good. Call it before starting a thread.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

pub fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// As [`enable`], for `dev --no-isolation`: an app's commands may run in `directory`, as host processes.
pub fn enable_with_host_processes(directory: String) {
    enable();
    HOST_DIRECTORY.get_or_init(|| directory);
}

/// The canonical path of the directory in which host processes may run.
pub fn host_directory() -> Option<&'static str> {
    HOST_DIRECTORY.get().map(String::as_str)
}

/// The variable that makes [`ends_with_node`] true in a child. A node with host processes leaves nothing running.
pub fn child_variable() -> Option<(&'static str, &'static str)> {
    host_directory().map(|_| (ENDS_WITH_NODE, "1"))
}

/// Whether this shim or proxy must exit when its node does.
pub fn ends_with_node() -> bool {
    std::env::var_os(ENDS_WITH_NODE).is_some()
}

/// [`FLAG`], in trial mode.
pub fn flag() -> Option<&'static str> {
    is_enabled().then_some(FLAG)
}
