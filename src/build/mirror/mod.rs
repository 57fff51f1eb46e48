//! A node's copy of the last source of an app, which an upload updates in place. Start at [`Mirror::update`].
//!
//! A mirror belongs to one app of one tenant, so no client learns of another's files.

mod index;
mod update;

pub use index::Index;

use crate::cache::{Cache, Entry};
use crate::dockerfile::Image;
use crate::executor::{Result, fail};
use index::Kind;
use nodectl_images::{Imported, Store};
use nodectl_project::file_list::{Body, Header};
use std::cmp::Reverse;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use update::Update;

/// Their hashes fit one message of gRPC. The smallest further files are sent again.
const KNOWN_FILES_MAX: usize = 100_000;

/// Exclusive use of a mirror. It returns to the cache when dropped, unless an update has failed.
pub struct Mirror {
    cache: Arc<Cache>,
    key: String,
    entry: Option<Entry>,
    pub(crate) index: Index,
    is_consistent: bool,
}

impl Mirror {
    /// Empty if the cache has none under `key`, or another upload is using it. Reads all files after a restart.
    pub fn open(cache: Arc<Cache>, key: String) -> Result<Self> {
        let found = cache.take_mirror(&key).and_then(|entry| Some((index_of(&entry)?, entry)));
        let (index, entry) = match found {
            Some(found) => found,
            None => {
                let entry = cache.temporary()?;
                (Index::scan(entry.data())?, entry)
            }
        };
        Ok(Self { cache, key, entry: Some(entry), index, is_consistent: true })
    }

