//! The final setup steps in the container's own process, inside its root and with its IDs, before
//! capabilities are dropped.
//!
//! libcontainer applies propagation and `tmpcopyup` to whatever a path leads to, which may be a volume of the
//! host; creates devices in any directory bound at /dev; makes its read-only paths non-executable; leaves the
//! terminal to root; and shares the creator's session keyring with the process.

use crate::create::{confine, hooks};
use crate::host::sys;
use crate::rootfs::masks::Masks;
use crate::rootfs::mount_identity::Placed;
use crate::rootfs::rootdir::Root;
use crate::rootfs::{staging, volume_content};
use nodectl_base::errors::chain;
use oci_spec::runtime::{Hook, Spec};
use rustix::fs::{Access, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use serde_json::Value;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The steps to perform; none by default.
#[derive(Clone, Debug, Default)]
pub struct Inside {
    /// Staged mounts, in mount order.
    pub aside: Vec<Aside>,
    pub mounts: Vec<Finish>,
    /// The name of a new session keyring for the process.
    pub keyring: Option<String>,
    /// The user who is given the container's terminal, so that the process can reopen /dev/stdout.
    pub terminal_owner: Option<u32>,
    pub masks: Masks,
    /// Stay behind as PID 1 and run the program as a child.
    pub init: bool,
    /// The init sends this signal to every process, not only to the program, and then waits for them all.
    pub broadcast_signal: Option<i32>,
    /// Idle for this long instead of running the program.
    pub idle_for: Option<std::time::Duration>,
    /// For a container without its own mount namespace: the namespace to join, and its root directory there.
    pub outside: Option<Arc<(OwnedFd, PathBuf)>>,
    /// The working directory, which a mount may cover.
    pub dir: Option<PathBuf>,
    /// Hooks that run between the start and execve, with the state passed to them.
    pub start_hooks: Option<(Vec<Hook>, Value)>,
}

/// A mount staged at a temporary path (`beside`) next to its destination (`place`).
#[derive(Clone, Debug)]
pub(crate) struct Aside {
    pub place: PathBuf,
    pub beside: PathBuf,
    /// Mounts below the destination that must stay visible.
    pub above: Vec<PathBuf>,
}

impl Aside {
    /// Detaches the staged mount and returns it with the mounts that go on top of it.
    fn take(&self) -> io::Result<Vec<(&Path, OwnedFd)>> {
        // Otherwise the unmount would propagate to the host if the root mount is shared.
        let alone = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
        rustix::mount::mount_change(&self.beside, alone)?;

        let mut trees = vec![(self.place.as_path(), sys::open_whole_tree(&self.beside)?)];
        for path in &self.above {
            trees.push((path, sys::open_whole_tree(path)?));
        }
        rustix::mount::unmount(&self.beside, UnmountFlags::DETACH)?;

        // The mount point may be a file or a directory.
        let _ = std::fs::remove_file(&self.beside).or_else(|_| std::fs::remove_dir(&self.beside));
        Ok(trees)
    }
}

/// Mounts a tree at a path, creating the path if needed. Symlinks cannot escape the root.
fn put(path: &Path, tree: &OwnedFd) -> io::Result<()> {
    let open = |flags: OFlags, mode: u32| {
        let (flags, mode) = (flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::from_raw_mode(mode));
        rustix::fs::openat2(CWD, path, flags, mode, ResolveFlags::NO_MAGICLINKS)
    };
    if matches!(open(OFlags::PATH, 0), Err(rustix::io::Errno::NOENT)) {
        match FileType::from_raw_mode(rustix::fs::fstat(tree)?.st_mode).is_dir() {
            true => make_dir(path)?,
            false => drop(open(OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY, 0o644)?),
        }
    }

    Ok(staging::mount_over(tree, open(OFlags::PATH, 0)?)?)
}

fn make_dir(path: &Path) -> io::Result<()> {
    let made = Root::open(Path::new("/"), 0).and_then(|root| root.ensure_dir(&path.to_string_lossy()));
    made.map_err(|error| io::Error::other(chain(&error)))
}

/// The remaining setup steps for one mount.
#[derive(Clone, Debug)]
pub(crate) struct Finish {
    pub mount: Placed,
    pub propagation: Vec<MountPropagationFlags>,
    /// Seed the mount with a copy of the files that it covers.
    pub copy_up: bool,
    /// The file system's write options, if specified.
    pub writes: Option<Writes>,
    /// Make the mount read-only after the copy.
    pub is_read_only: bool,
    /// mount_setattr(2) attributes to clear, which a bind mount inherits from its source.
    pub cleared: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Writes {
    pub flags: MountFlags,
    /// The options of a tmpfs, which is mounted afresh because a remount cannot change all of them.
    pub tmpfs: Option<String>,
}

impl Finish {
    /// Skips a mount hidden by a later one, which must not receive these settings instead.
    fn finish(&self) -> io::Result<()> {
        if let Some(writes) = &self.writes {
            self.mount.open().map_or(Ok(()), |mount| write_so(&self.mount.path, &mount, writes))?;
        }

        let mount = match self.mount.require() {
            // A read-only copy is still writable at this point, and may be visible elsewhere.
            Err(_) if !(self.copy_up && self.is_read_only) => return Ok(()),
            mount => mount?,
        };
        match sys::mount_clearattr(&mount, self.cleared) {
            // A user namespace cannot relax the host's restrictions (mount_namespaces(7)).
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {}
            cleared => cleared?,
        }

        if self.copy_up {
            copy_up(&self.mount.path, &mount)?;
        }
        if self.is_read_only {
            sys::mount_setattr(&mount, libc::MOUNT_ATTR_RDONLY, None)?;
        }

        self.propagation.iter().try_for_each(|propagation| sys::mount_propagate(&mount, *propagation))
    }
}

impl Inside {
    /// # Errors
    /// A system call fails.
    pub fn finish(&self) -> io::Result<()> {
        let is_in = as_root(|| {
            self.mount()?;
            let Some(dir) = &self.dir else { return Ok(true) };
            // A directory below a mount could not be created earlier. On failure, chdir reports the cause.
            let umask = rustix::process::umask(Mode::empty());
            let _ = make_dir(dir);
            rustix::process::umask(umask);
            Ok(std::env::set_current_dir(dir).is_ok())
        })?;

        if let Some(dir) = &self.dir {
            // Some directories are accessible to the user but not to root.
            let entered = if is_in { Ok(()) } else { std::env::set_current_dir(dir) };
            entered
                .and_then(|()| stay_inside())
                .map_err(|error| named(&format!("enter {}", dir.display()), &error))?;
        }

        if let Some(name) = &self.keyring {
            join_keyring(name).map_err(|error| named("make a session keyring", &error))?;
        }
        if let Some(uid) = self.terminal_owner {
            let _ = rustix::fs::fchown(io::stdin(), Some(rustix::process::Uid::from_raw(uid)), None);
        }

        Ok(())
    }

    fn mount(&self) -> io::Result<()> {
        let with_context = |operation: &str, path: &Path| {
            let operation = format!("{operation} {}", path.display());
            move |error: io::Error| named(&operation, &error)
        };

        let taken: io::Result<Vec<_>> = self
            .aside
            .iter()
            .map(|aside| aside.take().map_err(with_context("mount", &aside.place)))
            .collect();
        for (path, tree) in taken?.iter().flatten() {
            put(path, tree).map_err(with_context("mount", path))?;
        }
        for left in &self.mounts {
            left.finish().map_err(with_context("mount", &left.mount.path))?;
        }

        self.masks.put_on()?;
        let Some((namespace, root)) = self.outside.as_deref() else { return Ok(()) };
        go_outside(namespace, root).map_err(with_context("mount", root))
    }

    /// # Errors
    /// A hook fails.
    pub(crate) fn run_start_hooks(&self) -> io::Result<()> {
        let Some((start, state)) = &self.start_hooks else { return Ok(()) };
        let mut state = state.clone();
        // The hooks run in the container's namespaces, so pass the pid as seen from inside.
        state["pid"] = std::process::id().into();
        hooks::run(start, &state).map_err(|error| io::Error::other(chain(&error)))
    }
}

fn named(operation: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("could not {operation}: {error}"))
}

/// Copies the root file system's files at `path` into the tmpfs mounted over them.
fn copy_up(path: &Path, mount: &OwnedFd) -> io::Result<()> {
    // Only the root mount, without submounts.
    let root = sys::open_tree(Path::new("/"))?;
    let inside = path.strip_prefix("/").unwrap_or(path);
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let below = match rustix::fs::openat2(&root, inside, flags, Mode::empty(), resolve) {
        Ok(below) => below,
        Err(rustix::io::Errno::NOENT) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let above = rustix::fs::openat(mount, ".", flags, Mode::empty())?;
    volume_content::copy(&below, &above, None)
}

/// Applies the write options and preserves the mount's other flags, which a remount would reset.
fn write_so(path: &Path, mount: &OwnedFd, writes: &Writes) -> io::Result<()> {
    use rustix::fs::StatVfsMountFlags as Held;

    let held = rustix::fs::fstatvfs(mount)?.f_flag;
    let mut flags = writes.flags;
    for (is, flag) in [
        (Held::RDONLY, MountFlags::RDONLY),
        (Held::NOSUID, MountFlags::NOSUID),
        (Held::NODEV, MountFlags::NODEV),
        (Held::NOEXEC, MountFlags::NOEXEC),
        (Held::NOATIME, MountFlags::NOATIME),
        (Held::NODIRATIME, MountFlags::NODIRATIME),
        (Held::RELATIME, MountFlags::RELATIME),
    ] {
        flags.set(flag, held.contains(is));
    }

    flags.set(MountFlags::STRICTATIME, !held.intersects(Held::NOATIME | Held::RELATIME));
    // These calls take no descriptor; the working directory is set later.
    rustix::process::fchdir(mount)?;
    let Some(options) = &writes.tmpfs else { return Ok(rustix::mount::mount_remount(".", flags, c"")?) };
    rustix::mount::unmount(".", UnmountFlags::DETACH)?;

    let options = std::ffi::CString::new(options.as_str())?;
    Ok(rustix::mount::mount("tmpfs", path, "tmpfs", flags, options.as_c_str())?)
}

/// Runs `act` with fsuid 0. Capabilities do not grant access to a directory whose group is not mapped in the
/// user namespace.
fn as_root<T>(act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let user = nix::unistd::setfsuid(nix::unistd::Uid::from_raw(0));
    let done = act();
    nix::unistd::setfsuid(user);
    // Restoring the fsuid drops the file-related capabilities.
    confine::raise()?;
    done
}

/// Switches to another mount namespace, moves this process's mounts to `root` there and chroots into it. That
/// namespace is not modified before this point, as preparing a root in it would do.
fn go_outside(namespace: &OwnedFd, root: &Path) -> io::Result<()> {
    let tree = sys::open_whole_tree(Path::new("/"))?;
    // The tree is unmounted later, which must not propagate to the host's mounts in a shared volume.
    sys::mount_propagate(&tree, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNS)?;
    sys::move_mount(&tree, root)?;
    std::env::set_current_dir(root)?;
    Ok(rustix::process::chroot(".")?)
}

/// Rejects a working directory that escaped the root through a symlink or a concurrent change
/// (CVE-2024-21626). getcwd(2) returns no absolute path in that case.
fn stay_inside() -> io::Result<()> {
    match std::env::current_dir() {
        Ok(path) if path.is_absolute() => Ok(()),
        _ => Err(io::Error::other("it is not inside the container")),
    }
}

/// A kernel without keyrings has none to share.
fn join_keyring(name: &str) -> io::Result<()> {
    match sys::join_session_keyring(name) {
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => Ok(()),
        other => other,
    }
}

/// Resolves the program to execute; `None` if the spec has no command. A missing program fails before the
/// start, with the wording that podman matches to choose between exit statuses 126 and 127.
///
/// # Errors
/// The container has no such program, or it may not be executed.
pub(crate) fn find_executable(spec: &Spec) -> io::Result<Option<PathBuf>> {
    let Some(process) = spec.process() else { return Ok(None) };
    let Some(args) = process.args() else { return Ok(None) };
    let Some(name) = args.first().filter(|name| !name.is_empty()) else {
        return Err(io::Error::other("process.args names no program"));
    };

    let none = Vec::new();
    let path = process.env().as_ref().unwrap_or(&none).iter().find_map(|entry| entry.strip_prefix("PATH="));
    // The default search path of execvp(3).
    let path = path.unwrap_or("/bin:/usr/bin");
    let candidates: Vec<PathBuf> = match name.contains('/') {
        true => vec![PathBuf::from(name)],
        false => path.split(':').map(|dir| Path::new(dir).join(name)).collect(),
    };

    // Check with the effective ids; execvp(3) also skips candidates that it may not execute.
    let may = |path: &Path| rustix::fs::accessat(CWD, path, Access::EXEC_OK, AtFlags::EACCESS).is_ok();
    let is_program = |path: &&PathBuf| path.is_file() && may(path);
    if let Some(found) = candidates.iter().find(is_program) {
        if let Some(cause) = crate::interpreter::env_failure(found) {
            return Err(io::Error::other(format!("could not execute {name}: {cause}")));
        }
        return Ok(Some(found.clone()));
    }
    let Some(found) = candidates.iter().find(|candidate| candidate.exists()) else {
        let reason = format!("executable '{name}' not found in $PATH: no such file or directory");
        return Err(io::Error::new(io::ErrorKind::NotFound, reason));
    };

    let reason = format!(
        "executable '{name}' at path '{found:?}' does not have correct permissions: permission denied"
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
}
