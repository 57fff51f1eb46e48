//! Packs a directory into a reproducible tar. A site omits the files that Git ignores, and hidden files
//! (.git, .env) except .well-known.

use crate::failure::Failure;
use nodectl_project::file_list::{self, Body, Header, KnownFiles};
use nodectl_project::git_ignore::GitIgnore;
use nodectl_project::hash_cache::{HashCache, Stamp};
use nodectl_project::own_output::is_own_output;
use nodectl_project::source::{check_depth, check_site_size};
use nodectl_project::staticfile::{self, AUTH_FILE};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

/// The entries to pack, in order.
#[derive(Debug)]
pub struct Folder {
    root: PathBuf,
    entries: Vec<Entry>,
    pub total_bytes: u64,
    /// Names that were left out.
    pub left_out: Vec<String>,
    /// Names that were left out because Git ignores them.
    pub ignored: Vec<String>,
    /// A reason why files may be missing.
    pub warning: Option<String>,
}

#[derive(Debug)]
struct Entry {
    /// Path inside the archive.
    name: PathBuf,
    source: PathBuf,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Folder,
    /// An empty file, which has no source.
    Marker,
    File {
        bytes: u64,
        executable: bool,
        stamp: Stamp,
    },
}

/// Selects the files to pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// Excludes hidden files, the manifest, the cluster file and the files that Git ignores.
    Site,
    /// A site that was exported from a commit, so that even files that match a `.gitignore` belong to it.
    CommittedSite,
    Everything,
}

/// More files than any site or image layout has. Also stops symlink loops.
const MOST_ENTRIES: usize = 1_000_000;

impl Folder {
    /// Scans a directory recursively.
    ///
    /// # Errors
    /// An entry cannot be read, or is a symlink that points outside the directory.
    pub fn scan(root: &Path, choice: Choice) -> anyhow::Result<Self> {
        let real = fs::canonicalize(root).map_err(|error| cannot_read(root, &error))?;
        let mut dir = Self {
            root: real.clone(),
            entries: Vec::new(),
            total_bytes: 0,
            left_out: Vec::new(),
            ignored: Vec::new(),
            warning: None,
        };
        let git = match choice {
            Choice::Site => Some(GitIgnore::for_site(&real)?),
            // CI often names the revision of a working directory, in which Git still knows the committed files.
            Choice::CommittedSite => GitIgnore::for_site(&real).ok().filter(GitIgnore::has_tracked_files),
            Choice::Everything => None,
        };

        let mut scan = Scan { root: &real, choice, git };
        scan.folder(&mut dir, &real, Path::new(""), &mut vec![real.clone()])?;
        if choice != Choice::Everything && staticfile::is_protected(&real) {
            // The server needs only the name, so the hashes are not sent.
            dir.entries.push(Entry { name: AUTH_FILE.into(), source: PathBuf::new(), kind: Kind::Marker });
        }
        Ok(Self { warning: scan.git.and_then(|git| git.warning), ..dir })
    }

    pub fn is_worth_listing(&self) -> bool {
        file_list::is_worthwhile(self.total_bytes, self.entries.len())
    }

    /// Writes the [`file_list`] of a site, whose image has neither modes nor times.
    pub fn write_list(&self, known: &KnownFiles, writer: &mut dyn Write) -> anyhow::Result<()> {
        let mut cache = HashCache::of_user(&self.root, self.entries.len());
        for Entry { name, source, kind } in &self.entries {
            let body = match *kind {
                Kind::Folder => Ok(Body::Directory),
                Kind::Marker => Ok(Body::Content(0)),
                Kind::File { bytes, stamp, .. } => known.body(bytes, || cache.hash(stamp, || source.clone())),
            };
            let header = body.map(|body| Header { path: name.clone(), mode: 0o755, modified: 0, body });
            header
                .and_then(|header| header.write(source, writer))
                .map_err(|error| cannot_read(source, &error))?;
        }

        cache.save();
        Ok(file_list::write_end(writer)?)
    }

    /// Writes the archive with sorted names and without local owners or timestamps.
    ///
    /// # Errors
    /// A file cannot be read or has changed since the scan, or the writer fails.
    pub fn write_tar(&self, writer: &mut dyn Write) -> anyhow::Result<()> {
        let mut tar = tar::Builder::new(writer);
        for entry in &self.entries {
            let mut header = tar::Header::new_gnu();
            header.set_mtime(0);
            header.set_uid(0);
            header.set_gid(0);

            match entry.kind {
                Kind::Folder => {
                    header.set_entry_type(tar::EntryType::Directory);
                    header.set_mode(0o755);
                    header.set_size(0);
                    tar.append_data(&mut header, &entry.name, io::empty())?;
                }
                Kind::Marker => {
                    header.set_entry_type(tar::EntryType::Regular);
                    header.set_mode(0o644);
                    header.set_size(0);
                    tar.append_data(&mut header, &entry.name, io::empty())?;
                }
                Kind::File { bytes, executable, .. } => {
                    header.set_entry_type(tar::EntryType::Regular);
                    header.set_mode(if executable { 0o755 } else { 0o644 });
                    header.set_size(bytes);
                    let file =
                        File::open(&entry.source).map_err(|error| cannot_read(&entry.source, &error))?;
                    let exact = ExactLengthReader { file, left: bytes, path: &entry.source };
                    tar.append_data(&mut header, &entry.name, exact)?;
                }
            }
        }

        tar.into_inner()?;
        Ok(())
    }
}

