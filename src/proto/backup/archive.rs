//! Writes a volume's content as a tar archive: files, directories, links and pipes, with numeric owners,
//! modes, modification times, holes and extended attributes. Sockets and devices hold no data and are left
//! out. `images::tree` unpacks the archive.
//!
//! Holes use GNU's own sparse format instead of the PAX ones, which version 0.2 would unpack wrongly.

use nodectl_base::files::ContentWriter;
use nodectl_base::tree::{Entry, Stamp, Walk, data_extents};
use rustix::fs::FileType;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// PATH_MAX. An archive with a longer path could not be imported.
const PATH_BYTES_MAX: usize = 4095;

/// Writes the tree under the open directory `root`. Returns the latest time at which an entry changed before
/// it was read.
pub fn pack(root: &File, out: &mut dyn Write) -> io::Result<SystemTime> {
    // A dropped builder writes the end marker, which would make a failed export look complete.
    let tar = ManuallyDrop::new(tar::Builder::new(out));
    let mut packer = Packer { tar, linked: BTreeMap::new(), content: ContentWriter::default() };

    let mut changed_nanos = 0;
    for found in Walk::new(&Arc::new(root.try_clone()?)).with_depth_max(PATH_BYTES_MAX) {
        let mut found = found?;
        let is_file = found.entry.stamp.is_file();
        let file = if is_file { found.open()? } else { None };
        if is_file && file.is_none() {
            continue;
        }

        let entry = &found.entry;
        let context = |error: io::Error| io::Error::new(error.kind(), format!("{:?}: {error}", entry.path));
        packer.append(entry, file.as_ref()).map_err(context)?;

        let after = file.as_ref().map_or(Ok(entry.stamp), Stamp::of)?;
        changed_nanos = after.changed.max(changed_nanos);
    }

    packer.tar.finish()?;
    Ok(SystemTime::UNIX_EPOCH + Duration::from_nanos(changed_nanos.try_into().unwrap_or(u64::MAX)))
}

/// Writes the entries that `read` visits, each with the content of a regular file. The archive gets its end only if
/// `read` succeeds.
pub fn pack_entries(
    out: &mut dyn Write,
    read: impl FnOnce(&mut dyn FnMut(&Entry, Option<&File>) -> io::Result<()>) -> io::Result<()>,
) -> io::Result<()> {
    let tar = ManuallyDrop::new(tar::Builder::new(out));
    let mut packer = Packer { tar, linked: BTreeMap::new(), content: ContentWriter::default() };
    read(&mut |entry, file| packer.append(entry, file))?;
    packer.tar.finish()
}

struct Packer<W: Write> {
    tar: ManuallyDrop<tar::Builder<W>>,
    /// The first path of each device and inode that has several.
    linked: BTreeMap<(u64, u64), PathBuf>,
    content: ContentWriter,
}

impl<W: Write> Packer<W> {
    /// `file` is the opened entry, if that is a regular file.
    fn append(&mut self, entry: &Entry, file: Option<&File>) -> io::Result<()> {
        if entry.path.as_os_str().len() > PATH_BYTES_MAX {
            return Err(rustix::io::Errno::NAMETOOLONG.into());
        }
        let stamp = &entry.stamp;
        let path: PathBuf = Path::new(".").components().chain(entry.path.components()).collect();
        let mut header = header_of(stamp);

        if stamp.kind() != FileType::Directory && stamp.links > 1 {
            let first = self.linked.entry((stamp.device, stamp.inode)).or_insert_with(|| path.clone());
            if *first != path {
                header.set_entry_type(EntryType::Link);
                header.set_size(0);
                return self.tar.append_link(&mut header, path, first);
            }
        }

        self.append_extensions(entry)?;
        if let Some(file) = file {
            return self.append_file(header, &path, file, stamp.size);
        }
        // `append_link` would normalize a short target.
        if let Some(target) = entry.link_target.as_deref()
            && header.set_link_name_literal(target.as_os_str().as_bytes()).is_err()
        {
            return self.tar.append_link(&mut header, path, target);
        }
        self.tar.append_data(&mut header, path, io::empty())
    }

    /// Writes a PAX header with the extended attributes and a time before 1970, if there are any.
    fn append_extensions(&mut self, entry: &Entry) -> io::Result<()> {
        let mut records = Vec::new();
        if entry.stamp.modified < 0 {
            push_record(&mut records, b"mtime", entry.stamp.modified_at().tv_sec.to_string().as_bytes());
        }
        for (name, value) in &entry.attributes {
            push_record(&mut records, &attribute_key(name), value);
        }
        if records.is_empty() {
            return Ok(());
        }

        let mut header = Header::new_ustar();
        header.set_entry_type(EntryType::XHeader);
        header.set_size(records.len() as u64);
        self.tar.append_data(&mut header, "PaxHeader", &records[..])
    }

    fn append_file(&mut self, mut header: Header, path: &Path, file: &File, size: u64) -> io::Result<()> {
        let extents = data_extents(file, size)?;
        let data_bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        let mut map = Vec::new();
        if data_bytes < size {
            header.set_size(data_bytes);
            map = describe_holes(&mut header, &extents, size);
        }
        self.tar.append_data(&mut header, path, &map[..])?;
        self.content.write(file, extents, self.tar.get_mut())
    }
}

fn header_of(stamp: &Stamp) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(match stamp.kind() {
        FileType::Directory => EntryType::Directory,
        FileType::Symlink => EntryType::Symlink,
        FileType::Fifo => EntryType::Fifo,
        _ => EntryType::Regular,
    });
    header.set_size(if stamp.is_file() { stamp.size } else { 0 });
    header.set_mode(stamp.mode & 0o7777);
    header.set_uid(stamp.uid.into());
    header.set_gid(stamp.gid.into());
    header.set_mtime(stamp.modified_at().tv_sec.try_into().unwrap_or(0));
    header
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
    use std::fs;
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
