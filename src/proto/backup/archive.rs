//! Writes a volume's content as a tar archive: files, directories, links and pipes, with numeric owners,
//! modes, modification times, holes and extended attributes. Sockets and devices hold no data and are left
//! out. `images::tree` unpacks the archive.
//!
//! Holes use GNU's own sparse format instead of the PAX ones, which version 0.2 would unpack wrongly.
//!
//! A running container can change the tree during an export, for example by replacing a directory with a link
//! to the host's files. Every entry is therefore opened relative to the volume, and no link is followed.

use nodectl_model::app::volume::is_copied_attribute;
use rustix::fs::{Mode, OFlags, ResolveFlags, SeekFrom};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, Write};
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

const BLOCK_BYTES: u64 = 512;
/// Below the limit of our reader. Further holes of a file are written as zeros.
const EXTENTS_MAX: usize = 1_000_000;
/// Linux's limit for an attribute's value, and for a file's list of names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Writes the tree under the open directory `root`. Returns the latest time at which an entry changed before
/// it was read.
pub fn pack(root: &File, out: &mut dyn Write) -> io::Result<SystemTime> {
    // A dropped builder writes the end marker, which would make a failed export look complete.
    let tar = ManuallyDrop::new(tar::Builder::new(out));
    let mut packer = Packer {
        tar,
        pending: vec![".".into()],
        linked: BTreeMap::new(),
        buffer: vec![0; ATTRIBUTE_BYTES_MAX],
    };

    let mut changed_at = SystemTime::UNIX_EPOCH;
    while let Some(path) = packer.pending.pop() {
        let context = |error: io::Error| io::Error::new(error.kind(), format!("{path:?}: {error}"));
        let Some(entry) = open_entry(root, &path).map_err(context)? else { continue };
        packer.append(&entry, &path).map_err(context)?;
        changed_at = changed_at.max(change_time(&entry.metadata()?));
    }

    packer.tar.finish()?;
    Ok(changed_at)
}

fn change_time(metadata: &Metadata) -> SystemTime {
    let (seconds, nanos) = (metadata.ctime().try_into(), metadata.ctime_nsec().try_into());
    SystemTime::UNIX_EPOCH + Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0))
}

/// `None` if the entry was removed or replaced since its directory was listed.
fn open_entry(root: &File, path: &Path) -> io::Result<Option<File>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match rustix::fs::openat2(root, path, flags, Mode::empty(), resolve) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        opened => Ok(Some(opened?.into())),
    }
}

struct Packer<W: Write> {
    tar: ManuallyDrop<tar::Builder<W>>,
    pending: Vec<PathBuf>,
    /// The first path of each device and inode that has several.
    linked: BTreeMap<(u64, u64), PathBuf>,
    buffer: Vec<u8>,
}

impl<W: Write> Packer<W> {
    fn append(&mut self, entry: &File, path: &Path) -> io::Result<()> {
        let (metadata, pinned) = (entry.metadata()?, format!("/proc/self/fd/{}", entry.as_raw_fd()));
        let kind = metadata.file_type();
        if kind.is_socket() || kind.is_char_device() || kind.is_block_device() {
            return Ok(());
        }

        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        header.set_mtime(metadata.mtime().try_into().unwrap_or(0));

        if !kind.is_dir() && metadata.nlink() > 1 {
            let first = self.linked.entry((metadata.dev(), metadata.ino())).or_insert_with(|| path.into());
            if first.as_path() != path {
                header.set_entry_type(EntryType::Link);
                header.set_size(0);
                return self.tar.append_link(&mut header, path, first);
            }
        }

        self.append_extensions(&pinned, &metadata)?;
        if kind.is_file() {
            return self.append_file(header, path, &File::open(pinned)?, &metadata);
        }
        if kind.is_dir() {
            for child in fs::read_dir(pinned)? {
                self.pending.push(path.join(child?.file_name()));
            }
        } else if kind.is_symlink() {
            // `append_link` would normalize a short target.
            let target = rustix::fs::readlinkat(entry, "", Vec::new())?;
            if header.set_link_name_literal(target.as_bytes()).is_err() {
                return self.tar.append_link(&mut header, path, OsStr::from_bytes(target.as_bytes()));
            }
        }
        self.tar.append_data(&mut header, path, io::empty())
    }

    /// Writes a PAX header with the extended attributes and a time before 1970, if there are any.
    fn append_extensions(&mut self, pinned: &str, metadata: &Metadata) -> io::Result<()> {
        let mut records = Vec::new();
        if metadata.mtime() < 0 {
            push_record(&mut records, b"mtime", metadata.mtime().to_string().as_bytes());
        }
        if metadata.is_file() || metadata.is_dir() {
            self.push_attributes(&mut records, pinned)?;
        }
        if records.is_empty() {
            return Ok(());
        }

        let mut header = Header::new_ustar();
        header.set_entry_type(EntryType::XHeader);
        header.set_size(records.len() as u64);
        self.tar.append_data(&mut header, "PaxHeader", &records[..])
    }

    fn push_attributes(&mut self, records: &mut Vec<u8>, pinned: &str) -> io::Result<()> {
        let names = match rustix::fs::listxattr(pinned, &mut self.buffer[..]) {
            Err(Errno::NOTSUP) => return Ok(()),
            length => self.buffer[..length?].to_vec(),
        };

        for name in names.split(|byte| *byte == 0).filter(|name| is_copied_attribute(name)) {
            let length = match rustix::fs::getxattr(pinned, name, &mut self.buffer[..]) {
                Err(Errno::NODATA) => continue,
                length => length?,
            };
            push_record(records, &attribute_key(name), &self.buffer[..length]);
        }
        Ok(())
    }

