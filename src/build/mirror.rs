//! A node's copy of the last source of an app, which an upload updates in place. Start at [`Mirror::update`].
//!
//! The index is only in memory, because the files are not synced. After a restart, the next upload is whole. A mirror
//! belongs to one app of one tenant, so no client learns of another's files.

use crate::cache::{Cache, Entry};
use crate::executor::{Failure, Result, fail};
use crate::layer::ENTRIES_MAX;
use nodectl_model::ids::Digest;
use nodectl_project::file_list::{self, Body, ENTRY_BYTES, Hash, Header};
use nodectl_project::source::check_depth;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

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

#[derive(Default)]
pub struct Index {
    /// By their paths on this node.
    files: BTreeMap<PathBuf, Stored>,
    /// The digests and sizes of a site's last layers, by the hash of their files.
    pub(crate) layers: BTreeMap<String, (Digest, u64)>,
}

#[derive(Clone, PartialEq, Eq)]
struct Stored {
    kind: Kind,
    mode: u32,
    modified: i64,
}

#[derive(Clone, PartialEq, Eq)]
enum Kind {
    Directory,
    Link(PathBuf),
    File { hash: Hash, size_bytes: u64 },
}

impl Index {
    pub(crate) fn len(&self) -> usize {
        self.files.len()
    }

    /// The hash of a file, which is read only if it is not in the mirror.
    pub(crate) fn hash(&self, file: &Path) -> io::Result<Hash> {
        match self.files.get(file).map(|stored| &stored.kind) {
            Some(Kind::File { hash, .. }) => Ok(*hash),
            _ => file_list::hash_file(file),
        }
    }

    fn contents(&self) -> impl Iterator<Item = (Hash, u64, &PathBuf)> {
        self.files.iter().filter_map(|(path, stored)| match stored.kind {
            Kind::File { hash, size_bytes } => Some((hash, size_bytes, path)),
            Kind::Directory | Kind::Link(_) => None,
        })
    }
}

impl Mirror {
    /// Empty if the cache has none under `key`, or another upload is using it.
    pub fn open(cache: Arc<Cache>, key: String) -> io::Result<Self> {
        let (entry, index) = match cache.take_mirror(&key) {
            Some(found) => found,
            None => (cache.temporary()?, Index::default()),
        };
        Ok(Self { cache, key, entry: Some(entry), index, is_consistent: true })
    }

    pub fn directory(&self) -> PathBuf {
        self.entry.as_ref().expect("it is taken only by drop").data()
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// The hashes of its files, one after the other.
    pub fn known_files(&self) -> Vec<u8> {
        let mut files: Vec<_> = self.index.contents().collect();
        files.sort_by_key(|(_, size_bytes, _)| Reverse(*size_bytes));
        files.into_iter().take(KNOWN_FILES_MAX).flat_map(|(hash, ..)| hash).collect()
    }

    /// Makes the directory equal to an uploaded [`file_list`], whose files may have `max_bytes` in all.
    pub fn update(&mut self, list: &mut dyn Read, max_bytes: u64, allows_links: bool) -> Result<()> {
        self.is_consistent = false;
        let spare = self.cache.temporary()?;
        let mut update = Update {
            root: self.directory(),
            sources: self.index.contents().map(|(hash, size, path)| (hash, (path.clone(), size))).collect(),
            old: std::mem::take(&mut self.index.files),
            new: BTreeMap::new(),
            spare: spare.data(),
            displaced: BTreeMap::new(),
            bytes_left: max_bytes,
        };

        while let Some(header) = Header::read(list)? {
            if !allows_links && matches!(header.body, Body::Link(_)) {
                fail!("{} is neither a file nor a directory", header.path.display());
            }
            update.add(&header, list).map_err(|error| error.at(header.path.display()))?;
        }
        while let Some(path) = update.old.keys().next().cloned() {
            update.displace(&path)?;
        }

        self.index.files = update.new;
        self.is_consistent = true;
        Ok(())
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        let index = std::mem::take(&mut self.index);
        if let Some(entry) = self.entry.take().filter(|_| self.is_consistent && index.len() > 0) {
            let content_bytes: u64 = index.contents().map(|(_, size_bytes, _)| size_bytes).sum();
            entry.record().size_bytes = content_bytes + index.len() as u64 * ENTRY_BYTES;
            self.cache.insert_mirror(&self.key, entry, index);
        }
    }
}

/// Every path is below a directory of `new`, so no link is followed.
struct Update {
    root: PathBuf,
    /// The entries that are still as the last upload left them.
    old: BTreeMap<PathBuf, Stored>,
    new: BTreeMap<PathBuf, Stored>,
    /// The former path and the size of each content.
    sources: BTreeMap<Hash, (PathBuf, u64)>,
    /// Holds the replaced entries until the end, because their content may have moved.
    spare: PathBuf,
    displaced: BTreeMap<PathBuf, PathBuf>,
    bytes_left: u64,
}

impl Update {
    fn add(&mut self, header: &Header, content: &mut dyn Read) -> Result<()> {
        check_depth(&header.path)?;
        if !header.path.components().all(|part| matches!(part, Component::Normal(_))) {
            fail!("its name leaves the directory");
        }

        // An ignore file can exclude a directory, and include a file in it.
        let mut path = self.root.clone();
        for name in header.path.parent().into_iter().flatten() {
            path.push(name);
            match self.new.get(&path) {
                Some(parent) if parent.kind == Kind::Directory => {}
                Some(_) => fail!("it is not in a directory"),
                None => self.place(&path, &Body::Directory, 0o755, 0, content)?,
            }
        }
        // Without a final slash, which would follow a link.
        path.extend(header.path.file_name());
        self.place(&path, &header.body, header.mode & 0o7777, header.modified, content)
    }

