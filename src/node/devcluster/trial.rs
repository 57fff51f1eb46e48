//! Simulated machines in trial mode. Each is a tree of processes with a loopback address, instead of namespaces.

use super::machine::tree;
use anyhow::Context;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Child;
use std::{fs, io};

/// Moves the machines' ports above 1023, and away from those of a real node on this host.
const PORT_OFFSET: u16 = 20_000;
const SUBNET_FILE: &str = "loopback-subnet";

/// The port that a machine uses in place of a standard one, in either mode.
pub fn port(standard: u16) -> u16 {
    if nodectl_base::trial::is_enabled() { standard + PORT_OFFSET } else { standard }
}

/// The cluster's /24. The first start chooses it at random, so that several clusters can run at once.
pub fn subnet(data_dir: &Path) -> anyhow::Result<Ipv4Addr> {
    let path = data_dir.join(SUBNET_FILE);
    if !path.exists() {
        let [second, third] = nodectl_base::clock::random_bytes::<2>();
        let text = Ipv4Addr::new(127, 1 + second % 127, third, 0).to_string();
        nodectl_base::durable::replace(&path, &path.with_extension("tmp"), 0o600, text.as_bytes())
            .with_context(|| format!("could not write {}", path.display()))?;
    }
    fs::read_to_string(&path)?.trim().parse().with_context(|| format!("{} is damaged", path.display()))
}

/// Makes this process inherit its orphaned descendants, as a PID 1 does. A process group would not hold them,
/// because shims and proxies have their own sessions.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?)
}

/// Waits until `init` or this process's parent exits, then kills all descendants. Calls `on_ready` once that is certain.
pub fn supervise(mut init: Child, on_ready: impl FnOnce()) -> anyhow::Result<()> {
    // Blocked only now, because `init` would inherit the mask.
    let signals: SigSet =
        [Signal::SIGCHLD, Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM].into_iter().collect();
    signals.thread_block()?;
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
    adopt_orphans()?;
    on_ready();

    while init.try_wait()?.is_none() && signals.wait()? == Signal::SIGCHLD {}

    let own = Pid::this().as_raw();
    // Repeats until no child is left, because a process may fork before it is killed.
    loop {
        for pid in tree(own).into_iter().filter(|pid| *pid != own) {
            // Fails only if the process has ended.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        if nix::sys::wait::wait() == Err(nix::errno::Errno::ECHILD) {
            return Ok(());
        }
    }
}
