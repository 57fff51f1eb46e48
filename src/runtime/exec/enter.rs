//! Joins all of a running container's namespaces, or none on failure.

use crate::host::sys;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// A container's process and the non-empty set of its namespaces to join.
#[derive(Debug)]
pub(crate) struct Target {
    process: OwnedFd,
    namespaces: libc::c_int,
    /// The root to chroot into, if the container has no mount namespace of its own.
    root: Option<OwnedFd>,
}

/// Files of /proc/PID/ns with the flags of setns(2).
const NAMESPACES: [(&str, libc::c_int); 8] = [
    ("user", libc::CLONE_NEWUSER),
    ("pid", libc::CLONE_NEWPID),
    ("mnt", libc::CLONE_NEWNS),
    ("net", libc::CLONE_NEWNET),
    ("ipc", libc::CLONE_NEWIPC),
    ("uts", libc::CLONE_NEWUTS),
    ("cgroup", libc::CLONE_NEWCGROUP),
    ("time", CLONE_NEWTIME),
];

/// CLONE_NEWTIME of linux/sched.h.
const CLONE_NEWTIME: libc::c_int = 0x80;

/// The namespaces that every node-managed container has.
const OF_A_NODE: libc::c_int = libc::CLONE_NEWPID
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWCGROUP;

const ENDED: &str = "the container has ended";

impl Target {
    /// Opens the process of a node-managed container by pid and start time. All such containers have the same
    /// kinds of namespaces.
    ///
    /// # Errors
    /// The process has exited.
    pub(crate) fn of_node(pid: i32, start_time: u64, has_user_namespace: bool) -> Result<Self, String> {
        let process = open(pid, start_time)?;
        let user = if has_user_namespace { libc::CLONE_NEWUSER } else { 0 };
        Ok(Self { process, namespaces: OF_A_NODE | user, root: None })
    }

    /// Opens the process of an OCI bundle's container, selecting the namespaces that differ from this
    /// process's.
    ///
    /// # Errors
    /// The process has exited, or its root is the same as this process's.
    pub(crate) fn of_bundle(pid: i32, start_time: u64) -> Result<Self, String> {
        let process = open(pid, start_time)?;
        let mut namespaces = 0;
        for (name, flag) in NAMESPACES {
            if differs(pid, name)? {
                namespaces |= flag;
            }
        }

        let has_mounts = namespaces & libc::CLONE_NEWNS != 0;
        let root = if has_mounts { None } else { Some(root_of(pid)?) };
        // Rule out pid reuse during the reads above.
        if !sys::is_alive(pid, start_time) {
            return Err(ENDED.to_owned());
        }

        Ok(Self { process, namespaces, root })
    }

    /// Joins the network of another container now, instead of this one's in [`Self::enter`]. That has
    /// to come first: from inside this container's user namespace, the kernel would refuse it.
    ///
    /// # Errors
    /// The other container has exited, or `setns` fails.
    pub(crate) fn enter_network_of(&mut self, pid: i32, start_time: u64) -> Result<(), String> {
        nix::sched::setns(open(pid, start_time)?, nix::sched::CloneFlags::CLONE_NEWNET)
            .map_err(|error| format!("could not enter the instance's network: {error}"))?;
        self.namespaces &= !libc::CLONE_NEWNET;
        Ok(())
    }

    /// Joins the namespaces and becomes root in the container's user namespace.
    ///
    /// # Errors
    /// The container has exited, or a system call fails.
    pub(crate) fn enter(&self) -> Result<(), String> {
        // SAFETY: a descriptor and flags; all or none of the namespaces are entered.
        if unsafe { libc::setns(self.process.as_raw_fd(), self.namespaces) } < 0 {
            return Err(format!("could not enter the container: {}", io::Error::last_os_error()));
        }
        if let Some(root) = &self.root {
            let entered = rustix::process::fchdir(root).and_then(|()| rustix::process::chroot("."));
            entered.map_err(|error| format!("could not enter the container's root: {error}"))?;
        }

        // Switch from the host's root, which is unmapped in the user namespace, to the container's root.
        become_user(0, 0, &[]).map_err(|e| format!("could not become the container's root: {e}"))
    }
}

/// Joins the mount namespace of a container being created, and sets fsuid and fsgid to its root. The other
/// ids are unchanged.
///
/// # Errors
/// The container has exited, or a system call fails.
pub(crate) fn enter_mounts(pid: i32) -> io::Result<()> {
    use nix::sched::CloneFlags;
    let mut namespaces = CloneFlags::CLONE_NEWNS;
    namespaces.set(CloneFlags::CLONE_NEWUSER, differs(pid, "user").map_err(io::Error::other)?);
    nix::sched::setns(sys::pidfd_open(pid)?, namespaces)?;
    nix::unistd::setfsgid(0.into());
    nix::unistd::setfsuid(0.into());
    Ok(())
}

