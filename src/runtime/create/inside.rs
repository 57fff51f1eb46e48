//! The final setup steps in the container's own process, inside its root and with its IDs, before
//! capabilities are dropped.
//!
//! libcontainer 0.7 accepts a mount's propagation and then forgets it; it knows no `tmpcopyup`,
//! which podman asks for; it makes devices in whatever is bound at /dev; in what it makes read-only nothing can be
//! executed; it reopens /dev/null for reading alone; the terminal keeps the size and the owner that it was made with; and
//! the process would share the session keyring of its maker.

use crate::runtime::create::{confine, hooks};
use crate::runtime::host::sys;
use crate::runtime::rootfs::masks::Masks;
use crate::runtime::rootfs::mount_identity::Placed;
use crate::runtime::rootfs::rootdir::Root;
use crate::runtime::rootfs::{staging, volume_content};
use oci_spec::runtime::{Hook, Spec};
use rustix::fs::{Access, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use serde_json::Value;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What is to be done; by default nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inside {
    /// In the order in which they are mounted.
    pub aside: Vec<Aside>,
    pub mounts: Vec<Finish>,
    /// The name of a session keyring of its own.
    pub keyring: Option<String>,
    /// Rows and columns of its terminal.
    pub console_size: Option<(u16, u16)>,
    /// The user to whom the terminal belongs that was made for it, so that it can open /dev/stdout again.
    pub terminal_owner: Option<u32>,
    pub masks: Masks,
    /// Stay behind as PID 1 and run the program as a child.
    pub init: bool,
    /// Idle for this long instead of running the program.
    pub idle_for: Option<std::time::Duration>,
    /// For a container without a mount namespace of its own: whose mounts it is to see, and the folder of its root there.
    pub outside: Option<Arc<(OwnedFd, PathBuf)>>,
    /// Where it stands, which something may be mounted over.
    pub folder: Option<PathBuf>,
    /// Hooks for between the start and the execution, with the state that they are told.
    pub start_hooks: Option<(Vec<Hook>, Value)>,
}

/// A mount that waits beside its place.
#[derive(Clone, Debug)]
pub(crate) struct Aside {
    pub place: PathBuf,
    pub beside: PathBuf,
    /// Mounts below its place that stay in sight.
    pub above: Vec<PathBuf>,
}

impl Aside {
    /// Takes it from beside its place, with what stays above it.
    fn take(&self) -> io::Result<Vec<(&Path, OwnedFd)>> {
        // Else what is unmounted here would be on the host, too, where the root is shared with it.
        let alone = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
        rustix::mount::mount_change(&self.beside, alone)?;
        let mut trees = vec![(self.place.as_path(), sys::open_whole_tree(&self.beside)?)];
        for path in &self.above {
            trees.push((path, sys::open_whole_tree(path)?));
        }
        rustix::mount::unmount(&self.beside, UnmountFlags::DETACH)?;
        // Whichever it is.
        let _ = std::fs::remove_file(&self.beside).or_else(|_| std::fs::remove_dir(&self.beside));
        Ok(trees)
    }
}

/// Mounts a tree at a path, which is made if it is missing; no link leads that out of the root.
fn put(path: &Path, tree: &OwnedFd) -> io::Result<()> {
    let open = |flags: OFlags, mode: u32| {
        let (flags, mode) = (flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::from_raw_mode(mode));
        rustix::fs::openat2(CWD, path, flags, mode, ResolveFlags::NO_MAGICLINKS)
    };
    if matches!(open(OFlags::PATH, 0), Err(rustix::io::Errno::NOENT)) {
        match FileType::from_raw_mode(rustix::fs::fstat(tree)?.st_mode).is_dir() {
            true => make_folder(path)?,
            false => drop(open(OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY, 0o644)?),
        }
    }
    Ok(staging::mount_over(tree, open(OFlags::PATH, 0)?)?)
}

fn make_folder(path: &Path) -> io::Result<()> {
    let made = Root::open(Path::new("/"), 0).and_then(|root| root.make_folder(&path.to_string_lossy()));
    made.map_err(|error| io::Error::other(crate::runtime::shim::chain(&error)))
}

/// What is left to do to one mount.
#[derive(Clone, Debug)]
pub(crate) struct Finish {
    pub mount: Placed,
    pub propagation: Vec<MountPropagationFlags>,
    /// It begins with a copy of what it hides.
    pub copy_up: bool,
    /// How its file system writes, if that is said.
    pub writes: Option<Writes>,
    /// From then on.
    pub is_read_only: bool,
    /// Attributes of mount_setattr(2) that a bind mount has from its source, and loses.
    pub cleared: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Writes {
    pub flags: MountFlags,
    /// The options of a tmpfs: that is mounted once more, since the kernel lets nobody change all of these.
    pub tmpfs: Option<String>,
}

impl Finish {
    /// One that a later mount hides needs nothing, and that one must not get it instead.
    fn finish(&self) -> io::Result<()> {
        if let Some(writes) = &self.writes {
            self.mount.open().map_or(Ok(()), |mount| write_so(&self.mount.path, &mount, writes))?;
        }
        let mount = match self.mount.require() {
            // A read-only copy is still writable, and may be in sight elsewhere.
            Err(_) if !(self.copy_up && self.is_read_only) => return Ok(()),
            mount => mount?,
        };
        match sys::mount_clearattr(&mount, self.cleared) {
            // In a user namespace it stays as strict as the host has it (mount_namespaces(7)).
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
    /// The kernel refuses.
    pub(crate) fn finish(&self) -> io::Result<()> {
        reopen_null().map_err(|error| named("open /dev/null", &error))?;
        let is_in = as_root(|| {
            self.mount()?;
            let Some(folder) = &self.folder else { return Ok(true) };
            // One below a mount could not be made before; where that fails, entering it says why.
            let umask = rustix::process::umask(Mode::empty());
            let _ = make_folder(folder);
            rustix::process::umask(umask);
            Ok(std::env::set_current_dir(folder).is_ok())
        })?;
        if let Some(folder) = &self.folder {
            // Some are open to the user and not to root.
            let entered = if is_in { Ok(()) } else { std::env::set_current_dir(folder) };
            entered
                .and_then(|()| stay_inside())
                .map_err(|error| named(&format!("enter {}", folder.display()), &error))?;
        }
        if let Some(name) = &self.keyring {
            join_keyring(name).map_err(|error| named("make a session keyring", &error))?;
        }
        if let Some((rows, columns)) = self.console_size {
            sys::resize(io::stdin(), rows, columns)
                .map_err(|error| named("set the size of the terminal", &error))?;
        }
        if let Some(uid) = self.terminal_owner {
            let _ = rustix::fs::fchown(io::stdin(), Some(rustix::process::Uid::from_raw(uid)), None);
        }
        Ok(())
    }

    fn mount(&self) -> io::Result<()> {
        let told = |what: &str, path: &Path| {
            let what = format!("{what} {}", path.display());
            move |error: io::Error| named(&what, &error)
        };
        let taken: io::Result<Vec<_>> =
            self.aside.iter().map(|aside| aside.take().map_err(told("mount", &aside.place))).collect();
        for (path, tree) in taken?.iter().flatten() {
            put(path, tree).map_err(told("mount", path))?;
        }
        for left in &self.mounts {
            left.finish().map_err(told("mount", &left.mount.path))?;
        }
        self.masks.put_on()?;
        let Some((namespace, root)) = self.outside.as_deref() else { return Ok(()) };
        go_outside(namespace, root).map_err(told("mount", root))
    }

    /// # Errors
    /// One of them fails.
    pub(crate) fn run_start_hooks(&self) -> io::Result<()> {
        let Some((start, state)) = &self.start_hooks else { return Ok(()) };
        let mut state = state.clone();
        // As this process knows itself: it is told in the container's namespaces.
        state["pid"] = std::process::id().into();
        hooks::run(start, &state).map_err(|error| io::Error::other(crate::runtime::shim::chain(&error)))
    }
}

/// For those of the standard streams that lead there: the container's own, to read and to write.
fn reopen_null() -> io::Result<()> {
    let null = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    let device = null.metadata()?.rdev();
    let is_null = |stream: BorrowedFd<'_>| {
        let found = rustix::fs::fstat(stream);
        found.is_ok_and(|found| {
            FileType::from_raw_mode(found.st_mode).is_char_device() && found.st_rdev == device
        })
    };
    if is_null(io::stdin().as_fd()) {
        nix::unistd::dup2_stdin(&null)?;
    }
    if is_null(io::stdout().as_fd()) {
        nix::unistd::dup2_stdout(&null)?;
    }
    if is_null(io::stderr().as_fd()) {
        nix::unistd::dup2_stderr(&null)?;
    }
    Ok(())
}

fn named(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("could not {what}: {error}"))
}

/// Copies to a mounted memory file system what the root has below it.
fn copy_up(path: &Path, mount: &OwnedFd) -> io::Result<()> {
    // The root's mount alone, without what is mounted on it.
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

/// What else the mount has been told stays as it is: a remount sets all of it anew.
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
    // These calls take no descriptor; the working folder is entered later.
    rustix::process::fchdir(mount)?;
    let Some(options) = &writes.tmpfs else { return Ok(rustix::mount::mount_remount(".", flags, c"")?) };
    rustix::mount::unmount(".", UnmountFlags::DETACH)?;
    let options = std::ffi::CString::new(options.as_str())?;
    Ok(rustix::mount::mount("tmpfs", path, "tmpfs", flags, options.as_c_str())?)
}

/// As root of the container for the files' owners: a folder may be closed to a user whatever he is capable of, where its
/// group is none of the user namespace's.
fn as_root<T>(act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let user = nix::unistd::setfsuid(nix::unistd::Uid::from_raw(0));
    let done = act();
    nix::unistd::setfsuid(user);
    // The kernel takes those back that are about files.
    confine::raise()?;
    done
}

/// Goes over to another mount namespace, with all that was mounted for this process: its root is a folder there. Until
/// then nothing was changed in it, as by whoever prepares a root in it.
fn go_outside(namespace: &OwnedFd, root: &Path) -> io::Result<()> {
    let tree = sys::open_whole_tree(Path::new("/"))?;
    // It will be unmounted, and with it what the host has in a shared volume.
    sys::mount_propagate(&tree, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNS)?;
    sys::move_mount(&tree, root)?;
    std::env::set_current_dir(root)?;
    Ok(rustix::process::chroot(".")?)
}

/// Refuses a working folder that a link, or whoever changes the root meanwhile, has led out of it (CVE-2024-21626):
/// getcwd(2) knows no path there.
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

/// The program that is to be executed, or `None` where there is none to be. One that isn't there is refused before
/// anything waits for it, in the words that callers know: podman tells statuses 126 and 127 by them.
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
    // As execvp(3) looks where there is no PATH.
    let path = path.unwrap_or("/bin:/usr/bin");
    let candidates: Vec<PathBuf> = match name.contains('/') {
        true => vec![PathBuf::from(name)],
        false => path.split(':').map(|dir| Path::new(dir).join(name)).collect(),
    };
    // As whoever this is: execvp(3) goes on to the next one, too.
    let may = |path: &Path| rustix::fs::accessat(CWD, path, Access::EXEC_OK, AtFlags::EACCESS).is_ok();
    let is_program = |path: &&PathBuf| path.is_file() && may(path);
    if let Some(found) = candidates.iter().find(is_program) {
        return Ok(Some(found.clone()));
    }
    let Some(found) = candidates.iter().find(|candidate| candidate.exists()) else {
        let why = format!("executable '{name}' not found in $PATH: no such file or directory");
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    };
    let why = format!(
        "executable '{name}' at path '{found:?}' does not have correct permissions: permission denied"
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
}
