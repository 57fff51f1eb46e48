//! Finds the data in a writable layer, which its container may be changing. Start at [`scan`].
//!
//! The names go to the app's users, so every path is opened below the layer and through no link.

use super::rules::{self, Directory, SQLITE_HEADER};
use nodectl_model::app::volume::layer_files::{DataPath, LayerFiles, is_within};
use nodectl_model::manifest::image_volumes::holds_data;
use nodectl_runtime::layers::Origin;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// About 20 ms of reading, for which a deploy waits.
const ENTRIES_MAX: usize = 5_000;
/// A directory with many uploads must not hide the others.
const DIRECTORY_ENTRIES_MAX: usize = 500;
const PATHS_MAX: usize = 6;
const PATH_BYTES_MAX: usize = 200;

/// Blocks for a bounded time. In a large layer, it examines the shallow directories first.
pub(crate) fn scan(layer: &Path, origin: &Origin) -> LayerFiles {
    let Ok(layer) = File::open(layer) else { return LayerFiles::default() };
    let image = origin.image_layers.iter().filter_map(|path| File::open(path).ok()).collect();
    let scan = Scan { layer, image, origin };
    scan.summarize(scan.find())
}

struct Scan<'a> {
    layer: File,
    image: Vec<File>,
    origin: &'a Origin,
}

struct DataFile {
    path: PathBuf,
    bytes: u64,
    is_database: bool,
    is_used: bool,
}