    fn append_file(
        &mut self,
        mut header: Header,
        path: &Path,
        mut file: &File,
        metadata: &Metadata,
    ) -> io::Result<()> {
        let extents = data_extents(file, metadata)?;
        let data_bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        let mut map = Vec::new();
        if data_bytes < metadata.len() {
            header.set_size(data_bytes);
            map = describe_holes(&mut header, &extents, metadata.len());
        }
        self.tar.append_data(&mut header, path, &map[..])?;

        let out = self.tar.get_mut();
        for extent in extents {
            file.seek(io::SeekFrom::Start(extent.start))?;
            // The header's size must hold even if the file shrinks meanwhile.
            io::copy(&mut file.chain(io::repeat(0)).take(extent.end - extent.start), out)?;
        }
        io::copy(&mut io::repeat(0).take(data_bytes.wrapping_neg() % BLOCK_BYTES), out).map(drop)
    }
}

/// The PAX key of an extended attribute, escaped as GNU tar does.
fn attribute_key(name: &[u8]) -> Vec<u8> {
    let mut key = b"SCHILY.xattr.".to_vec();
    for byte in name {
        match byte {
            b'%' => key.extend(b"%25"),
            b'=' => key.extend(b"%3D"),
            _ => key.push(*byte),
        }
    }
    key
}

/// Appends `LENGTH KEY=VALUE\n`, where the length counts its own digits.
fn push_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + " =\n".len();
    let digits = |number: usize| number.to_string().len();
    records.extend(format!("{} ", rest + digits(rest + digits(rest))).bytes());
    records.extend([key, b"=", value, b"\n"].concat());
}

/// The parts of a file that are not holes, in order. All but the last are whole blocks.
fn data_extents(file: &File, metadata: &Metadata) -> io::Result<Vec<Range<u64>>> {
    let size = metadata.len();
    let (mut extents, mut position) = (Vec::new(), 0);
    while position < size {
        let found = rustix::fs::seek(file, SeekFrom::Data(position))
            .and_then(|start| Ok((start, rustix::fs::seek(file, SeekFrom::Hole(start))?)));
        let (start, end) = match found {
            _ if extents.len() == EXTENTS_MAX => (position, size),
            Err(Errno::NXIO) => break,
            // The file system cannot report holes.
            Err(Errno::INVAL | Errno::NOTSUP) => (position, size),
            found => found?,
        };
        if start >= size {
            break;
        }

        position = end.max(start + 1).next_multiple_of(BLOCK_BYTES).min(size);
        extents.push(start - start % BLOCK_BYTES..position);
    }
    Ok(extents)
}

/// Makes `header` that of a sparse file, and returns the blocks with the rest of its map.
fn describe_holes(header: &mut Header, extents: &[Range<u64>], size: u64) -> Vec<u8> {
    // An empty extent marks the end of a file that ends in a hole.
    let end = extents.last().is_none_or(|last| last.end < size).then_some(size..size);
    let mut extents = extents.iter().cloned().chain(end).peekable();
    // Returns whether more extents follow.
    let mut fill = |slots: &mut [GnuSparseHeader]| {
        for (slot, extent) in slots.iter_mut().zip(&mut extents) {
            slot.set_offset(extent.start);
            slot.set_length(extent.end - extent.start);
        }
        extents.peek().is_some()
    };

    header.set_entry_type(EntryType::GNUSparse);
    let gnu = header.as_gnu_mut().expect("the packer makes GNU headers");
    gnu.set_real_size(size);
    let mut has_more = fill(&mut gnu.sparse);
    gnu.set_is_extended(has_more);

    let mut blocks = Vec::new();
    while has_more {
        let mut block = GnuExtSparseHeader::new();
        has_more = fill(&mut block.sparse);
        block.set_is_extended(has_more);
        blocks.extend(block.as_bytes());
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    fn packed(directory: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        pack(&File::open(directory).unwrap(), &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn symbolic_links_are_stored_verbatim_and_not_followed() {
        let [source, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(outside.path().join("other"), "not of the volume").unwrap();
        let target = format!("{}/./", outside.path().display());
        std::os::unix::fs::symlink(&target, source.path().join("link")).unwrap();

        let bytes = packed(source.path());

        let text = String::from_utf8_lossy(&bytes);
        assert!(text.contains(&target) && !text.contains("not of the volume"));
    }

    /// Version 0.2 unpacks with the `tar` crate.
    #[test]
    fn sparse_files_stay_small_and_the_tar_crate_reads_them() {
        for (extents, tail) in [(0, 1 << 20), (1, 0), (3, 1 << 20), (4, 0), (4, 1 << 20), (60, 0)] {
            let [source, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let file = File::create(source.path().join("disk")).unwrap();
            for number in 1..=extents {
                file.write_all_at(b"data", number << 17).unwrap();
            }
            file.set_len(file.metadata().unwrap().len() + tail).unwrap();

            let bytes = packed(source.path());
            tar::Archive::new(&bytes[..]).unpack(copy.path()).unwrap();

            assert!((bytes.len() as u64) < file.metadata().unwrap().len() / 2, "{extents} extents");
            let [before, after] = [&source, &copy].map(|dir| fs::read(dir.path().join("disk")).unwrap());
            assert!(before == after, "{extents} extents");
        }
    }

    #[test]
    fn pax_record_length_counts_its_own_digits() {
        for size in 0..1100 {
            let mut record = Vec::new();
            push_record(&mut record, b"k", &vec![b'v'; size]);
            assert!(record.starts_with(format!("{} k=", record.len()).as_bytes()), "{size}");
        }
    }
}
