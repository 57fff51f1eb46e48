//! Handles host mounts that enter a container through its root or bind mounts.
//!
//! Source: proc_pid_mountinfo(5).

use super::config::is_bind;
use super::record::mount_of;
use crate::rootfs::mount_identity::{Mark, Placed};
use oci_spec::runtime::{Mount, Spec};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

pub(super) struct HostMounts {
    rootfs: PathBuf,
    /// Devices of the root and of what is bound.
    sources: Vec<u64>,
    /// The mounts at and below those paths. Of several at one path, the last is visible.
    below: Vec<Line>,
}

struct Line {
    /// The number of the mount that it is on.
    parent: u64,
    device: u64,
    /// As [`written`].
    place: PathBuf,
    kind: String,
    is_shared: bool,
}

impl HostMounts {
    /// `mounts`: with absolute sources.
    pub(super) fn read(rootfs: &Path, mounts: &[Mount]) -> io::Result<Self> {
        let bound = mounts.iter().filter(|mount| is_bind(mount)).filter_map(source);
        let paths: Vec<PathBuf> = bound.chain([rootfs.to_owned()]).collect();
        let sources = paths.iter().filter_map(|path| Some(path.metadata().ok()?.dev())).collect();
        let paths: Vec<PathBuf> = paths.iter().map(|path| written(path)).collect();
        let is_below = |line: &Line| paths.iter().any(|path| line.place.starts_with(path));
        let below = Line::all()?.into_iter().filter(is_below).collect();
        Ok(Self { rootfs: rootfs.to_owned(), sources, below })
    }

    /// Whether the root's /dev is a mount that has peers.
    pub(super) fn shares_dev(&self) -> bool {
        let dev = written(&self.rootfs.join("dev"));
        self.below.iter().rfind(|line| line.place == dev).is_some_and(|line| line.is_shared)
    }

    /// How one of the container's mounts is told from all of these.
    pub(super) fn placed(&self, mount: &Mount) -> Placed {
        let fresh = |name: &str, kind| {
            let alike = self.below.iter().filter(|line| line.kind == name).map(|line| line.device);
            Mark::Fresh { kind, others: alike.chain(self.sources.iter().copied()).collect() }
        };
        let mark = match mount.typ().as_deref() {
            _ if is_bind(mount) => {
                // A source in the root may be something else once earlier mounts are made.
                let outside = source(mount).filter(|source| !source.starts_with(&self.rootfs));
                let found = outside.and_then(|source| source.metadata().ok());
                found.map_or(Mark::None, |found| Mark::Bound(found.dev(), found.ino()))
            }
            Some("tmpfs") => fresh("tmpfs", libc::TMPFS_MAGIC),
            Some("proc") => fresh("proc", libc::PROC_SUPER_MAGIC),
            Some("sysfs") => Mark::Sysfs,
            _ => Mark::None,
        };

        Placed { path: mount.destination().clone(), mark }
    }
}

/// Destinations in the container's /proc, from there; `None`: it gets no new one.
pub(super) fn named_in_proc(spec: &Spec) -> Option<Vec<&Path>> {
    let mounts = || spec.mounts().iter().flatten();
    mounts().rfind(|it| it.destination() == Path::new("/proc")).filter(|it| !is_bind(it))?;
    Some(mounts().filter_map(|it| it.destination().strip_prefix("/proc").ok()).collect())
}

/// Among the container's mounts, once all are made: a link in a volume leads where the bare image does not show.
///
/// # Errors
/// Something is mounted in its /proc that is not `named` ([`named_in_proc`]).
pub(super) fn refuse_strays(rootfs: &Path, named: &[PathBuf]) -> io::Result<()> {
    let proc = rootfs.join("proc");
    if rustix::fs::statfs(&proc)?.f_type != libc::PROC_SUPER_MAGIC {
        return Err(io::Error::other("/proc is not of type proc: a link leads another mount there"));
    }

    let number = mount_of(&proc);
    let is_named = |line: &Line| named.iter().any(|path| written(&proc.join(path)) == line.place);
    let stray = Line::all()?.into_iter().find(|line| Some(line.parent) == number && !is_named(line));
    let Some(Line { place, .. }) = stray else { return Ok(()) };

    let reason = "cannot be mounted because it is inside /proc: a link leads a mount there";
    Err(io::Error::other(format!("{} {reason}", place.display())))
}

fn source(mount: &Mount) -> Option<PathBuf> {
    mount.source().as_ref()?.canonicalize().ok()
}

impl Line {
    fn all() -> io::Result<Vec<Self>> {
        let text = fs::read("/proc/thread-self/mountinfo")?;
        Ok(String::from_utf8_lossy(&text).lines().filter_map(Self::parse).collect())
    }

    fn parse(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let (major, minor) = mount.split(' ').nth(2)?.split_once(':')?;
        Some(Self {
            parent: mount.split(' ').nth(1)?.parse().ok()?,
            device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
            place: mount.split(' ').nth(4)?.into(),
            kind: file_system.split(' ').next()?.to_owned(),
            is_shared: mount.contains(" shared:"),
        })
    }
}

/// As the kernel lists it: blanks and backslashes are octal.
fn written(path: &Path) -> PathBuf {
    let letter = |letter: char| match letter {
        ' ' | '\t' | '\n' | '\\' => format!("\\{:03o}", u32::from(letter)),
        letter => letter.to_string(),
    };
    path.to_string_lossy().chars().map(letter).collect::<String>().into()
}