struct Scan<'a> {
    root: &'a Path,
    choice: Choice,
    git: Option<GitIgnore>,
}

impl Scan<'_> {
    /// `above` holds the canonical ancestor directories, to detect symlink loops.
    fn folder(
        &mut self,
        into: &mut Folder,
        source: &Path,
        name: &Path,
        above: &mut Vec<PathBuf>,
    ) -> anyhow::Result<()> {
        let list = || -> io::Result<Vec<fs::DirEntry>> { fs::read_dir(source)?.collect() };
        let mut children = list().map_err(|error| cannot_read(source, &error))?;
        children.sort_by_cached_key(fs::DirEntry::file_name);

        for child in children {
            let (source, name) = (child.path(), name.join(child.file_name()));
            if self.is_left_out(&name) {
                into.left_out.push(name.display().to_string());
                continue;
            }
            if self.is_ignored(&source)? {
                into.ignored.push(name.display().to_string());
                continue;
            }
            if into.entries.len() >= MOST_ENTRIES {
                return Err(
                    Failure::new(format!("{} holds more than a million files", self.root.display())).into()
                );
            }
            check_depth(&name)?;
            self.child(into, source, name, above)?;
            if self.choice != Choice::Everything {
                check_site_size(into.total_bytes)?;
            }
        }

        Ok(())
    }

    fn child(
        &mut self,
        into: &mut Folder,
        source: PathBuf,
        name: PathBuf,
        above: &mut Vec<PathBuf>,
    ) -> anyhow::Result<()> {
        // The directory has no link in its path, so only a link needs the many system calls of resolving it.
        let metadata = fs::symlink_metadata(&source).map_err(|error| cannot_read(&source, &error))?;
        let is_link = metadata.is_symlink();
        let real = if is_link { fs::canonicalize(&source) } else { Ok(source.clone()) };
        let real = real.map_err(|error| cannot_read(&source, &error))?;
        if is_link && !real.starts_with(self.root) {
            return Err(Failure::new(format!(
                "symlink {} points outside the directory, to {}",
                source.display(),
                real.display()
            ))
            .hint("copy its target into the directory, or remove it")
            .into());
        }

        if is_link && self.is_ignored(&real)? {
            into.ignored.push(name.display().to_string());
            return Ok(());
        }

        let metadata = if is_link { fs::metadata(&real) } else { Ok(metadata) };
        let metadata = metadata.map_err(|error| cannot_read(&source, &error))?;
        if metadata.is_dir() {
            if above.contains(&real) {
                return Err(Failure::new(format!(
                    "symlink {} points to one of its parent directories",
                    source.display()
                ))
                .into());
            }
            into.entries.push(Entry { name: name.clone(), source, kind: Kind::Folder });
            above.push(real.clone());
            self.folder(into, &real, &name, above)?;
            above.pop();
        } else if metadata.is_file() && !is_own_output(&metadata) {
            let bytes = metadata.len();
            into.total_bytes += bytes;
            into.entries.push(Entry {
                name,
                source: real,
                kind: Kind::File { bytes, executable: is_executable(&metadata), stamp: Stamp::of(&metadata) },
            });
        } else {
            // Sockets, pipes and devices cannot be sent, and the output of this command is no page.
            into.left_out.push(name.display().to_string());
        }

        Ok(())
    }

    /// `path` is absolute, and its parents are not links.
    fn is_ignored(&mut self, path: &Path) -> io::Result<bool> {
        let (Some(git), Ok(relative)) = (&mut self.git, path.strip_prefix(self.root)) else {
            return Ok(false);
        };
        git.enter(relative.parent().unwrap_or(relative))?;
        Ok(git.excludes(relative, path.is_dir()))
    }

    fn is_left_out(&self, name: &Path) -> bool {
        if self.choice == Choice::Everything {
            return false;
        }
        let Some(last) = name.file_name() else { return false };
        let hidden = last.as_encoded_bytes().starts_with(b".") && last != ".well-known";
        let settings = [crate::target::MANIFEST, super::apply::cluster::file::FILE_NAME];
        hidden || last == AUTH_FILE || settings.map(Path::new).contains(&name)
    }
}

