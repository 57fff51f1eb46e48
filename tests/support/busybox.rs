//! The host requirements of tests with real containers.

use crate::skipped::skipped;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Why this machine can't run the tests; printed, and the test is skipped.
#[allow(dead_code)]
pub fn cannot_run() -> bool {
    if !crate::skipped::has_root() {
        return true;
    }
    if busybox().is_none() {
        skipped(NO_BUSYBOX);
        return true;
    }
    false
}

pub const NO_BUSYBOX: &str =
    "needs a static busybox, and there is none to download: apt-get install busybox-static";

/// A static one: the machine's, or else Debian's, unpacked below `target` and installed nowhere.
pub fn busybox() -> Option<PathBuf> {
    static FOUND: OnceLock<Option<PathBuf>> = OnceLock::new();
    let places = ["/bin/busybox", "/usr/bin/busybox", "/sbin/busybox"].map(PathBuf::from);
    let own = Path::new(env!("CARGO_TARGET_TMPDIR")).join("busybox");
    let found = || {
        let installed = places.into_iter().find(|path| is_static(path).unwrap_or(false));
        installed.or_else(|| (own.exists() || download(&own).is_ok()).then_some(own))
    };
    FOUND.get_or_init(found).clone()
}

/// Whether the program asks for no interpreter: elf(5), `PT_INTERP`.
fn is_static(program: &Path) -> io::Result<bool> {
    let bytes = fs::read(program)?;
    let number = |at: usize, length: usize| {
        let bytes = bytes.get(at..at + length).unwrap_or_default();
        bytes.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte))
    };
    let (headers, size, count) = (number(0x20, 8), number(0x36, 2), number(0x38, 2));
    Ok((0..count).all(|header| number(headers + header * size, 4) != 3))
}

fn download(to: &Path) -> io::Result<()> {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    // Lists of its own: a new machine has none, and those of another are not ours to change.
    let lists = format!("Dir::State::Lists={}", dir.path().join("lists").display());
    fs::create_dir(dir.path().join("lists"))?;

    let run =
        |program: &str, args: &[&str]| match Command::new(program).args(args).current_dir(&dir).output()? {
            done if done.status.success() => Ok(()),
            done => Err(io::Error::other(String::from_utf8_lossy(&done.stderr).into_owned())),
        };
    run("apt-get", &["-o", &lists, "update"])?;
    run("apt-get", &["-o", &lists, "download", "busybox-static"])?;
    run("sh", &["-c", "dpkg-deb -x busybox-static_*.deb unpacked"])?;

    fs::rename(dir.path().join("unpacked/bin/busybox"), to)
}
