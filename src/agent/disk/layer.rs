//! Finds out whether a writable layer may hold data, so that its container must be paused and not replaced.

use super::floor::Resource;
use super::walk::walk;
use crate::layers::contents::{in_container, is_expendable, is_from_entrypoint};
use nodectl_runtime::layers::Origin;
use nodectl_runtime::volumes::Usage;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A few seconds, during which the container is paused.
pub(super) const ENTRIES_MAX: usize = 500_000;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Contents {
    /// Also true if some files could not be examined.
    pub may_hold_data: bool,
    /// The container's path of the largest file, or of the directory with the most files.
    pub largest: Option<PathBuf>,
}

pub(super) fn scan(layer: &Path, resource: Resource, entries_max: usize) -> Contents {
    let origin = Origin::of(layer).unwrap_or_default();
    let mut has_data = false;
    let mut amounts: BTreeMap<PathBuf, u64> = BTreeMap::new();
    let is_complete = walk(layer, &[], entries_max, |path, metadata| {
        has_data = has_data
            || (metadata.is_file()
                && metadata.len() > 0
                && !is_expendable(layer, path, &origin.disposable)
                && !is_from_entrypoint(layer, path, metadata, &origin));

        let inside = in_container(layer, path);
        let charged = if resource == Resource::Inodes { inside.parent().unwrap_or(&inside) } else { &inside };
        let usage = Usage { bytes: metadata.blocks() * 512, files: 1 };
        *amounts.entry(charged.to_owned()).or_default() += resource.of(usage);
    });

    let largest = amounts.into_iter().max_by_key(|(_, amount)| *amount).map(|(path, _)| path);
    Contents { may_hold_data: has_data || !is_complete, largest }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn layer_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let layer = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = layer.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        layer
    }

    #[test]
    fn data_is_a_database_anywhere_or_a_file_outside_the_temporary_directories() {
        for (path, content, expected) in [
            ("tmp/out", "line", false),
            ("app/server.log", "line", false),
            ("app/mount-point", "", false),
            ("app/uploads/photo", "pixels", true),
            ("tmp/orders", "SQLite format 3\0pages", true),
        ] {
            let layer = layer_with(&[(path, content)]);
            assert_eq!(scan(layer.path(), Resource::Bytes, 100).may_hold_data, expected, "{path}");
        }
    }

    #[test]
    fn system_file_is_data_only_if_it_was_written_after_the_start_up() {
        for (path, ready_ms, expected) in [
            ("upper/etc/nginx/site.conf", u64::MAX, false),
            ("upper/etc/nginx/site.conf", 0, true),
            ("upper/usr/share/nginx/html/uploads/a", u64::MAX, true),
            ("upper/app/key", u64::MAX, true),
        ] {
            let ready_at = nodectl_model::time::Timestamp::from_unix_ms(ready_ms);
            let origin = serde_json::json!(Origin { ready_at, ..Origin::default() }).to_string();
            let scratch = layer_with(&[(path, "text"), ("origin", &origin)]);
            let contents = scan(&scratch.path().join("upper"), Resource::Bytes, 100);
            assert_eq!(contents.may_hold_data, expected, "{path}, ready at {ready_ms}");
        }
    }

    #[test]
    fn incomplete_scan_counts_as_data() {
        let layer = layer_with(&[("tmp/a", "x"), ("tmp/b", "x"), ("tmp/c", "x")]);
        assert_eq!([3, 4].map(|most| scan(layer.path(), Resource::Bytes, most).may_hold_data), [true, false]);
    }

    #[test]
    fn largest_path_follows_the_resource() {
        let layer =
            layer_with(&[("log/big", &"x".repeat(99_000)), ("tmp/a", ""), ("tmp/b", ""), ("tmp/c", "")]);
        let largest = |resource| scan(layer.path(), resource, 100).largest.unwrap();
        assert_eq!([Resource::Bytes, Resource::Inodes].map(largest), ["/log/big", "/tmp"].map(PathBuf::from));
    }
}