impl Scan<'_> {
    fn find(&self) -> Vec<DataFile> {
        let mut found = Vec::new();
        let mut count = 0;
        let mut likely = VecDeque::from([(PathBuf::from("/"), Directory::Ordinary)]);
        let mut unlikely = VecDeque::new();
        let mut mounted = self.mounted_files();
        while count < ENTRIES_MAX
            && let Some((directory, kind)) = likely.pop_front().or_else(|| unlikely.pop_front())
        {
            let listed = self.list(&self.layer, &directory).into_iter();
            let listed = listed.filter(|(path, _)| !self.is_mount_or_source(path));
            let listed = listed.map(|(path, metadata)| (path, metadata, kind));
            for (path, metadata, kind) in mounted.drain(..).chain(listed) {
                count += 1;
                if is_within(&path, &self.origin.disposable) {
                    continue;
                }
                if metadata.is_file() {
                    found.extend(self.examine(path, &metadata, kind));
                } else if metadata.is_dir() {
                    match self.classify(&path, kind) {
                        Directory::Ignored => {}
                        child @ (Directory::Ordinary | Directory::Uploads) => likely.push_back((path, child)),
                        child => unlikely.push_back((path, child)),
                    }
                }
            }
        }
        found
    }

    /// The release's `files` that the container has written to, each with the kind of the directory around it.
    fn mounted_files(&self) -> Vec<(PathBuf, Metadata, Directory)> {
        let mut found = Vec::new();
        for path in self.origin.mounted_files.keys() {
            let Ok(metadata) = self.stat(&self.layer, path) else { continue };
            let above: Vec<&Path> = path.ancestors().skip(1).filter(|it| it.parent().is_some()).collect();
            let kind = above.iter().rev().fold(Directory::Ordinary, |kind, path| self.classify(path, kind));
            found.push((path.clone(), metadata, kind));
        }
        found
    }

    fn is_mount_or_source(&self, path: &Path) -> bool {
        self.origin.mounted_files.iter().any(|(mounted, stored)| mounted == path || stored == path)
    }

    /// The first entries of a directory; none if it has vanished, or a link has taken its place.
    fn list(&self, root: &File, directory: &Path) -> Vec<(PathBuf, Metadata)> {
        let Ok(opened) = self.open(root, directory, OFlags::DIRECTORY) else { return Vec::new() };
        let entries =
            fs::read_dir(format!("/proc/self/fd/{}", opened.as_raw_fd())).into_iter().flatten().flatten();
        let describe =
            |entry: fs::DirEntry| Some((directory.join(entry.file_name()), entry.metadata().ok()?));
        entries.take(DIRECTORY_ENTRIES_MAX).filter_map(describe).collect()
    }

    fn stat(&self, root: &File, path: &Path) -> io::Result<Metadata> {
        self.open(root, path, OFlags::PATH)?.metadata()
    }

    /// `path` is the one that the container sees.
    fn open(&self, root: &File, path: &Path, flags: OFlags) -> io::Result<File> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let path = self.origin.stored_path(path);
        Ok(rustix::fs::openat2(root, &path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)?.into())
    }

    /// An image's `VOLUME` is for data whatever its name, such as `/etc/gitea` or `/root/.ollama`.
    fn classify(&self, path: &Path, parent: Directory) -> Directory {
        let child = parent.child(path, &self.origin.working_dir);
        let is_declared = self.origin.image_volumes.iter().any(|it| Path::new(it) == path && holds_data(it));
        if is_declared && child != Directory::Uploads { Directory::Ordinary } else { child }
    }

    fn examine(&self, path: PathBuf, metadata: &Metadata, directory: Directory) -> Option<DataFile> {
        if metadata.len() == 0 {
            return None;
        }

        let may_be_database = metadata.len().is_multiple_of(512) || rules::has_database_extension(&path);
        if may_be_database && self.is_sqlite(&path) {
            let mut log = path.clone().into_os_string();
            log.push("-wal");
            let log = self.stat(&self.layer, Path::new(&log)).ok().filter(|log| log.len() > 0);

            let is_changed = log.is_some() || !self.is_from_image(&path, metadata);
            let bytes = metadata.len() + log.as_ref().map_or(0, Metadata::len);
            let is_used = is_after_start(self.origin, metadata)
                || log.is_some_and(|log| is_after_start(self.origin, &log));
            let is_data = is_changed && directory.counts_database(&path);
            return is_data.then_some(DataFile { path, bytes, is_database: true, is_used });
        }

        let is_used = is_after_start(self.origin, metadata);
        let is_data = directory.counts_file(&path)
            && (is_used || directory == Directory::Uploads)
            && !self.is_from_image(&path, metadata);
        is_data.then_some(DataFile { path, bytes: metadata.len(), is_database: false, is_used })
    }

    /// Whether the overlay copied the file only because it was opened for writing, or got another owner.
    fn is_from_image(&self, path: &Path, metadata: &Metadata) -> bool {
        let version = |it: &Metadata| (it.len(), it.mtime(), it.mtime_nsec());
        let original = || self.image.iter().find_map(|layer| self.stat(layer, path).ok());
        milliseconds(metadata.mtime(), metadata.mtime_nsec()) <= i128::from(self.origin.ready_at.unix_ms)
            && original().is_some_and(|original| version(&original) == version(metadata))
    }

    fn is_sqlite(&self, path: &Path) -> bool {
        let mut header = [0; SQLITE_HEADER.len()];
        let read =
            self.open(&self.layer, path, OFlags::NONBLOCK).and_then(|mut file| file.read_exact(&mut header));
        read.is_ok() && header == SQLITE_HEADER
    }

    /// Names each database, and for other files the directory that a volume could replace.
    fn summarize(&self, files: Vec<DataFile>) -> LayerFiles {
        let mut has_files = BTreeMap::new();
        let mut image_has_files =
            |path: &Path| *has_files.entry(path.to_owned()).or_insert_with(|| self.image_has_files(path));

        let mut named = BTreeSet::new();
        for file in &files {
            let parent = file.path.parent().unwrap_or(&file.path);
            let directory = rules::volume_directory(parent, &self.origin.working_dir, &mut image_has_files);
            let is_grouped = |it: &&Path| !file.is_database && *it != self.origin.working_dir;
            named.insert((!file.is_database, directory.filter(is_grouped).unwrap_or(&file.path), directory));
        }

        let mut named: Vec<_> = named.into_iter().map(|(_, path, directory)| (path, directory)).collect();
        if named.len() > PATHS_MAX {
            let rest: Vec<&Path> = named.drain(PATHS_MAX - 1..).map(|(path, _)| path).collect();
            let common = rest[0].ancestors().find(|above| rest.iter().all(|path| path.starts_with(above)));
            named.extend(common.map(|path| (path, None)));
        }

        LayerFiles {
            paths: named.into_iter().map(|(path, directory)| describe(path, directory)).collect(),
            bytes: files.iter().map(|file| file.bytes).sum(),
            is_used: files.iter().any(|file| file.is_used),
            ..LayerFiles::default()
        }
    }

    /// Placeholders such as `.keep` and databases do not count.
    fn image_has_files(&self, directory: &Path) -> bool {
        if self.origin.mounted_files.keys().any(|it| it != directory && it.starts_with(directory)) {
            return true;
        }

        let mut count = 0;
        let mut pending: Vec<_> = self.image.iter().map(|layer| (layer, directory.to_owned())).collect();
        while let Some((layer, directory)) = pending.pop() {
            for (path, metadata) in self.list(layer, &directory) {
                count += 1;
                let is_hidden =
                    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
                let is_content = metadata.len() > 0 && !is_hidden && !rules::has_database_extension(&path);
                if count > DIRECTORY_ENTRIES_MAX || !metadata.is_dir() && is_content {
                    return true;
                }
                if metadata.is_dir() {
                    pending.push((layer, path));
                }
            }
        }
        false
    }
}

/// By the time of change, which `tar` and `cp -p` cannot set.
pub(super) fn is_after_start(origin: &Origin, metadata: &Metadata) -> bool {
    milliseconds(metadata.ctime(), metadata.ctime_nsec()) > i128::from(origin.ready_at.unix_ms)
}

/// An app chooses the names. One that cannot be printed gives way to its directory, and one that a shell would
/// interpret is not proposed for a command.
pub(super) fn describe(path: &Path, directory: Option<&Path>) -> DataPath {
    let is_printable =
        |text: &&str| text.len() <= PATH_BYTES_MAX && !text.contains(|it: char| it.is_control() || it == '`');
    let is_plain = |text: &&str| text.chars().all(|it| it.is_ascii_alphanumeric() || "/._-@+".contains(it));
    DataPath {
        path: path.ancestors().find_map(|it| it.to_str().filter(is_printable)).unwrap_or("/").to_owned(),
        directory: directory.and_then(Path::to_str).filter(is_printable).filter(is_plain).map(str::to_owned),
    }
}