    fn place(
        &mut self,
        path: &Path,
        body: &Body,
        mode: u32,
        modified: i64,
        content: &mut dyn Read,
    ) -> Result<()> {
        if self.new.contains_key(path) || self.new.len() == ENTRIES_MAX {
            fail!("it is listed twice, or the source has more than {ENTRIES_MAX} files");
        }
        let (listed, size_bytes) = match body {
            Body::Directory => (Some(Kind::Directory), 0),
            Body::Link(target) => (Some(Kind::Link(target.clone())), 0),
            Body::Content(size_bytes) => (None, *size_bytes),
            Body::Known(hash) => {
                let &(_, size_bytes) =
                    self.sources.get(hash).ok_or(Failure("its content is unknown".into()))?;
                (Some(Kind::File { hash: *hash, size_bytes }), size_bytes)
            }
        };
        let left = self.bytes_left.checked_sub(size_bytes.saturating_add(ENTRY_BYTES));
        self.bytes_left = left
            .ok_or(Failure("the source exceeds its disk limit; for a build, raise it with --disk".into()))?;

        let is_unchanged = self.old.get(path).is_some_and(|old| Some(&old.kind) == listed.as_ref());
        let before = if is_unchanged { self.old.remove(path) } else { None };
        let kind = match &before {
            Some(before) => before.kind.clone(),
            None => self.create(path, listed, size_bytes, content)?,
        };

        let stored = Stored { kind, mode, modified };
        if before.as_ref() != Some(&stored) {
            stored.apply(path)?;
        }
        self.new.insert(path.to_owned(), stored);
        Ok(())
    }

    /// Without a `listed` kind, it is a file with the next bytes of `content`.
    fn create(
        &mut self,
        path: &Path,
        listed: Option<Kind>,
        size_bytes: u64,
        content: &mut dyn Read,
    ) -> Result<Kind> {
        if self.old.contains_key(path) {
            self.displace(path)?;
        }
        let Some(kind) = listed else {
            let mut output = Hashing(File::create_new(path)?, blake3::Hasher::new());
            if io::copy(&mut content.take(size_bytes), &mut output)? < size_bytes {
                fail!("the upload ends in the middle of it");
            }
            return Ok(Kind::File { hash: output.1.finalize().into(), size_bytes });
        };

        match &kind {
            Kind::Directory => fs::create_dir(path)?,
            Kind::Link(target) => std::os::unix::fs::symlink(target, path)?,
            Kind::File { hash, .. } => {
                let source = self.present_path(&self.sources[hash].0);
                io::copy(&mut File::open(source)?, &mut File::create_new(path)?)?;
            }
        }
        Ok(kind)
    }

    /// Moves an old entry out of the way, with everything below it.
    fn displace(&mut self, path: &Path) -> io::Result<()> {
        let moved = self.spare.join(self.displaced.len().to_string());
        fs::rename(path, &moved)?;
        self.displaced.insert(path.to_owned(), moved);

        let below = self.old.range(path.to_owned()..).map(|(other, _)| other);
        let below: Vec<PathBuf> = below.take_while(|other| other.starts_with(path)).cloned().collect();
        for other in below {
            self.old.remove(&other);
        }
        Ok(())
    }

    fn present_path(&self, former: &Path) -> PathBuf {
        let moved = former.ancestors().find_map(|top| {
            let rest = former.strip_prefix(top).ok()?;
            Some(self.displaced.get(top)?.iter().chain(rest).collect())
        });
        moved.unwrap_or_else(|| former.to_owned())
    }
}

impl Stored {
    fn apply(&self, path: &Path) -> io::Result<()> {
        if !matches!(self.kind, Kind::Link(_)) {
            fs::set_permissions(path, Permissions::from_mode(self.mode))?;
        }
        let time = Timespec { tv_sec: self.modified, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// The node hashes the content itself, so that no file is stored under another's hash.
struct Hashing(File, blake3::Hasher);

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.0.write(bytes)?;
        self.1.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_project::file_list::KnownFiles;
    use nodectl_project::source::Context;

    /// Runs a script in the source, and uploads that. Returns the size of the upload.
    fn change(cache: &Arc<Cache>, key: &str, source: &Path, script: &str) -> usize {
        let run = |script: &str| {
            let status = std::process::Command::new("sh").args(["-ec", script]).current_dir(source).status();
            assert!(status.unwrap().success(), "{script}");
        };
        run(script);

        let mut mirror = Mirror::open(cache.clone(), key.into()).unwrap();
        let context = Context::for_dockerfile(source, &source.join("Dockerfile")).unwrap();
        let mut list = Vec::new();
        context.write_list(&KnownFiles::decode(&mirror.known_files()), &mut list).unwrap();
        mirror.update(&mut &list[..], u64::MAX, true).unwrap();
        run(&format!("diff -r --no-dereference . {}", mirror.directory().display()));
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
    fn an_invalid_list_is_refused_and_leaves_no_mirror() {
        let temporary = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::open(temporary.path()).unwrap());
        for (path, body, expected) in [
            ("../a", Body::Directory, "leaves the directory"),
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
