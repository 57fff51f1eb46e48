//! Tries out the kernel features that containers need, for `nodectl node doctor`. Nothing is left behind.

use crate::network::{self, Network};
use crate::shim::spawn;
use crate::{Error, SealedExe};
use std::io;
use std::path::Path;

/// The capabilities that a node needs and Docker withholds by default, with their bits (capabilities(7)).
const CAPABILITIES: [(&str, u32); 2] = [("CAP_SYS_ADMIN", 21), ("CAP_NET_ADMIN", 12)];

pub const PRIVILEGES_FIX: &str = "start a Docker or Podman container with --privileged, give an LXC container \
    security.privileged and security.nesting, or remove CapabilityBoundingSet from a systemd unit";

/// Root cannot create containers here.
#[derive(Debug, thiserror::Error)]
#[error("{problem}: {}", PRIVILEGES_FIX)]
pub struct Unprivileged {
    pub problem: String,
}

/// Checks that this process, which runs as root, is not confined as in an ordinary container.
pub fn check_privileges() -> Result<(), Unprivileged> {
    let effective = rustix::thread::capabilities(None).map_or(u64::MAX, |sets| sets.effective.bits());
    let missing: Vec<&str> = CAPABILITIES
        .into_iter()
        .filter(|(_, bit)| effective & (1 << bit) == 0)
        .map(|(name, _)| name)
        .collect();
    if !missing.is_empty() {
        let problem = format!("root lacks capabilities that containers need ({})", missing.join(", "));
        return Err(Unprivileged { problem });
    }

    // With cgroup v1, the directory above the controllers is read-only on an ordinary host too.
    let mount =
        rustix::fs::statvfs("/sys/fs/cgroup/memory").or_else(|_| rustix::fs::statvfs("/sys/fs/cgroup"));
    if mount.is_ok_and(|mount| mount.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY)) {
        return Err(Unprivileged { problem: "/sys/fs/cgroup is mounted read-only".into() });
    }
    Ok(())
}

/// Why containers with data under `dir` cannot have user namespaces; `None` if they can.
pub async fn why_no_user_namespaces(dir: &Path) -> Result<Option<String>, Error> {
    spawn::probe(&SealedExe::of_self().map_err(Error::Spawn)?, dir).await
}

/// Builds a node's bridge and firewall in a temporary network namespace.
pub fn try_network() -> io::Result<()> {
    let attempt = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
        let dir = tempfile::tempdir()?;
        let config = network::Config {
            tag: "doctor".into(),
            run_dir: dir.path().to_owned(),
            state_dir: dir.path().to_owned(),
            allowed_gateway_ports: Vec::new(),
            people_ports: Vec::new(),
            inside: None,
            addressing: network::Addressing::default(),
        };

        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        runtime.block_on(Network::open(config)).map(drop).map_err(io::Error::other)
    });

    attempt.join().unwrap_or_else(|_| Err(io::Error::other("the network check panicked")))
}

/// Whether a time daemon disciplines the kernel's clock (adjtimex(2)).
pub fn is_clock_synchronized() -> io::Result<bool> {
    // SAFETY: `timex` consists of integers, so all zeroes are valid; with `modes` zero, adjtimex
    // only fills in the struct, which outlives the call.
    match unsafe { libc::adjtimex(&mut std::mem::zeroed()) } {
        -1 => Err(io::Error::last_os_error()),
        state => Ok(state != libc::TIME_ERROR),
    }
}
