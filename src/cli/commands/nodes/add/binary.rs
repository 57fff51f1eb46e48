//! The nodectl binaries at hand, and the architecture of each.

use crate::failure::Failure;
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};

/// Several times the size of a build with debug information.
const BINARY_BYTES_MAX: usize = 2 << 30;

pub struct Binary {
    pub architecture: &'static str,
    pub content: Vec<u8>,
    pub sha256: String,
}

/// Reads the given files and then, on Linux, this program. Earlier ones are preferred.
pub fn load(files: &[PathBuf]) -> anyhow::Result<Vec<Binary>> {
    let mut binaries = files.iter().map(|file| read(file)).collect::<Result<Vec<_>, _>>()?;

    let own = architecture_of_machine(std::env::consts::ARCH);
    if cfg!(target_os = "linux") && !binaries.iter().any(|binary| Some(binary.architecture) == own) {
        binaries.push(read(&std::env::current_exe()?)?);
    }
    Ok(binaries)
}

/// The architecture for which `uname -m` prints `machine`; `None` if nodectl does not run on it.
pub fn architecture_of_machine(machine: &str) -> Option<&'static str> {
    match machine {
        "x86_64" | "amd64" => Some("amd64"),
        "aarch64" | "arm64" => Some("arm64"),
        _ => None,
    }
}

fn read(file: &Path) -> Result<Binary, Failure> {
    let shown = file.display();
    let content = crate::input::read(file, BINARY_BYTES_MAX)
        .map_err(|error| Failure::usage(format!("could not read {shown}: {error}")))?;

    let architecture = architecture_of_elf(&content).ok_or_else(|| {
        Failure::usage(format!("{shown} is not a Linux program for amd64 or arm64"))
            .hint("unpack a release's tarball, and name the file nodectl in it")
    })?;
    Ok(Binary { architecture, sha256: hex::encode(Sha256::digest(&content)), content })
}

/// Reads `e_machine` of a little-endian ELF file.
fn architecture_of_elf(content: &[u8]) -> Option<&'static str> {
    match content.strip_prefix(b"\x7fELF")?.get(14..16)? {
        [62, 0] => Some("amd64"),
        [183, 0] => Some("arm64"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_is_read_from_the_file() {
        let header = |machine: u8| [&b"\x7fELF"[..], &[0; 14], &[machine, 0]].concat();
        assert_eq!(architecture_of_elf(&header(62)), Some("amd64"));
        assert_eq!(architecture_of_elf(&header(183)), Some("arm64"));
        assert_eq!(architecture_of_elf(&header(243)), None);
        assert_eq!(architecture_of_elf(b"\x1f\x8b a tarball of some length"), None);
        assert_eq!(architecture_of_elf(b"\x7fELF"), None);
    }
}