pub(super) fn is_executable(metadata: &fs::Metadata) -> bool {
    use std::os::unix::fs::PermissionsExt;
    metadata.permissions().mode() & 0o111 != 0
}

fn cannot_read(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("could not read {}: {error}", path.display()))
}

/// Reads exactly the length given in the tar header, or fails.
pub(super) struct ExactLengthReader<'a> {
    pub file: File,
    pub left: u64,
    pub path: &'a Path,
}

impl Read for ExactLengthReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = usize::try_from(self.left).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.file.read(&mut buffer[..most])?;
        if count == 0 && most > 0 {
            return Err(io::Error::other(format!("{} was truncated while being read", self.path.display())));
        }
        self.left -= count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dir: &Folder) -> Vec<String> {
        dir.entries.iter().map(|entry| entry.name.display().to_string()).collect()
    }

    fn site() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a folder");
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, text).expect("written");
        };
        write("index.html", "<h1>hi</h1>");
        write("css/site.css", "body {}");
        write(".git/config", "secret");
        write(".env", "secret");
        write(".well-known/security.txt", "x");
        write("nodectl.toml", "app = \"x\"");
        write("nodectl-cluster.toml", "");
        dir
    }

    fn tar_of(dir: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        Folder::scan(dir, Choice::Site).expect("scanned").write_tar(&mut bytes).expect("packed");
        bytes
    }

    #[test]
    fn site_scan_excludes_and_reports_hidden_files() {
        let dir = site();
        let directory = Folder::scan(dir.path(), Choice::Site).expect("scanned");
        assert_eq!(
            names(&directory),
            [".well-known", ".well-known/security.txt", "css", "css/site.css", "index.html"]
        );
        assert_eq!(directory.left_out, [".env", ".git", "nodectl-cluster.toml", "nodectl.toml"]);
        assert!(
            names(&Folder::scan(dir.path(), Choice::Everything).expect("scanned"))
                .contains(&".env".to_owned())
        );
    }

    #[test]
    fn site_scan_excludes_ignored_files_and_links_to_them() {
        let dir = site();
        fs::write(dir.path().join(".gitignore"), "css/\n").expect("written");
        std::os::unix::fs::symlink("css/site.css", dir.path().join("link.css")).expect("linked");
        assert_eq!(Folder::scan(dir.path(), Choice::Site).expect("scanned").ignored, ["css", "link.css"]);
        assert!(Folder::scan(dir.path(), Choice::CommittedSite).expect("scanned").ignored.is_empty());
    }

    #[test]
    fn site_above_4_gib_is_refused_but_an_image_layout_is_not() {
        let dir = site();
        File::create(dir.path().join("css/film.mp4")).expect("created").set_len(5 << 30).expect("sparse");
        let error = Folder::scan(dir.path(), Choice::Site).expect_err("refused");
        assert!(error.to_string().starts_with("the site is larger than 4 GiB"), "{error}");
        assert!(Folder::scan(dir.path(), Choice::Everything).expect("scanned").total_bytes > 5 << 30);

        fs::write(dir.path().join(".gitignore"), "*.mp4").expect("written");
        assert_eq!(Folder::scan(dir.path(), Choice::Site).expect("scanned").ignored, ["css/film.mp4"]);
    }

    #[test]
    fn site_that_is_too_deep_is_refused() {
        let dir = site();
        fs::create_dir_all(dir.path().join("d/".repeat(256))).expect("created");
        let error = Folder::scan(dir.path(), Choice::Site).expect_err("refused");
        assert!(error.to_string().contains("more than 255 levels deep"), "{error}");
    }

    #[test]
    fn site_archive_is_reproducible() {
        assert_eq!(tar_of(site().path()), tar_of(site().path()));
    }

    #[test]
    fn symlinks_are_followed_only_inside_the_site() {
        let dir = site();
        std::os::unix::fs::symlink("index.html", dir.path().join("home.html")).expect("linked");
        std::os::unix::fs::symlink("css", dir.path().join("styles")).expect("linked");
        let directory = Folder::scan(dir.path(), Choice::Site).expect("scanned");
        assert!(names(&directory).contains(&"styles/site.css".to_owned()));
        std::os::unix::fs::symlink("/etc/hostname", dir.path().join("leak")).expect("linked");
        let error = Folder::scan(dir.path(), Choice::Site).expect_err("refused");
        assert!(error.to_string().contains("points outside the directory"), "{error}");
    }

    #[test]
    fn symlink_loop_is_rejected() {
        let dir = site();
        std::os::unix::fs::symlink("..", dir.path().join("css/up")).expect("linked");
        let error = Folder::scan(dir.path(), Choice::Site).expect_err("refused");
        assert!(error.to_string().contains("one of its parent directories"), "{error}");
    }
}
