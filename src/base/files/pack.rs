//! Writes a file or a directory as a tar archive.

use super::{ContentWriter, Warn, failed, name_in_archive, shown};
use std::fs::{self, DirEntry, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tar::{Builder, EntryType, Header};

/// Files of the kernel report a size of 0, and are read up to this limit.
const UNSIZED_BYTES_MAX: u64 = 4 << 20;
/// Left empty in a copy of the root.
const KERNEL_DIRECTORIES: [&str; 3] = ["/proc", "/sys", "/dev"];

/// Follows `source` if it is a symbolic link, but no link below it.
pub fn pack(source: &Path, output: impl Write, warn: Warn<'_>) -> io::Result<()> {
    let metadata = fs::metadata(source).map_err(failed("read", source))?;
    let name = name_in_archive(source).map_or_else(|| PathBuf::from("."), PathBuf::from);
    let mut archive = Builder::new(output);
    let mut content = ContentWriter::default();

    if metadata.is_dir() {
        append_tree(&mut archive, &mut content, source, name, &metadata, warn)?;
    } else if !metadata.is_file() {
        return Err(io::Error::other(format!("{} is neither a file nor a directory", shown(source))));
    } else if metadata.len() == 0 {
        let mut bytes = Vec::new();
        let file = File::open(source).map_err(failed("read", source))?;
        file.take(UNSIZED_BYTES_MAX).read_to_end(&mut bytes).map_err(failed("read", source))?;
        let mut header = header(EntryType::Regular, &metadata, bytes.len() as u64);
        archive.append_data(&mut header, name, &bytes[..])?;
    } else {
        append_file(&mut archive, &mut content, source, &name, warn).map_err(failed("copy", source))?;
    }

    archive.into_inner()?.flush()
}

fn append_tree(
    archive: &mut Builder<impl Write>,
    content: &mut ContentWriter,
    root: &Path,
    name: PathBuf,
    metadata: &Metadata,
    warn: Warn<'_>,
) -> io::Result<()> {
    archive.append_data(&mut header(EntryType::Directory, metadata, 0), &name, io::empty())?;

    let mut pending = vec![(root.to_owned(), name)];
    while let Some((directory, name)) = pending.pop() {
        for child in fs::read_dir(&directory).map_err(failed("read", &directory))? {
            let child = child.map_err(failed("read", &directory))?;
            let (path, name) = (child.path(), name.join(child.file_name()));
            match append_child(archive, content, &child, &name, warn) {
                Ok(true) if !KERNEL_DIRECTORIES.iter().any(|own| path == Path::new(own)) => {
                    pending.push((path, name))
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    warn(format!("{} was removed during the copy", shown(&path)));
                }
                Err(error) => return Err(failed("copy", &path)(error)),
            }
        }
    }
    Ok(())
}

/// Returns whether it is a directory.
fn append_child(
    archive: &mut Builder<impl Write>,
    content: &mut ContentWriter,
    child: &DirEntry,
    name: &Path,
    warn: Warn<'_>,
) -> io::Result<bool> {
    let path = &child.path();
    let metadata = child.metadata()?;
    if metadata.is_dir() {
        archive.append_data(&mut header(EntryType::Directory, &metadata, 0), name, io::empty())?;
    } else if metadata.is_file() {
        append_file(archive, content, path, name, warn)?;
    } else if metadata.is_symlink() {
        archive.append_link(&mut header(EntryType::Symlink, &metadata, 0), name, fs::read_link(path)?)?;
    } else {
        warn(format!("{} is left out: it is a socket, pipe or device", shown(path)));
    }
    Ok(metadata.is_dir())
}

/// The header comes first, so a file that changes meanwhile is cut or padded to the size that it had.
fn append_file(
    archive: &mut Builder<impl Write>,
    content: &mut ContentWriter,
    path: &Path,
    name: &Path,
    warn: Warn<'_>,
) -> io::Result<()> {
    let file = File::open(path)?;
    let before = file.metadata()?;
    archive.append_data(&mut header(EntryType::Regular, &before, before.len()), name, io::empty())?;
    content.write(&file, std::iter::once(0..before.len()), archive.get_mut())?;

    let after = file.metadata()?;
    if (after.len(), after.modified().ok()) != (before.len(), before.modified().ok()) {
        warn(format!("{} changed during the copy, which may be inconsistent", shown(path)));
    }
    Ok(())
}

fn header(kind: EntryType, metadata: &Metadata, size_bytes: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size_bytes);
    header.set_mode(metadata.mode() & 0o7777);
    header.set_uid(metadata.uid().into());
    header.set_gid(metadata.gid().into());
    header.set_mtime(u64::try_from(metadata.mtime()).unwrap_or(0));
    header
}
