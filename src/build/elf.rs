//! Finds the files that our binary needs to run in an otherwise empty image. Release builds are
//! static and need none; `cargo install` links dynamically.

use super::Error;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The program header that asks for a dynamic loader (elf(5)).
const PT_INTERP: u32 = 3;

/// The directory for shared libraries in the image.
pub(super) const LIBRARY_DIR: &str = "/lib";

/// The loader and libraries of a program: path in the image to path on this host. Empty for a
/// static program.
pub(super) fn dependencies(program: &Path) -> Result<BTreeMap<PathBuf, PathBuf>, Error> {
    let Some(loader) = interpreter(program)? else { return Ok(BTreeMap::new()) };
    let io = |source| Error::Io { action: "list the libraries of", path: program.to_owned(), source };
    // As ldd(1) does. Passed as standard input, since the path may be one of /proc/self.
    let listed = Command::new(&loader)
        .args(["--list", "/proc/self/fd/0"])
        .stdin(File::open(program).map_err(io)?)
        .output()
        .map_err(io)?;
    if !listed.status.success() {
        return Err(io(std::io::Error::other(String::from_utf8_lossy(&listed.stderr).into_owned())));
    }

    // libc.so.6 => /usr/lib/libc.so.6 (0x7f…)
    let library = |line: &str| {
        let (name, location) = line.trim().split_once(" => ")?;
        Some((Path::new(LIBRARY_DIR).join(name), PathBuf::from(location.rsplit_once(" (")?.0)))
    };
    let listed = String::from_utf8_lossy(&listed.stdout);
    Ok(listed.lines().filter_map(library).chain([(loader.clone(), loader)]).collect())
}

/// The dynamic loader that a 64-bit ELF program asks for.
fn interpreter(path: &Path) -> Result<Option<PathBuf>, Error> {
    let not = |problem| Error::NotAServer { path: path.to_owned(), problem };
    let io = |source| Error::Io { action: "read", path: path.to_owned(), source };
    let mut file = File::open(path).map_err(io)?;
    let mut header = [0; 64];
    if file.read_exact(&mut header).is_err() || !header.starts_with(b"\x7fELF") {
        return Err(not("it is not an executable"));
    }
    if header[4] != 2 || header[5] != 1 {
        return Err(not("it is not a 64-bit little-endian executable"));
    }

    let number = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
    let (entry_bytes, entries) = (u64::from(number(54)), u64::from(number(56)));
    let table = u64::from_le_bytes(header[32..40].try_into().expect("eight bytes"));
    for entry in 0..entries {
        let mut fields = [0; 40];
        file.read_exact_at(&mut fields, table.saturating_add(entry * entry_bytes)).map_err(io)?;
        if fields.starts_with(&PT_INTERP.to_le_bytes()) {
            let field = |at: usize| u64::from_le_bytes(fields[at..at + 8].try_into().expect("eight bytes"));
            let (offset, length) = (field(8), field(32));
            let mut name = vec![0; length.min(libc::PATH_MAX as u64) as usize];
            file.read_exact_at(&mut name, offset).map_err(io)?;
            return Ok(Some(String::from_utf8_lossy(&name).trim_end_matches('\0').into()));
        }
    }

    Ok(None)
}