    pub fn directory(&self) -> PathBuf {
        self.index.root.clone()
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// The hashes of its files, one after the other.
    pub fn known_files(&self) -> Vec<u8> {
        let mut files: Vec<&Kind> = self.index.files.values().map(|stored| &stored.kind).collect();
        if files.len() > KNOWN_FILES_MAX {
            files.sort_by_key(|kind| Reverse(kind.size_bytes()));
        }

        let mut hashes = Vec::new();
        for kind in files.into_iter().take(KNOWN_FILES_MAX) {
            if let Kind::File { hash, .. } = kind {
                hashes.extend_from_slice(hash);
            }
        }
        hashes
    }

    /// Makes the directory equal to an uploaded list of files, which may have `max_bytes` in all.
    pub fn update(&mut self, list: &mut dyn Read, max_bytes: u64, allows_links: bool) -> Result<()> {
        self.is_consistent = false;
        let spare = self.cache.temporary()?;
        let mut update = Update::begin(&mut self.index, spare.data(), max_bytes);
        while let Some(header) = Header::read(list)? {
            if !allows_links && matches!(header.body, Body::Link(_)) {
                fail!("{} is neither a file nor a directory", header.path.display());
            }
            update.add(&header, list).map_err(|error| error.at(header.path.display()))?;
        }

        update.finish()?;
        self.is_consistent = true;
        Ok(())
    }

    /// Fills an empty directory with hard links to the files. Its user may add and replace files, but change none.
    pub fn link_into(&self, directory: &Path) -> io::Result<()> {
        for (name, stored) in &self.index.files {
            let path = directory.join(OsStr::from_bytes(name));
            if matches!(stored.kind, Kind::Directory) {
                fs::create_dir(&path)?;
                fs::set_permissions(&path, Permissions::from_mode(stored.mode))?;
            } else {
                fs::hard_link(self.index.host_path(name), &path)?;
            }
        }
        Ok(())
    }

    /// Writes the source as a tar archive.
    pub fn write_tar(&self, output: &mut dyn Write) -> io::Result<()> {
        crate::layer::write_tar(&self.index.root, output)
    }

    /// Stores an image that was built from this source. It shares its unchanged files with the one before.
    pub fn export(&mut self, image: &Image, store: &Store) -> Result<Imported> {
        let imported = image.export_sharing(store, &self.index.built_layers)?;
        self.index.built_layers = image.added_layers();
        Ok(imported)
    }
}

/// `None` if the files cannot be read. The client then sends them again.
fn index_of(entry: &Entry) -> Option<Index> {
    let mut record = entry.record();
    if let Some(index) = record.index.take() {
        return Some(index);
    }

    let scanned = Index::scan(entry.data());
    let mut index =
        scanned.inspect_err(|error| tracing::warn!(%error, "could not read the copy of a source")).ok()?;
    index.built_layers.clone_from(&record.built_layers);
    Some(index)
}

impl Drop for Mirror {
    fn drop(&mut self) {
        let index = std::mem::take(&mut self.index);
        if let Some(entry) = self.entry.take().filter(|_| self.is_consistent && index.len() > 0) {
            self.cache.insert_mirror(&self.key, entry, index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_project::file_list::KnownFiles;
    use nodectl_project::source::Context;
    use std::process::Command;

    /// Prints each entry's type, path and link target, and each file's hash. A minimal system has no `diff`.
    const LIST_TREE: &str = r"find . -printf '%y %p %l\n' -type f -exec sha256sum {} + | sort";

    /// Runs a script in the source, and uploads that. Returns the size of the upload.
    fn change(cache: &Arc<Cache>, key: &str, source: &Path, script: &str) -> usize {
        let run = |directory: &Path, script: &str| {
            let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
            assert!(output.status.success() && output.stderr.is_empty(), "{script}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        run(source, script);

        let mut mirror = Mirror::open(cache.clone(), key.into()).unwrap();
        let context = Context::for_dockerfile(source, &source.join("Dockerfile")).unwrap();
        let mut list = Vec::new();
        context.write_list(&KnownFiles::decode(&mirror.known_files()), &mut list).unwrap();
        mirror.update(&mut &list[..], u64::MAX, true).unwrap();
        assert_eq!(run(&mirror.directory(), LIST_TREE), run(source, LIST_TREE));
        list.len()
    }

    #[test]
    fn an_upload_has_only_the_content_that_the_apps_mirror_lacks() {
        let temporary = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::open(&temporary.path().join("cache")).unwrap());
        let source = temporary.path().join("source");
        fs::create_dir(&source).unwrap();

        assert!(change(&cache, "a", &source, "mkdir d; seq 20000 > d/big; echo one > page") > 100_000);
        for script in [
            "echo two > new; touch -r page new; mv new page",
            "mv d/big z; rmdir d; ln -s z d",
            "rm d page; mkdir page; mv z page/big; echo file > z",
            "mv page/big swap; rmdir page; mv z page; mv swap z; cp z a",
        ] {
            assert!(change(&cache, "a", &source, script) < 500, "{script}");
        }
        assert!(change(&cache, "b", &source, "") > 100_000);
    }

    #[test]
    fn a_mirror_outlasts_a_restart_and_a_file_that_was_damaged_meanwhile_is_sent_again() {
        let temporary = tempfile::tempdir().unwrap();
        let start = || Arc::new(Cache::open(&temporary.path().join("cache")).unwrap());
        let source = temporary.path().join("source");
        fs::create_dir(&source).unwrap();

        assert!(change(&start(), "a", &source, "mkdir d; seq 20000 > d/big; ln -s d link") > 100_000);
        assert!(change(&start(), "a", &source, "echo new > page") < 500);
        assert!(change(&start(), "a", &source, "truncate -s 0 ../cache/*/data/d/big") > 100_000);
    }

    #[test]
    fn results_last_until_any_entry_changes() {
        let temporary = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::open(&temporary.path().join("cache")).unwrap());
        let source = temporary.path().join("source");
        fs::create_dir(&source).unwrap();
        change(&cache, "a", &source, "echo one > page; echo two > other; ln -s page link");

        for (script, is_kept) in [
            ("touch -d 2001-02-03 page", true),
            ("echo new > page", false),
            ("chmod 700 page", false),
            ("ln -sf other link", false),
            ("mkdir empty", false),
            ("rmdir empty", false),
        ] {
            let open = || Mirror::open(cache.clone(), "a".into()).unwrap();
            open().index().results().insert("request".into(), Vec::new());
            change(&cache, "a", &source, script);
            assert_eq!(open().index().results().contains_key("request"), is_kept, "{script}");
        }
    }

    #[test]
    fn an_invalid_list_is_refused_and_leaves_no_mirror() {
        let temporary = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::open(temporary.path()).unwrap());
        for (path, body, expected) in [
            ("../a", Body::Directory, "leaves the directory"),
            ("/a", Body::Directory, "leaves the directory"),
            ("link/", Body::Directory, "leaves the directory"),
            ("link/a", Body::Directory, "not in a directory"),
            ("link", Body::Directory, "listed twice"),
            ("a", Body::Known([7; 32]), "content is unknown"),
        ] {
            let mut list = Vec::new();
            for (path, body) in [("link", Body::Link("..".into())), (path, body)] {
                Header { path: path.into(), mode: 0o755, modified: 0, body }
                    .write(Path::new(""), &mut list)
                    .unwrap();
            }

            let error =
                Mirror::open(cache.clone(), "a".into()).unwrap().update(&mut &list[..], u64::MAX, true);
            assert!(error.unwrap_err().0.contains(expected), "{path}");
            assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0);
        }
    }
}