fn milliseconds(seconds: i64, nanoseconds: i64) -> i128 {
    i128::from(seconds) * 1000 + i128::from(nanoseconds) / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::time::Timestamp;
    use std::process::Command;

    const DATABASE: &str = r"database() { printf 'SQLite format 3\0' >$1; truncate -s 4096 $1; }";
    const LATER: Timestamp = Timestamp::from_unix_ms(u64::MAX);

    /// Runs `script` in `/app` of a layer whose image, in `$IMAGE`, has `manage.py` there.
    fn scan_after(script: &str, origin: Origin) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        let script = format!(
            "{DATABASE}; IMAGE=$PWD/image/app; mkdir -p $IMAGE upper/app; echo code >$IMAGE/manage.py; cd upper/app; {script}"
        );
        assert!(Command::new("sh").args(["-ec", &script]).current_dir(&root).status().unwrap().success());

        let origin =
            Origin { working_dir: "/app".into(), image_layers: vec![root.path().join("image")], ..origin };
        let paths = scan(&root.path().join("upper"), &origin).paths.into_iter();
        paths
            .map(|it| format!("{} {}", it.path, it.directory.unwrap_or_default()).trim().to_owned())
            .collect()
    }

    #[test]
    fn databases_come_first_and_other_files_are_named_by_their_directory() {
        let script = "mkdir -p media/a var; echo x >media/a/1; echo x >media/2; echo x >notes; : >empty; database var/orders";
        assert_eq!(
            scan_after(script, Origin::default()),
            ["/app/var/orders /app/var", "/app/media /app/media", "/app/notes"]
        );
    }

    #[test]
    fn files_of_the_start_up_count_only_as_databases_or_uploads() {
        let script = "mkdir uploads; echo x >uploads/1; echo x >config.json; database db.sqlite3";
        assert_eq!(
            scan_after(script, Origin { ready_at: LATER, ..Origin::default() }),
            ["/app/db.sqlite3", "/app/uploads /app/uploads"]
        );
    }

    #[test]
    fn database_of_the_image_counts_once_it_or_its_log_is_written() {
        let script = "database $IMAGE/a.db; for name in b c; do cp $IMAGE/a.db $IMAGE/$name.db; done
                      touch -d @1000 $IMAGE/*; cp -p $IMAGE/*.db .; touch b.db; echo frame >c.db-wal";
        assert_eq!(
            scan_after(script, Origin { ready_at: LATER, ..Origin::default() }),
            ["/app/b.db", "/app/c.db"]
        );
    }

    #[test]
    fn links_and_disposable_paths_are_skipped() {
        let script = "database $IMAGE/a.db; ln -s $IMAGE uploads; ln -s $IMAGE/a.db a.db; mkfifo pipe.db
                      mkdir out output; echo x >out/1; echo x >output/1";
        let origin = Origin { disposable: vec!["/app/out".into()], ..Origin::default() };
        assert_eq!(scan_after(script, origin), ["/app/output /app/output"]);
    }

    #[test]
    fn volume_of_the_image_holds_data_whatever_its_name() {
        let script = "mkdir .state .other cache; for name in .state .other cache; do echo x >$name/1; done";
        let image_volumes = vec!["/app/.state/".into(), "/app/cache".into()];
        assert_eq!(
            scan_after(script, Origin { image_volumes, ..Origin::default() }),
            ["/app/.state /app/.state"]
        );
    }

    #[test]
    fn writes_to_mounted_files_have_their_paths_in_the_container() {
        let script = "mkdir -p www $IMAGE/../dev/files/a ../dev/files/a/uploads; echo x >$IMAGE/../dev/files/a/index.php
                      cd ../dev/files; echo x >a/uploads/1; echo x >a/orders; echo x >b";
        let mounts = [("/app/www", "/dev/files/a"), ("/srv/list.txt", "/dev/files/b")];
        let mounted_files =
            mounts.into_iter().map(|(mounted, stored)| (mounted.into(), stored.into())).collect();
        assert_eq!(
            scan_after(script, Origin { mounted_files, ..Origin::default() }),
            ["/app/www/orders", "/app/www/uploads /app/www/uploads", "/srv/list.txt"]
        );
    }

    #[test]
    fn odd_names_and_long_lists_are_shortened() {
        let script = r#"mkdir 'a;b'; echo x >'a;b/1'; echo x >"$(printf 'line\nbreak')""#;
        assert_eq!(scan_after(script, Origin::default()), ["/app/a;b", "/app"]);

        let script = "for name in 1 2 3 4 5 6 7; do echo x >$name; done";
        assert_eq!(
            scan_after(script, Origin::default()),
            ["/app/1", "/app/2", "/app/3", "/app/4", "/app/5", "/app"]
        );
    }
}
