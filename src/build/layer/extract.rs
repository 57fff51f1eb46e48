//! Extracts tar archives: the uploaded build context, and the sources of `ADD`.

use super::{Attributes, ENTRIES_MAX, Owner, Writer, normalize};
use crate::executor::{Failure, Result, fail};
use nodectl_project::source::check_depth;
use nodectl_runtime::rootfs::users::RANGE;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tar::EntryType;

/// The tar library keeps an entry's extension headers in memory, whatever size they claim.
const HEADER_BYTES_MAX: u64 = 1 << 20;

impl Writer {
    /// Extracts an uncompressed archive below `destination`. `owner` overrides the archive's owners.
    pub fn extract(&mut self, archive: impl Read, destination: &Path, owner: Option<Owner>) -> Result<()> {
        let allowance = Cell::new(HEADER_BYTES_MAX);
        let mut archive = tar::Archive::new(Metered { inner: archive, allowance: &allowance });
        for (index, entry) in archive.entries()?.enumerate() {
            if index == ENTRIES_MAX {
                fail!("the archive has more than {ENTRIES_MAX} files");
            }
            allowance.set(u64::MAX);
            self.extract_entry(entry?, destination, owner)?;
            allowance.set(HEADER_BYTES_MAX);
        }

        Ok(())
    }

    fn extract_entry(
        &mut self,
        entry: tar::Entry<'_, impl Read>,
        root: &Path,
        owner: Option<Owner>,
    ) -> Result<()> {
        let name = normalize(&entry.path()?);
        check_depth(&name)?;
        let path = root.join(name);
        let target = entry.link_name()?.unwrap_or_default().into_owned();

        let header = entry.header();
        let id = |id: io::Result<u64>| u32::try_from(id.unwrap_or(0)).unwrap_or(u32::MAX);
        let owner = owner.unwrap_or((id(header.uid()), id(header.gid())));
        let (owner, mode) = within_id_range(owner, header.mode().unwrap_or(0o644) & 0o7777);
        let attributes = Attributes {
            owner,
            mode,
            modified: header.mtime().ok().and_then(|seconds| seconds.try_into().ok()),
            capabilities: None,
        };
        match header.entry_type() {
            EntryType::Directory if path != root => Ok(attributes.apply(&self.directory(&path)?)?),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.file(&path, entry, &attributes)
            }
            EntryType::Symlink => self.symlink(&path, &target, &attributes),
            EntryType::Link => self.hard_link(&path, &root.join(normalize(&target))),
            _ => Ok(()),
        }
    }
}

/// Not even a container's root can change a file whose owner is unmapped, so such a file becomes root's.
/// It must not become setuid or setgid root by that.
fn within_id_range((mut uid, mut gid): Owner, mut mode: u32) -> (Owner, u32) {
    if uid >= RANGE {
        (uid, mode) = (0, mode & !0o4000);
    }
    if gid >= RANGE {
        (gid, mode) = (0, mode & !0o2000);
    }
    ((uid, gid), mode)
}

struct Metered<'a, R> {
    inner: R,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let left = self.allowance.get().checked_sub(count as u64);
        self.allowance.set(left.ok_or_else(|| io::Error::other("a tar header is larger than 1 MiB"))?);
        Ok(count)
    }
}

/// Opens and decompresses a file if its content is a tar archive. The file name is irrelevant.
pub(crate) fn open_archive(path: &Path) -> Result<Option<impl Read + use<>>> {
    let mut file = BufReader::new(File::open(path)?);
    let mut plain: Box<dyn Read> = match file.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(file)?),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Box::new(Decompressor::spawn("xz", path)?),
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => Box::new(Decompressor::spawn("bzip2", path)?),
        _ => Box::new(file),
    };

    let mut block = [0; 512];
    let is_tar = plain.read_exact(&mut block).is_ok() && has_valid_checksum(&block);
    Ok(is_tar.then(|| io::Cursor::new(block).chain(plain)))
}

fn has_valid_checksum(block: &[u8; 512]) -> bool {
    let mut header = tar::Header::from_byte_slice(block).clone();
    let stored = header.cksum().ok();
    header.set_cksum();
    stored == header.cksum().ok()
}

/// A host program that decompresses a format for which nodectl has no library.
struct Decompressor(Child);

impl Decompressor {
    fn spawn(program: &str, path: &Path) -> Result<Self> {
        use std::os::unix::process::CommandExt;
        const NOBODY: u32 = 65534;
        let mut command = Command::new(program);
        command.arg("-dc").uid(NOBODY).gid(NOBODY);
        let child = command.stdin(File::open(path)?).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        child
            .map(Self)
            .map_err(|error| Failure(format!("this archive needs `{program}` on the server: {error}")))
    }
}

impl Read for Decompressor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.stdout.as_mut().expect("stdout is piped").read(buffer)?;
        if count == 0 && !buffer.is_empty() && !self.0.wait()?.success() {
            return Err(io::Error::other("the compressed archive is corrupt"));
        }
        Ok(count)
    }
}

impl Drop for Decompressor {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_is_too_deep_is_refused_before_anything_is_created() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        archive.append_data(&mut header, "d/".repeat(255) + "file", io::empty()).unwrap();

        let layer = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(layer.path().to_owned(), &[], u64::MAX).unwrap();
        let error = writer.extract(&archive.into_inner().unwrap()[..], Path::new("/"), None).unwrap_err();
        assert!(error.0.contains("more than 255 levels deep"), "{}", error.0);
        assert_eq!(std::fs::read_dir(layer.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_unmapped_owner_becomes_root_without_its_setuid_bit() {
        assert_eq!(within_id_range((197_609, 65_535), 0o6755), ((0, 65_535), 0o2755));
        assert_eq!(within_id_range((7, 65_536), 0o6755), ((7, 0), 0o4755));
    }
}
