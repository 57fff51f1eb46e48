//! Converts a container's writable directory to a layer, and a layer to an OCI archive.

use super::{Attributes, CAPABILITY_XATTR, is_opaque, is_whiteout};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use tar::{EntryType, Header};

/// Maps owners from a container's id range, which starts at `id_base`, back to the image's ids.
pub(crate) fn unshift(layer: &Path, id_base: u32) -> io::Result<()> {
    visit(layer, |path, metadata| {
        if metadata.file_type().is_socket() {
            return fs::remove_file(path);
        }

        // Ids below the range belong to whiteouts, and to hard links that were already visited.
        let unshifted = |id: u32| id.checked_sub(id_base).unwrap_or(id);
        let mut attributes = Attributes::of(path, metadata);
        attributes.owner = (unshifted(metadata.uid()), unshifted(metadata.gid()));
        attributes.modified = None;

        if let Some(value) = attributes.capabilities.as_mut().filter(|value| value.len() == 24) {
            // Revision 3 appends the root id of one user namespace; revision 2 is valid in all.
            value.truncate(20);
            value[3] = 2;
        }

        if metadata.is_symlink() { attributes.apply_to_link(path) } else { attributes.apply(path) }
    })
}

/// Gives each directory the time of the newest file in place of that of the copy, so that the same files give the same layer.
pub(crate) fn date_directories(layer: &Path) -> io::Result<()> {
    let mut newest = std::time::UNIX_EPOCH;
    let mut directories = Vec::new();
    visit(layer, |path, metadata| {
        if metadata.is_dir() {
            directories.push(path.to_owned());
        } else {
            newest = newest.max(metadata.modified()?);
        }
        Ok(())
    })?;
    directories.iter().try_for_each(|directory| File::open(directory)?.set_modified(newest))
}

/// Writes a layer as a tar archive with OCI whiteouts. The same directory gives the same bytes.
pub(crate) fn write_tar(layer: &Path, output: &mut dyn Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(output);
    let mut first_names: BTreeMap<u64, PathBuf> = BTreeMap::new();
    visit(layer, |path, metadata| {
        let name = path.strip_prefix(layer).expect("visited paths are below the root");
        let Some(file_name) = name.file_name() else { return Ok(()) };

        if file_name.as_encoded_bytes().starts_with(b".wh.") && !is_whiteout(metadata) {
            return Err(io::Error::other(format!(
                "/{} cannot be part of an image, because a name that starts with .wh. deletes another file there: \
                 rename it, or leave it out",
                name.display()
            )));
        }

        let header = |kind| header(kind, metadata);
        if is_whiteout(metadata) {
            let mut marker = OsString::from(".wh.");
            marker.push(file_name);
            archive.append_data(&mut header(EntryType::Regular), name.with_file_name(marker), io::empty())
        } else if metadata.is_dir() {
            archive.append_data(&mut header(EntryType::Directory), name, io::empty())?;
            if is_opaque(path) {
                archive.append_data(
                    &mut header(EntryType::Regular),
                    name.join(".wh..wh..opq"),
                    io::empty(),
                )?;
            }
            Ok(())
        } else if metadata.is_symlink() {
            archive.append_link(&mut header(EntryType::Symlink), name, fs::read_link(path)?)
        } else if !metadata.is_file() {
            archive.append_data(&mut header(EntryType::Fifo), name, io::empty())
        } else if let Some(first) = first_names.get(&metadata.ino()) {
            archive.append_link(&mut header(EntryType::Link), name, first)
        } else {
            if metadata.nlink() > 1 {
                first_names.insert(metadata.ino(), name.to_owned());
            }
            if let Some(value) = Attributes::of(path, metadata).capabilities {
                archive.append_pax_extensions([(&*format!("SCHILY.xattr.{CAPABILITY_XATTR}"), &*value)])?;
            }
            let mut header = header(EntryType::Regular);
            header.set_size(metadata.len());
            archive.append_data(&mut header, name, File::open(path)?)
        }
    })?;

    archive.finish()
}

fn header(kind: EntryType, metadata: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(metadata.mode() & 0o7777);
    header.set_uid(metadata.uid().into());
    header.set_gid(metadata.gid().into());
    header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
    header
}

/// Visits a directory and its content in sorted order, parents first, without following links.
fn visit(root: &Path, mut visitor: impl FnMut(&Path, &Metadata) -> io::Result<()>) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path)?;
        visitor(&path, &metadata)?;
        if metadata.is_dir() {
            let names = fs::read_dir(&path)?.map(|entry| Ok(entry?.file_name()));
            let mut names = names.collect::<io::Result<Vec<_>>>()?;
            names.sort();
            pending.extend(names.iter().rev().map(|name| path.join(name)));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_would_become_a_whiteout_is_refused() {
        let layer = tempfile::tempdir().unwrap();
        fs::create_dir(layer.path().join("etc")).unwrap();
        fs::write(layer.path().join("etc/.wh.passwd"), "notes").unwrap();

        let error = write_tar(layer.path(), &mut Vec::new()).unwrap_err().to_string();
        assert!(error.starts_with("/etc/.wh.passwd cannot be part of an image"), "{error}");
    }
}
