//! Builds images from source. `dockerfile/` and `buildpack/` run steps through an `executor`, write
//! them as a `layer/` and keep them in the `cache`.
//!
//! This file builds static sites: a folder with an `index.html` becomes an image that
//! holds our own file server and the folder (`site.rs` reads the folder, `archive.rs`
//! writes the layers, `server/` is what runs inside).
//!
//! The server has a layer of its own, and a large site has several (`groups.rs`), so that a change stores little:
//! ```text
//! /nodectl      this very program, with its shared libraries in /lib if it has any
//! /site/…       the folder
//! ```

mod archive;
pub mod buildpack;
pub mod cache;
pub mod code;
pub mod dockerfile;
mod elf;
pub mod env_files;
pub mod executor;
mod groups;
pub mod layer;
pub mod mirror;
pub mod private_files;
pub mod retained;
mod server;
mod server_layer;
mod site;
#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
pub mod socket_io;
pub mod stack;
mod upload;

pub use server::static_server_at;
pub use server::static_server_main;
pub use upload::{static_site_archive, static_site_list};

use mirror::Index;
use nodectl_images::{Imported, Limits, NewLayer, Platform, Store};
use nodectl_project::private_files::LEFT_OUT_LABEL;
use nodectl_project::{glob, ignore, staticfile};
use serde_json::json;
use site::Item;
use std::path::{Path, PathBuf};

/// Where the folder is inside the image.
const SITE: &str = "site";
/// The extended attribute by which a file brings its content's hash along, in hex. The
/// server makes it the ETag; every replica on every node then gives the same one.
const ETAG_ATTRIBUTE: &str = "user.nodectl.etag";

/// Why a folder did not become an image.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} is not a directory; specify a directory with an index.html", .0.display())]
    NotAFolder(PathBuf),
    #[error("{} has no index.html; a static site needs one at its top", .0.display())]
    NoIndex(PathBuf),
    #[error("{} cannot be part of a site: {problem}", path.display())]
    NotForASite { path: PathBuf, problem: String },
    #[error("downloads in [build] has an {0}")]
    InvalidDownload(String),
    #[error("{} cannot serve a site: {problem}", path.display())]
    NotAServer { path: PathBuf, problem: &'static str },
    #[error("could not {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("could not receive the site: {0}")]
    Upload(executor::Failure),
    #[error(transparent)]
    Images(#[from] nodectl_images::Error),
}

/// Makes the image of a static site: `dir` served by `server`, which is our own binary
/// (`/proc/self/exe` will do). Equal folders and binaries give the same digest: entries are
/// sorted, and owners, modes and times of the folder do not count, only names and content.
///
/// Left out are names that start with a dot (`.git`, `.env`, `.DS_Store`), but for
/// `.well-known`, and private files that `downloads` does not list. Links inside the folder are kept; others are an error.
///
/// # Errors
/// Each says which file is to blame; nothing is kept then.
pub fn static_site(
    store: &Store,
    dir: &Path,
    downloads: &[String],
    server: &Path,
    limits: &Limits,
) -> Result<Imported, Error> {
    site_with_index(store, dir, downloads, server, limits, &mut Index::default())
}

/// `index` has the hashes of the files that need not be read, and the layers that need not be written.
fn site_with_index(
    store: &Store,
    dir: &Path,
    downloads: &[String],
    server: &Path,
    limits: &Limits,
    index: &mut Index,
) -> Result<Imported, Error> {
    let mut items = site::read(dir, limits)?;
    let left_out = private_files::take_out(dir, &mut items, downloads)?;
    let libraries = elf::dependencies(server)?;

    let mut config = json!({
        "Entrypoint": ["/nodectl", "static-server", "--root", format!("/{SITE}")],
        "User": "65534:65534",
        "WorkingDir": "/",
        "ExposedPorts": {"8080/tcp": {}},
        "Labels": { LEFT_OUT_LABEL: json!(left_out).to_string() },
    });
    if !libraries.is_empty() {
        config["Env"] = json!([format!("LD_LIBRARY_PATH={}", elf::LIBRARY_DIR)]);
    }
    if dir.join(staticfile::AUTH_FILE).symlink_metadata().is_ok() {
        config["Labels"][staticfile::PROTECTED_LABEL] = json!("true");
    }

    // Trial mode executes nothing from an image, and copying the server would take most of a deploy's time.
    let mut layers = Vec::new();
    let mut server_inputs = None;
    if nodectl_base::trial::is_enabled() {
        let port = format!("{}/tcp", nodectl_model::cluster::trial::SITE_PORT);
        config["ExposedPorts"] = json!({ port: {} });
    } else {
        let inputs = server_layer::Inputs::read(libraries.values().map(PathBuf::as_path).chain([server]))?;
        let known = inputs.known_layer().map(|layer| (layer.blob, layer.blob_bytes));
        layers.push(NewLayer { known, write: Box::new(|to| archive::write_server(to, server, &libraries)) });
        server_inputs = Some(inputs);
    }

    let entries: Vec<(&Path, u64)> =
        items.iter().map(|item| (item.path.as_path(), item.size_bytes)).collect();
    let groups = groups::divide(&entries, layers.len()).unwrap_or_else(|| vec![(0..items.len()).collect()]);
    let mut fingerprints = Vec::new();
    for group in groups {
        let group: Vec<&Item> = group.into_iter().map(|position| &items[position]).collect();
        let fingerprint = site::fingerprint(dir, &group, index)?;
        let known = index.layers.get(&fingerprint).cloned();
        layers.push(NewLayer { known, write: Box::new(move |to| archive::write_site(to, dir, &group)) });
        fingerprints.push(fingerprint);
    }

    let platform = Platform::of_this_machine();
    // Without a creation time, which would give every build a different digest.
    let document = json!({ "architecture": platform.architecture, "os": platform.os, "config": config });
    let image = store.extend_sharing(&[], &layers, &index.built_layers, document)?;

    let mut stored = store.image(&image.manifest)?.layers.into_iter();
    if let Some(inputs) = server_inputs
        && let Some(layer) = stored.next()
    {
        inputs.remember(layer);
    }
    index.layers = fingerprints.into_iter().zip(stored.map(|layer| (layer.blob, layer.blob_bytes))).collect();
    index.built_layers = index.layers.values().map(|(digest, _)| digest.clone()).collect();
    Ok(image)
}

#[cfg(test)]
mod tests;
