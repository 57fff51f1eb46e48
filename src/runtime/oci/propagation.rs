//! Stops mounts in a private volume from propagating to the host when the root is shared.
//!
//! libcontainer sets a mount's propagation by path, so we set it ourselves, once all is mounted. Under a shared root a
//! volume would be a peer of the host's mount until then, and whatever an image's link leads into it would be mounted on
//! the host, too. So the container is given a mount namespace in which a copy of each source waits, parted from the host
//! already where it is to be (docs/design/0010).
//!
//! Source: mount_namespaces(7), "Shared subtrees".

use super::config::is_bind;
use crate::host::sys;
use crate::rootfs::staging;
use nix::sched::{CloneFlags, setns, unshare};
use oci_spec::runtime::{Linux, LinuxNamespaceType, Mount, Spec};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::mount::{MountFlags, MountPropagationFlags as Propagation, mount_change};
use rustix::process::{Resource, setrlimit};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

const NAMESPACE: &str = "/proc/thread-self/ns/mnt";

/// The propagation flags among a mount's options, in order.
pub(super) fn of(mount: &Mount) -> impl Iterator<Item = Propagation> {
    mount.options().iter().flatten().filter_map(|option| named(option))
}

/// mount(8), "Shared subtree operations"; a leading `r` is for all that is mounted below, too.
fn named(option: &str) -> Option<Propagation> {
    Some(match option {
        "shared" => Propagation::SHARED,
        "rshared" => Propagation::SHARED | Propagation::REC,
        "private" => Propagation::PRIVATE,
        "rprivate" => Propagation::PRIVATE | Propagation::REC,
        "slave" => Propagation::DOWNSTREAM,
        "rslave" => Propagation::DOWNSTREAM | Propagation::REC,
        "unbindable" => Propagation::UNBINDABLE,
        "runbindable" => Propagation::UNBINDABLE | Propagation::REC,
        _ => return None,
    })
}

/// Takes propagation out of the mounts of an adapted `spec`. Where that would expose the host, it names another mount
/// namespace and sources in it from then on: that is returned, and has to stay open until the container is made.
/// `dir` is made, and stays empty for the host.
///
/// # Errors
/// The kernel refuses, or the container is to join a mount namespace. This process may then be left in the new one.
pub(super) fn prepare(spec: &mut Spec, rootfs: &Path, dir: &Path) -> io::Result<Option<File>> {
    let mut mounts = spec.mounts_mut().take().unwrap_or_default();
    let exposed = spec.linux_mut().as_mut().filter(|linux| has_peers(linux) && mounts.iter().any(is_parted));
    let mut namespaces = exposed.into_iter().flat_map(|linux| linux.namespaces_mut()).flatten();
    let mut made = None;
    if let Some(namespace) = namespaces.find(|it| it.typ() == LinuxNamespaceType::Mount) {
        if namespace.path().is_some() {
            return Err(io::Error::other(
                "a shared root in a mount namespace that is joined would share them; ask for a new one, or a slave root",
            ));
        }
        let new = made.insert(in_new_namespace(|| copy_sources(&mut mounts, rootfs, dir))?);
        namespace.set_path(Some(sys::fd_path(new)));
    }

    for mount in &mut mounts {
        let others = mount.options().iter().flatten().filter(|option| named(option).is_none());
        mount.set_options(Some(others.cloned().collect()));
    }

    spec.set_mounts(Some(mounts));
    Ok(made)
}

/// Whether it is a mount of the host's that must not be its peer. libcontainer binds control groups, too.
fn is_parted(mount: &Mount) -> bool {
    match is_bind(mount) {
        true => of(mount).any(|how| !how.contains(Propagation::SHARED)),
        false => mount.typ().as_deref() == Some("cgroup"),
    }
}

/// For another user namespace the kernel makes slaves of all.
fn has_peers(linux: &Linux) -> bool {
    linux.rootfs_propagation().as_deref() == Some("shared")
        && linux.namespaces().iter().flatten().all(|it| it.typ() != LinuxNamespaceType::User)
}

/// This process comes back, since hooks are run where it is.
fn in_new_namespace(work: impl FnOnce() -> io::Result<()>) -> io::Result<File> {
    let (before, stood) = (File::open(NAMESPACE)?, File::open(".")?);
    unshare(CloneFlags::CLONE_NEWNS)?;

    // A descriptor for each source; the container inherits the limit.
    let limit = sys::raise_file_limit();
    work()?;
    setrlimit(Resource::Nofile, limit)?;

    let new = File::open(NAMESPACE)?;
    setns(before, CloneFlags::CLONE_NEWNS)?;
    rustix::process::fchdir(stood)?;
    Ok(new)
}

/// All are copied before `dir` has any, so that no volume has another in it.
fn copy_sources(mounts: &mut [Mount], rootfs: &Path, dir: &Path) -> io::Result<()> {
    // As in every runtime, the mount that the root is on has no peers.
    let _ = rootfs.ancestors().find(|place| mount_change(*place, Propagation::PRIVATE).is_ok());
    let copies: Vec<_> = mounts.iter().map(|mount| copy(mount, rootfs)).collect::<io::Result<_>>()?;
    mount_change("/", Propagation::DOWNSTREAM | Propagation::REC)?;
    fs::create_dir(dir)?;
    if dir.canonicalize()?.starts_with(rootfs) {
        return Err(io::Error::other("--root is inside the container's root: choose another"));
    }

    rustix::mount::mount("tmpfs", dir, "tmpfs", MountFlags::empty(), c"mode=700")?;
    for (at, (mount, copy)) in mounts.iter_mut().zip(copies).enumerate() {
        let Some(copy) = copy else { continue };
        let place = std::path::absolute(dir.join(at.to_string()))?;
        match FileType::from_raw_mode(rustix::fs::fstat(&copy)?.st_mode).is_dir() {
            true => fs::create_dir(&place)?,
            false => fs::write(&place, "")?,
        }
        staging::mount_over(&copy, rustix::fs::open(&place, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)?;
        mount.set_source(Some(place));
    }

    Ok(())
}

/// `None` for what comes to be only in the making: control groups, its /proc/self, and whatever is in the root.
fn copy(mount: &Mount, rootfs: &Path) -> io::Result<Option<OwnedFd>> {
    let source = mount
        .source()
        .as_ref()
        .filter(|it| is_bind(mount) && !it.starts_with("/proc/self"))
        .and_then(|it| it.canonicalize().ok());
    let Some(source) = source.filter(|source| !source.starts_with(rootfs)) else { return Ok(None) };

    let copy = sys::open_whole_tree(&source)?;
    for how in of(mount).filter(|how| !how.contains(Propagation::SHARED)) {
        // An unbindable mount must stay bindable until it has been bound.
        let kind = if how.contains(Propagation::DOWNSTREAM) {
            Propagation::DOWNSTREAM
        } else {
            Propagation::PRIVATE
        };
        sys::mount_propagate(&copy, kind | (how & Propagation::REC))?;
    }

    Ok(Some(copy))
}