fn open(pid: i32, start_time: u64) -> Result<OwnedFd, String> {
    let process = sys::pidfd_open(pid).map_err(|_| ENDED.to_owned())?;
    // The process may be a zombie, or the pid may have been reused. The pidfd guards against later reuse;
    // this check detects earlier reuse.
    match sys::is_alive(pid, start_time) {
        true => Ok(process),
        false => Err(ENDED.to_owned()),
    }
}

/// Opens the process's root. Fails if it is the host's root, which would confine nothing.
fn root_of(pid: i32) -> Result<OwnedFd, String> {
    let open = |path: &str| std::fs::File::open(path).map_err(|_| ENDED.to_owned());
    let (theirs, ours) = (open(&format!("/proc/{pid}/root"))?, open("/")?);
    let place = |dir: &std::fs::File| {
        use std::os::unix::fs::MetadataExt;
        dir.metadata().map(|found| (found.dev(), found.ino())).map_err(|error| error.to_string())
    };
    match place(&theirs)? == place(&ours)? {
        true => Err("the container has no root of its own".to_owned()),
        false => Ok(theirs.into()),
    }
}

/// Whether a process's namespace of this kind differs from this process's. An unreadable link means that the
/// process has exited (a zombie has no namespaces), unless this process lacks the link too, in which case the
/// kernel does not support the kind.
fn differs(pid: i32, name: &str) -> Result<bool, String> {
    let of = |whose: &str| std::fs::read_link(format!("/proc/{whose}/ns/{name}"));
    match (of(&pid.to_string()), of("self")) {
        (Ok(theirs), Ok(ours)) => Ok(theirs != ours),
        (Err(_), Err(ours)) if ours.kind() == io::ErrorKind::NotFound => Ok(false),
        (Err(_), _) => Err(ENDED.to_owned()),
        (Ok(_), Err(error)) => Err(format!("could not look at this process's {name} namespace: {error}")),
    }
}

/// Sets groups, group and user; raw calls, which here mean the whole process.
pub(crate) fn become_user(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    // SAFETY: the list lives through the call and its true length is passed.
    let result = unsafe {
        if libc::setgroups(groups.len(), groups.as_ptr()) < 0 || libc::setresgid(gid, gid, gid) < 0 {
            -1
        } else {
            libc::setresuid(uid, uid, uid)
        }
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command, Stdio};

    fn sleeper() -> (Child, i32, u64) {
        let child = Command::new("sleep").arg("100").stdout(Stdio::null()).spawn().expect("sleep");
        let pid = child.id() as i32;
        (child, pid, sys::start_time(pid).expect("a start time"))
    }

    fn is_zombie(pid: i32) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('Z'))
    }

    #[test]
    fn exited_process_cannot_be_entered() {
        let (mut child, pid, start_time) = sleeper();
        let target = Target::of_node(pid, start_time, false).expect("alive");
        child.kill().expect("killed");

        while !is_zombie(pid) {
            std::thread::yield_now();
        }

        // A zombie: its pid and start time are there, its namespaces are gone.
        assert!(differs(pid, "mnt").is_err());
        assert_eq!(Target::of_bundle(pid, start_time).expect_err("a zombie"), ENDED);
        assert_eq!(Target::of_node(pid, start_time, false).expect_err("a zombie"), ENDED);

        target.enter().expect_err("a zombie was entered");
        child.wait().expect("reaped");
        assert!(differs(pid, "mnt").is_err());
        assert_eq!(Target::of_bundle(pid, start_time).expect_err("reaped"), ENDED);
        target.enter().expect_err("what is reaped was entered");
    }

    #[test]
    fn process_in_our_mount_namespace_is_rejected_as_a_container() {
        let (mut child, pid, start_time) = sleeper();
        let reason = Target::of_bundle(pid, start_time).expect_err("a process of the host");
        assert!(reason.contains("no root of its own"), "{reason}");
        assert_eq!(Target::of_bundle(pid, start_time + 1).expect_err("another process"), ENDED);
        child.kill().and_then(|()| child.wait()).expect("gone");
    }

    #[test]
    fn unsupported_namespace_type_is_ignored() {
        let me = std::process::id() as i32;
        assert_eq!(differs(me, "of_tomorrow"), Ok(false));
        assert_eq!(differs(me, "mnt"), Ok(false));
    }
}
