//! Extracts an uploaded tar of a static site and builds its image.

use super::mirror::Mirror;
use super::{Error, site_with_index, static_site};
use nodectl_images::{Imported, Limits, Store};
use nodectl_model::ids::Digest;
use nodectl_project::source::{UPLOAD_BYTES_MAX, check_depth};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

/// As [`static_site`], for a tar of the folder. Only plain files and folders are taken, each
/// by a relative name that goes nowhere but down: no link is ever made, so none is followed.
///
/// # Errors
/// Each says which entry is to blame; nothing is kept then.
pub fn static_site_archive(
    store: &Store,
    archive: &Path,
    downloads: &[String],
    server: &Path,
    limits: &Limits,
) -> Result<Imported, Error> {
    let dir = tempfile::Builder::new()
        .prefix("site-")
        .tempdir_in(archive.parent().unwrap_or(Path::new("/")))
        .map_err(|source| Error::Io {
            action: "create a directory beside",
            path: archive.to_owned(),
            source,
        })?;
    lay_out(archive, dir.path(), limits)?;
    static_site(store, dir.path(), downloads, server, limits)
}

/// As [`static_site_archive`], for a list of files that refers to those of `mirror`.
pub fn static_site_list(
    store: &Store,
    list: &Path,
    mut mirror: Mirror,
    downloads: &[String],
    server: &Path,
    limits: &Limits,
) -> Result<Imported, Error> {
    let file =
        File::open(list).map_err(|source| Error::Io { action: "open", path: list.to_owned(), source })?;
    mirror.update(&mut io::BufReader::new(file), UPLOAD_BYTES_MAX, false).map_err(Error::Upload)?;

    let request = format!("site with {downloads:?}");
    let known = mirror.index.results().get(&request).and_then(|result| result.first().cloned());
    if let Some(image) = known.and_then(|digest| stored_image(store, &digest)) {
        return Ok(image);
    }

    let image = site_with_index(store, &mirror.directory(), downloads, server, limits, &mut mirror.index)?;
    mirror.index.results().insert(request, vec![image.manifest.to_string()]);
    Ok(image)
}

/// `None` if the image has been deleted.
fn stored_image(store: &Store, digest: &str) -> Option<Imported> {
    let digest = Digest::new(digest).ok()?;
    let _pin = store.pin(&digest).ok()?;
    let image = store.image(&digest).ok()?;
    store.extend(&image.layers, &[], serde_json::from_slice(&image.config_json).ok()?).ok()
}

fn lay_out(archive: &Path, dir: &Path, limits: &Limits) -> Result<(), Error> {
    let io = |action: &'static str, path: &Path| {
        let path = path.to_owned();
        move |source: io::Error| Error::Io { action, path, source }
    };

    let file = File::open(archive).map_err(io("open", archive))?;
    let mut tar = tar::Archive::new(io::BufReader::new(file));
    let (mut count, mut bytes) = (0u64, 0u64);
    for entry in tar.entries().map_err(io("read", archive))? {
        let mut entry = entry.map_err(io("read", archive))?;
        let name = entry.path().map_err(io("read", archive))?.into_owned();
        let refuse = |problem: &str| Error::NotForASite { path: name.clone(), problem: problem.to_owned() };
        count += 1;
        bytes = bytes.saturating_add(entry.size());
        if count > limits.max_layer_entries || bytes > limits.max_layer_unpacked_bytes {
            return Err(refuse("the site is larger than an image may be"));
        }

        check_depth(&name).map_err(io("unpack", Path::new("the site")))?;
        let place = below(dir, &name).ok_or_else(|| refuse("its name leaves the directory"))?;
        match entry.header().entry_type() {
            tar::EntryType::Directory => fs::create_dir_all(&place).map_err(io("make", &name))?,
            tar::EntryType::Regular => {
                if let Some(parent) = place.parent() {
                    fs::create_dir_all(parent).map_err(io("create the directory of", &name))?;
                }

                let mut options = OpenOptions::new();
                let mut file = options
                    .write(true)
                    .create_new(true)
                    .mode(0o644)
                    .open(&place)
                    .map_err(io("make", &name))?;
                let copied = io::copy(&mut entry.by_ref(), &mut file).map_err(io("write", &name))?;
                if copied != entry.size() {
                    return Err(refuse("the archive ends in the middle of it"));
                }
            }
            _ => return Err(refuse("it is neither a file nor a directory")),
        }
    }

    Ok(())
}

fn below(dir: &Path, name: &Path) -> Option<PathBuf> {
    let mut place = dir.to_owned();
    for part in name.components() {
        match part {
            Component::Normal(part) => place.push(part),
            Component::CurDir => {}
            _ => return None,
        }
    }
    Some(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_leave_the_folder_are_refused() {
        let dir = Path::new("/site");
        assert_eq!(below(dir, Path::new("a/./b.html")), Some("/site/a/b.html".into()));
        for name in ["../a", "a/../../b", "/etc/passwd"] {
            assert_eq!(below(dir, Path::new(name)), None, "{name}");
        }
    }
}
