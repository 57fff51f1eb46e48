//! `nodectl shim --probe FOLDER`: checks whether this host can run containers.

use crate::rootfs::rootdir;
use crate::rootfs::staging::Stage;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;

/// Runs the probe, in a separate process so that the multithreaded node need not unshare anything. Prints the
/// result to standard output: `ok`, `no-idmap: …` or `no-overlay: …`.
pub(super) fn main(dir: &Path) -> ExitCode {
    let answer = match try_probe(dir) {
        Ok(()) => "ok".to_owned(),
        Err(text) => text,
    };
    println!("{answer}");
    ExitCode::SUCCESS
}

fn try_probe(dir: &Path) -> Result<(), String> {
    let text = |error: rootdir::Error| nodectl_base::errors::chain(&error);
    rootdir::leave_host_mounts().map_err(|e| format!("no-overlay: {}", text(e)))?;

    let lower = vec![dir.join("lower")];
    let scratch = dir.join("scratch");
    let overlay = |userns: Option<&OwnedFd>, kind: &str| {
        let layers = rootdir::open_layers(&lower, userns)?;
        let scratch = rootdir::open_scratch(&scratch.join(kind), &layers, 0)?;
        let place = Stage::new(0)?.attach()?;
        rootdir::mount_overlay(&place, &layers, &scratch)
    };
    overlay(None, "plain").map_err(|e| format!("no-overlay: {}", text(e)))?;

    let mapped = || {
        let userns = rootdir::user_namespace(crate::host::ids::DEFAULT_BASE)?;
        overlay(Some(&userns), "mapped").map(|_| userns.as_raw_fd())
    };
    mapped().map_err(|e| format!("no-idmap: {}", text(e)))?;

    Ok(())
}
