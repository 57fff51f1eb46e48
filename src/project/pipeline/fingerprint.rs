//! Identifies the input of a build, so that two checkouts of the same files share one image.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::PathBuf;

/// Hashes `settings` and the archive that `write_tar` produces. Times, owners, the order of
/// entries and version control data differ between checkouts, and do not count.
pub fn of_archive<E: From<io::Error> + Send>(
    settings: &[u8],
    write_tar: impl FnOnce(&mut dyn Write) -> Result<(), E> + Send,
) -> Result<String, E> {
    let (reader, mut writer) = io::pipe()?;
    let (entries, written) = std::thread::scope(|scope| {
        let writing = scope.spawn(move || write_tar(&mut writer));
        (hash_entries(reader), writing.join())
    });
    written.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;

    let mut hasher = blake3::Hasher::new();
    hasher.update(blake3::hash(settings).as_bytes());
    for hash in entries?.values() {
        hasher.update(hash.as_bytes());
    }

    Ok(shorten(hasher.finalize()))
}

/// 64 bits: enough to tell the versions of one app apart, and short enough for a tag.
pub(super) fn shorten(hash: blake3::Hash) -> String {
    hash.to_hex()[..16].to_owned()
}

fn hash_entries(reader: impl Read) -> io::Result<BTreeMap<PathBuf, blake3::Hash>> {
    let mut archive = tar::Archive::new(reader);
    let mut hashes = BTreeMap::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if path.iter().any(|part| part == ".git" || part == ".hg") {
            continue;
        }

        let is_executable = entry.header().mode()? & 0o100 != 0;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&[entry.header().entry_type().as_byte(), u8::from(is_executable)]);
        hasher.update(&entry.path_bytes()).update(&[0]);
        hasher.update(&entry.link_name_bytes().unwrap_or_default()).update(&[0]);
        io::copy(&mut entry, &mut hasher)?;
        hashes.insert(path, hasher.finalize());
    }

    // The writer fails if its trailer is left unread.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(hashes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each file is its path, content, mode and time.
    fn fingerprint(settings: &str, files: &[(&str, &str, u32, u64)]) -> String {
        let write = |writer: &mut dyn Write| -> io::Result<()> {
            let mut archive = tar::Builder::new(writer);
            for (path, content, mode, time) in files {
                let mut header = tar::Header::new_gnu();
                header.set_size(content.len() as u64);
                header.set_mode(*mode);
                header.set_mtime(*time);
                archive.append_data(&mut header, path, content.as_bytes())?;
            }
            archive.finish()
        };

        of_archive(settings.as_bytes(), write).unwrap()
    }

    #[test]
    fn another_checkout_has_the_same_fingerprint() {
        assert_eq!(
            fingerprint("", &[("a", "1", 0o644, 1), ("b", "2", 0o755, 1), (".git/index", "x", 0o644, 1)]),
            fingerprint("", &[("b", "2", 0o775, 9), ("a", "1", 0o664, 9)])
        );
    }

    #[test]
    fn fingerprint_covers_names_content_executable_bits_and_settings() {
        let original = fingerprint("", &[("a", "1", 0o644, 1)]);
        for changed in [("b", "1", 0o644, 1), ("a", "2", 0o644, 1), ("a", "1", 0o755, 1)] {
            assert_ne!(fingerprint("", &[changed]), original, "{changed:?}");
        }
        assert_ne!(fingerprint("FROM other", &[("a", "1", 0o644, 1)]), original);
    }
}
