//! Leaves the private files out of a new site, and finds those that an image serves.
//! `nodectl_project::private_files` says which files they are.

use crate::executor::Result;
use crate::layer::Tree;
use crate::site::{Item, ItemKind};
use crate::{Error, SITE};
use nodectl_images::Store;
use nodectl_model::ids::Digest;
use nodectl_project::private_files::{Downloads, PrivateFiles, inspect};
use std::path::Path;

/// Bounds the label of an image. Further files are left out without being named.
const NAMED_MAX: usize = 200;

/// The private files in the image of a site, including those that it publishes deliberately.
pub fn served_by(store: &Store, image: &Digest) -> Result<PrivateFiles> {
    let _pin = store.pin(image)?;
    let mut found = PrivateFiles::new();
    let Some(site) = Tree::open(store.unpack(image)?)?.get(SITE)? else { return Ok(found) };
    for (path, file) in site.walk()?.into_iter().filter(|(_, node)| node.metadata.is_file()) {
        found.extend(inspect(&path, &file.path)?.map(|kind| (path.display().to_string(), kind)));
    }
    Ok(found)
}

/// Removes the private files from `items`, except for the `downloads`, and returns them.
pub(super) fn take_out(
    dir: &Path,
    items: &mut Vec<Item>,
    downloads: &[String],
) -> std::result::Result<PrivateFiles, Error> {
    let downloads = Downloads::new(downloads).map_err(Error::InvalidDownload)?;
    let mut left_out = PrivateFiles::new();
    for item in std::mem::take(items) {
        let source = dir.join(&item.path);
        let kind = match item.kind == ItemKind::File && !downloads.lists(&item.path) {
            true => inspect(&item.path, &source),
            false => Ok(None),
        };
        match kind.map_err(|error| Error::Io { action: "read", path: source, source: error })? {
            None => items.push(item),
            Some(kind) if left_out.len() < NAMED_MAX => {
                _ = left_out.insert(item.path.display().to_string(), kind)
            }
            Some(_) => {}
        }
    }
    Ok(left_out)
}
