//! Keeps a project that somebody else wrote inside its own directory.
//!
//! A server deploys pushed commits and templates as root, so their files must not make it read its own. The loader
//! checks each file that it opens, and [`check_sources`] the paths that are read later.

use super::Source;
use super::canonical::is_remote;
use super::yaml::{entries, items};
use std::path::Path;

/// `root` has no links. The error is the same whether or not the path exists, and does not show where `root` is.
pub fn check(root: &Path, path: &Path) -> Result<(), String> {
    let existing = path.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok());
    let real = existing.and_then(|ancestor| ancestor.canonicalize().ok());
    if path.starts_with(root) && real.is_some_and(|real| real.starts_with(root)) {
        return Ok(());
    }

    let shown = path.strip_prefix(root).ok().or(path.file_name().map(Path::new)).unwrap_or(path);
    Err(format!("{} leads outside the project's files", shown.display()))
}

/// An absolute mount is left alone: it is a path on the node that runs the service, and is never read here.
pub fn check_sources(source: &Source, root: &Path) -> Result<(), String> {
    let check_key = |key: String, path: Option<&str>| match path {
        Some(path) => check(root, Path::new(path)).map_err(|problem| format!("{key}: {problem}")),
        None => Ok(()),
    };

    for section in ["secrets", "configs"] {
        for (name, definition) in entries(&source.document[section]) {
            check_key(format!("{section}.{name}.file"), definition["file"].as_str())?;
        }
    }

    for (name, service) in source.services() {
        let context = service["build"]["context"].as_str().filter(|context| !is_remote(context));
        check_key(format!("services.{name}.build.context"), context)?;
        if !service["x-nodectl"]["build"].is_null() {
            return Err(format!("services.{name}.x-nodectl.build: use the service's own build key"));
        }

        let binds = items(&service["volumes"]).iter().filter(|mount| mount["type"] == "bind");
        for mount in binds.filter(|mount| mount["is_on_node"] != true) {
            check_key(format!("services.{name}.volumes"), mount["source"].as_str())?;
        }
    }

    Ok(())
}
