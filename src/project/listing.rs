//! The upper part of a source directory, as the rules that detect its languages see it.

use super::languages::package::{self, Package};
use super::source::read_text;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

/// Deep enough for `apps/api/package.json`.
const DEPTH_MAX: usize = 3;
/// Enough to recognise a project, and quick for a site with millions of files.
const ENTRIES_MAX: usize = 20_000;
/// Dependencies, and the native shells of web apps.
const SKIPPED: [&str; 7] =
    ["node_modules", "bower_components", "vendor", "venv", "android", "ios", "src-tauri"];
/// Hidden files in the top directory that affect a build.
const SETTINGS: [&str; 7] =
    [".buildpacks", ".bun-version", ".htaccess", ".node-version", ".nvmrc", ".python-version", ".yarnrc.yml"];

pub struct Listing<'a> {
    /// Of everything but directories.
    paths: BTreeSet<String>,
    read: Box<dyn Fn(&str) -> String + 'a>,
}

/// Whether a path, and everything below it, is left out of a listing.
pub fn is_skipped(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_hidden = name.starts_with('.') && !SETTINGS.iter().any(|file| path == Path::new(file));
    path.iter().count() > DEPTH_MAX || is_hidden || SKIPPED.contains(&&*name)
}

/// A path's directory, which is empty or ends with a slash, and its last name.
pub(crate) fn split(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |slash| slash + 1))
}

impl<'a> Listing<'a> {
    /// `read` returns the text of a file, which is empty if it cannot be read.
    pub fn new(paths: impl IntoIterator<Item = PathBuf>, read: impl Fn(&str) -> String + 'a) -> Self {
        let paths = paths.into_iter().map(|path| path.to_string_lossy().into_owned()).collect();
        Self { paths, read: Box::new(read) }
    }

    /// Follows no links, since the directory may be a checkout on a server.
    pub fn of_directory(root: &'a Path) -> Self {
        Self::of_directory_without(root, is_skipped)
    }

    /// As [`Self::of_directory`], with another rule for the paths to leave out.
    pub fn of_directory_without(root: &'a Path, is_skipped: fn(&Path) -> bool) -> Self {
        let (mut paths, mut pending) = (Vec::new(), VecDeque::from([PathBuf::new()]));
        while let Some(directory) = pending.pop_front().filter(|_| paths.len() < ENTRIES_MAX) {
            for entry in std::fs::read_dir(root.join(&directory)).into_iter().flatten().flatten() {
                let path = directory.join(entry.file_name());
                match entry.file_type() {
                    _ if is_skipped(&path) => {}
                    Ok(kind) if kind.is_dir() => pending.push_back(path),
                    _ => paths.push(path),
                }
            }
        }

        Self::of_files(root, paths)
    }

    /// A listing of these files below `root`.
    pub fn of_files(root: &'a Path, paths: Vec<PathBuf>) -> Self {
        Self::new(paths, move |path| {
            let is_file = root.join(path).symlink_metadata().is_ok_and(|metadata| metadata.is_file());
            if is_file { read_text(&root.join(path)).unwrap_or_default() } else { String::new() }
        })
    }

    /// The part in `directory`, which is empty or ends with a slash.
    pub fn below<'b>(&'b self, directory: &'b str) -> Listing<'b> {
        let paths = self.paths().filter_map(|path| path.strip_prefix(directory)).map(PathBuf::from);
        Listing::new(paths, move |path| self.read(&format!("{directory}{path}")))
    }

    /// The listing after these texts are written to their paths.
    pub fn with_files<'b>(&'b self, files: &'b BTreeMap<String, String>) -> Listing<'b> {
        let paths = self.paths().chain(files.keys().map(String::as_str)).map(PathBuf::from);
        Listing::new(paths, move |path| files.get(path).cloned().unwrap_or_else(|| self.read(path)))
    }

    pub fn has_any(&self, paths: &[&str]) -> bool {
        paths.iter().any(|path| self.has(path))
    }

    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.paths.iter().map(String::as_str)
    }

    pub fn has(&self, path: &str) -> bool {
        self.paths.contains(path)
    }

    /// Empty for a file that is not listed.
    pub fn read(&self, path: &str) -> String {
        if self.has(path) { (self.read)(path) } else { String::new() }
    }

    /// Null for a file that is not JSON, which its package manager reports.
    pub fn json(&self, path: &str) -> serde_json::Value {
        serde_json::from_str(&self.read(path)).unwrap_or_default()
    }

    /// The `package.json` in `directory`, which is empty or ends with a slash.
    pub fn package(&self, directory: &str) -> Package {
        let text = self.read(&format!("{directory}{}", package::FILE));
        Package::parse(&text, !text.is_empty() && self.has(&format!("{directory}server.js")))
    }

    /// A listing of paths and their texts, for tests.
    pub fn of_texts(files: &'a [(&str, &str)]) -> Self {
        let read = move |path: &str| {
            files.iter().filter(|file| file.0 == path).map(|file| file.1).collect::<String>()
        };
        Self::new(files.iter().map(|file| PathBuf::from(file.0)), read)
    }
}
