//! Copies the hashed files of a site's earlier releases into its new image, for pages that are still open.
//!
//! ```text
//! /site/assets/chart-Dw7pL0zc.js                  the new release
//! /retained/1798761600/assets/chart-B3xk9_Qa.js   served until that Unix time
//! ```
//! The files belong to the image, so they follow it to other nodes and through renames and restores.

use crate::executor::{Failure, Result};
use crate::layer::{Node, Tree};
use crate::{SITE, archive};
use nodectl_images::{Imported, NewLayer, Store};
use nodectl_model::ids::Digest;
use nodectl_model::routes::assets::is_hashed;
use nodectl_project::private_files;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

pub(crate) const DIRECTORY: &str = "retained";
/// Three days: a tab may stay open over a weekend.
const RETENTION_S: u64 = 3 * 24 * 3600;
/// A file that the image already retains is added again only if that keeps it this much longer.
const RENEWAL_MIN_S: u64 = 24 * 3600;
/// Bound the growth of a site that is deployed very often. The oldest files go first.
const BYTES_MAX: u64 = 200_000_000;
const FILES_MAX: usize = 20_000;

struct Asset {
    /// Relative to the site.
    path: PathBuf,
    file: Node,
    expires_s: u64,
}

/// Whether the image runs the built-in file server.
pub fn is_site(image: &nodectl_images::Image) -> bool {
    is_file_server(entrypoint(image))
}

/// Whether this entrypoint runs the built-in file server.
pub fn is_file_server(entrypoint: &[String]) -> bool {
    matches!(entrypoint, [program, verb, ..] if program == "/nodectl" && verb == "static-server")
}

pub(crate) fn entrypoint(image: &nodectl_images::Image) -> &[String] {
    image.config.config().as_ref().and_then(|config| config.entrypoint().as_deref()).unwrap_or_default()
}

/// Returns `site` with the hashed files that only `previous` has, or `None` if there are none.
pub fn add(store: &Store, site: &Digest, previous: &Digest, now_s: u64) -> Result<Option<Imported>> {
    let new_layers = store.unpack(site)?;
    let mut old_layers = store.unpack(previous)?;
    // The new image has the files of the layers that both share.
    old_layers.retain(|layer| !new_layers.contains(layer));
    if old_layers.is_empty() {
        return Ok(None);
    }
    let new = Tree::open(new_layers)?;
    let old = Tree::open(old_layers)?;

    let mut assets = Vec::new();
    for (path, file) in files_below(&old, SITE)? {
        if path.to_str().is_some_and(is_hashed) && new.get(Path::new(SITE).join(&path))?.is_none() {
            assets.push(Asset { path, file, expires_s: now_s + RETENTION_S });
        }
    }

    // Expired files go only when others are added, so that an unchanged site keeps its digest.
    let drops_expired = !assets.is_empty();
    for asset in retained_in(&old)? {
        if (asset.expires_s > now_s || !drops_expired)
            && new.get(Path::new(SITE).join(&asset.path))?.is_none()
        {
            assets.push(asset);
        }
    }

    // The target of a rollback has retained files of its own.
    let present: BTreeMap<PathBuf, u64> =
        retained_in(&new)?.into_iter().map(|asset| (asset.path, asset.expires_s)).collect();
    assets.retain(|asset| matches!(private_files::inspect(&asset.path, &asset.file.path), Ok(None)));
    assets.retain(|asset| {
        present
            .get(&asset.path)
            .is_none_or(|until_s| asset.expires_s.saturating_sub(*until_s) >= RENEWAL_MIN_S)
    });

    let files = within_limits(assets);
    if files.is_empty() {
        return Ok(None);
    }

    extend(store, site, "assets of earlier releases", &|output| archive::write_files(output, &files))
        .map(Some)
}

/// Adds the layer that `write` produces.
pub(crate) fn extend(
    store: &Store,
    image: &Digest,
    step: &str,
    write: &dyn Fn(&mut dyn Write) -> io::Result<()>,
) -> Result<Imported> {
    let image = store.image(image)?;
    let mut document: serde_json::Value =
        serde_json::from_slice(&image.config_json).map_err(|error| Failure::of(&error))?;
    if let Some(history) = document.get_mut("history").and_then(|history| history.as_array_mut()) {
        history.push(serde_json::json!({ "created_by": step }));
    }
    let layer = NewLayer { known: None, write: Box::new(write) };
    Ok(store.extend(&image.layers, &[layer], document)?)
}

/// The files that an image retains, in order of expiry.
fn retained_in(tree: &Tree) -> Result<Vec<Asset>> {
    let mut assets = Vec::new();
    for (path, file) in files_below(tree, DIRECTORY)? {
        let mut parts = path.iter();
        if let Some(expires_s) = parts.next().and_then(|name| name.to_str()?.parse::<u64>().ok()) {
            assets.push(Asset { path: parts.as_path().to_owned(), file, expires_s });
        }
    }
    assets.sort_by_key(|asset| asset.expires_s);
    Ok(assets)
}

fn files_below(tree: &Tree, directory: &str) -> Result<Vec<(PathBuf, Node)>> {
    let Some(root) = tree.get(directory)? else { return Ok(Vec::new()) };
    Ok(root.walk()?.into_iter().filter(|(_, node)| node.metadata.is_file()).collect())
}

/// The host path of each file that is kept, by its name in the layer.
fn within_limits(mut assets: Vec<Asset>) -> BTreeMap<PathBuf, PathBuf> {
    assets.sort_by_key(|asset| Reverse(asset.expires_s));

    let mut files = BTreeMap::new();
    let mut bytes_left = BYTES_MAX;
    for asset in assets.into_iter().take(FILES_MAX) {
        let Some(left) = bytes_left.checked_sub(asset.file.metadata.len()) else { continue };
        bytes_left = left;
        files
            .insert(Path::new(DIRECTORY).join(asset.expires_s.to_string()).join(asset.path), asset.file.path);
    }
    files
}
