//! An image of this machine's Postgres, which stands in for the official one.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

pub const TAG: &str = "postgres:test";

/// The archive for `nodectl image load`. Reports the test as skipped without Postgres or root.
pub fn archive() -> Option<PathBuf> {
    static ARCHIVE: OnceLock<PathBuf> = OnceLock::new();

    if !crate::selection::can_run_nodes() {
        return None;
    }

    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest =
        versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("postgres").exists()).max();
    let Some(bin) = newest else {
        crate::skipped::skipped("needs Debian's postgresql");
        return None;
    };

    Some(ARCHIVE.get_or_init(|| pack(&bin)).clone())
}

fn pack(bin: &Path) -> PathBuf {
    let archive = Path::new(env!("CARGO_TARGET_TMPDIR")).join("postgres-image.tar");
    let mut script = Command::new("sh");
    script
        .args(["-c", include_str!("postgres-image.sh"), "postgres-image.sh"])
        .arg(&archive)
        .arg(TAG)
        .arg(bin);

    let output = script.output().expect("sh runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    archive
}
