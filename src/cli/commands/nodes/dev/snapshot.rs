//! Records the files of a directory whose change calls for a deploy. Start at [`Tree::scan`].

use super::resources::find_cluster_file;
use super::session::read_manifest;
use super::watcher::Changes;
use nodectl_project::git_ignore::GitIgnore;
use nodectl_project::ignore::Ignore;
use nodectl_project::source::{find_dockerfile, read_text};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A deploy reads these at the top of the directory, even if an ignore file names them.
const SETTINGS: &str = ".dockerignore .env .gitignore .slugignore Containerfile Dockerfile Procfile compose.yaml \
    compose.yml docker-compose.yaml docker-compose.yml dockerfile nodectl.toml";
/// The temporary files of editors, and the usual output of apps.
const NOISE_NAMES: &str = "4913 .DS_Store __pycache__ node_modules nohup.out";
const NOISE_PREFIXES: &str = ".# .goutputstream-";
const NOISE_SUFFIXES: &str = "~ # ___jb_old___ ___jb_tmp___ .kate-swp .swo .swp .swx .tmp \
    .db .db3 .log .pid .pyc .sqlite .sqlite3 -journal -shm -wal";
/// A larger file counts as edited whenever it is written.
const HASHED_BYTES_MAX: u64 = 8 << 20;
/// The banner follows only the node's startup messages.
const BANNER_WITHIN_BYTES: usize = 16 << 10;

/// The first line of a session. It also identifies a copy of the session's output, such as that of `tee`.
pub(super) fn banner(dir: &Path) -> String {
    format!("watching {}: each save is deployed", dir.display())
}

pub(super) fn is_noise(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_temporary = NOISE_PREFIXES.split(' ').any(|prefix| name.starts_with(prefix))
        || NOISE_SUFFIXES.split(' ').any(|suffix| name.ends_with(suffix));
    NOISE_NAMES.split(' ').any(|noise| name == noise) || (is_temporary && !path.is_dir())
}

/// The watched directory.
pub(super) struct Tree {
    root: PathBuf,
    data_dir: PathBuf,
    banner: String,
    /// The device and inode of standard output and standard error.
    own_output: Vec<(u64, u64)>,
}

#[derive(Default)]
pub(super) struct Snapshot {
    root: PathBuf,
    /// By absolute path, like `ignored`.
    files: BTreeMap<PathBuf, FileState>,
    ignored: BTreeSet<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileState {
    /// The inode, the size and the time of the last change.
    stamp: (u64, u64, i64, i64),
    mode: u32,
    /// `None` for a large or unreadable file.
    hash: Option<blake3::Hash>,
}

struct Rules {
    git: GitIgnore,
    /// Those of `.dockerignore` or `.slugignore`.
    build: Ignore,
}

impl Tree {
    pub fn new(dir: &Path, data_dir: &Path) -> io::Result<Self> {
        let mut own_output = Vec::new();
        for stream in [io::stdout().as_fd(), io::stderr().as_fd()] {
            let metadata = File::from(stream.try_clone_to_owned()?).metadata()?;
            own_output.push((metadata.dev(), metadata.ino()));
        }
        Ok(Self {
            root: dir.canonicalize()?,
            data_dir: data_dir.canonicalize()?,
            banner: banner(dir),
            own_output,
        })
    }

    /// Calls `watch` for each directory before reading it. Takes the hashes of unchanged files from `previous`.
    pub fn scan(&self, previous: &Snapshot, watch: &mut dyn FnMut(&Path)) -> io::Result<Snapshot> {
        let root = &self.root;
        if !root.is_dir() {
            return Err(io::Error::other(format!("the directory {} is gone", root.display())));
        }

        let mut paths = Vec::new();
        let mut ignored = BTreeSet::new();
        self.list(root, &mut paths, &mut ignored, watch)?;
        // Git often ignores the output of a site's generator.
        let site =
            read_manifest(root).and_then(|manifest| root.join(manifest.build?.folder).canonicalize().ok());
        if let Some(site) = site.filter(|site| site != root && site.is_dir()) {
            self.list(&site, &mut paths, &mut ignored, watch)?;
            ignored.retain(|path| !site.starts_with(path));
        }

        let settings = SETTINGS.split(' ').map(|name| root.join(name)).chain(find_cluster_file(root));
        for path in settings.filter_map(|path| path.canonicalize().ok()) {
            path.parent().into_iter().for_each(&mut *watch);
            paths.push(path);
        }

        let mut files = BTreeMap::new();
        for path in paths {
            // A file may vanish at any time, and its event prompts another scan.
            let Some(metadata) = fs::metadata(&path).ok().filter(Metadata::is_file) else { continue };
            if let Some(state) = self.state_of(&path, &metadata, previous) {
                ignored.remove(&path);
                files.insert(path, state);
            } else {
                ignored.insert(path);
            }
        }
        Ok(Snapshot { root: root.clone(), files, ignored })
    }

    fn list(
        &self,
        top: &Path,
        files: &mut Vec<PathBuf>,
        ignored: &mut BTreeSet<PathBuf>,
        watch: &mut dyn FnMut(&Path),
    ) -> io::Result<()> {
        let mut rules = Rules::read(top)?;
        let mut pending = vec![PathBuf::new()];
        while let Some(directory) = pending.pop() {
            let absolute: PathBuf = top.join(&directory).components().collect();
            watch(&absolute);
            // The deploy reports an unreadable directory that it needs.
            let Ok(entries) = fs::read_dir(&absolute) else { continue };
            rules.git.enter(&directory)?;

            for entry in entries.flatten() {
                let path = entry.path();
                let relative = directory.join(entry.file_name());
                let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
                if is_noise(&path)
                    || rules.excludes(&relative, is_directory)
                    || (is_directory && self.is_tooling(&path))
                {
                    ignored.insert(path);
                } else if is_directory {
                    pending.push(relative);
                } else {
                    files.push(path);
                }
            }
        }
        Ok(())
    }

    /// Whether a directory belongs to the node, an editor, version control, a cache or a virtual environment.
    fn is_tooling(&self, directory: &Path) -> bool {
        let name = directory.file_name().unwrap_or_default();
        let is_hidden = name.as_encoded_bytes().starts_with(b".") && name != ".well-known";
        is_hidden || directory == self.data_dir || directory.join("pyvenv.cfg").exists()
    }

    /// `None` for the session's own output.
    fn state_of(&self, path: &Path, metadata: &Metadata, previous: &Snapshot) -> Option<FileState> {
        if self.own_output.contains(&(metadata.dev(), metadata.ino())) {
            return None;
        }
        let stamp = (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec());
        if let Some(known) = previous.files.get(path).filter(|known| known.stamp == stamp) {
            return Some(*known);
        }

        let mut content = Vec::new();
        let read = File::open(path).and_then(|file| file.take(HASHED_BYTES_MAX).read_to_end(&mut content));
        if String::from_utf8_lossy(&content[..content.len().min(BANNER_WITHIN_BYTES)]).contains(&self.banner)
        {
            return None;
        }
        let hash = (read.is_ok() && metadata.len() <= HASHED_BYTES_MAX).then(|| blake3::hash(&content));
        Some(FileState { stamp, mode: metadata.mode(), hash })
    }
}

impl Rules {
    fn read(root: &Path) -> io::Result<Self> {
        let git = if root.join("index.html").is_file() {
            GitIgnore::for_site(root)?
        } else {
            GitIgnore::for_source(root)?
        };
        // The deploy reports an invalid file.
        let text = |name: &str| read_text(&root.join(name)).unwrap_or_default();
        let build = match find_dockerfile(root) {
            Some(_) => Ignore::parse(&text(".dockerignore")),
            None => Ignore::parse_unanchored(&text(".slugignore")),
        };
        Ok(Self { git, build: build.unwrap_or_default() })
    }

    fn excludes(&self, path: &Path, is_directory: bool) -> bool {
        let may_have_exception = is_directory && self.build.may_include_below(path);
        self.git.excludes(path, is_directory)
            || (self.build.excludes_entry(path, is_directory) && !may_have_exception)
    }
}

impl Snapshot {
    /// Whether an entry was left out, so that its events need no new snapshot.
    pub fn ignores(&self, path: &Path) -> bool {
        self.ignored.contains(path)
    }

    pub fn changes_since(&self, previous: &Self) -> Changes {
        let mut changes = Changes::default();
        // A file that has become ignored has not changed.
        let paths = self.files.keys().chain(previous.files.keys().filter(|path| !self.ignores(path)));
        for path in paths.collect::<BTreeSet<_>>() {
            let list = match (previous.files.get(path), self.files.get(path)) {
                (before, after) if before == after => continue,
                (Some(before), Some(after))
                    if after.hash.is_some() && before.hash == after.hash && before.mode == after.mode =>
                {
                    &mut changes.touched
                }
                _ => &mut changes.edited,
            };
            list.push(path.strip_prefix(&self.root).unwrap_or(path).to_owned());
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The edited and the touched files, after `saves` are written as an editor would.
    fn changes(existing: &[(&str, &str)], saves: &[(&str, &str)]) -> [String; 2] {
        let dir = tempfile::tempdir().unwrap();
        let save = |(name, text): &(&str, &str)| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(dir.path().join("new"), text.replace("BANNER", &banner(dir.path()))).unwrap();
            fs::rename(dir.path().join("new"), path).unwrap();
        };
        existing.iter().chain(&[("data/identity", "")]).for_each(save);

        let tree = Tree::new(dir.path(), &dir.path().join("data")).unwrap();
        let before = tree.scan(&Snapshot::default(), &mut |_| {}).unwrap();
        saves.iter().for_each(save);
        let Changes { edited, touched } = tree.scan(&before, &mut |_| {}).unwrap().changes_since(&before);
        [edited, touched]
            .map(|paths| paths.iter().map(|path| path.to_str().unwrap()).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn only_other_content_is_an_edit() {
        let existing = [("app.py", "1"), ("lib/same.py", "1"), ("untouched.py", "1")];
        let saves = [("app.py", "2"), ("lib/same.py", "1"), ("lib/deep/new.py", "")];
        assert_eq!(changes(&existing, &saves), ["app.py lib/deep/new.py", "lib/same.py"]);
    }

    #[test]
    fn ignored_files_and_own_output_are_no_changes_but_settings_are() {
        let existing =
            [("Dockerfile", ""), (".gitignore", ".env\nbuild/"), (".dockerignore", "notes\nDockerfile")];
        let ignored =
            ["build/a", "notes/a", ".app.py.swp", "app.py~", "4913", ".git/index", "data/wal", "a.sqlite3"];
        let mut saves = ignored.map(|name| (name, "new")).to_vec();
        saves.extend([("output.txt", "starting\nBANNER\n"), (".env", "A=1"), ("Dockerfile", "FROM a")]);
        assert_eq!(changes(&existing, &saves), [".env Dockerfile", ""]);
    }

    #[test]
    fn site_that_git_ignores_is_watched() {
        let manifest = "app = 'a'\nbuild.static = 'dist'";
        let existing = [("nodectl.toml", manifest), (".gitignore", "dist"), ("dist/index.html", "1")];
        assert_eq!(changes(&existing, &[("dist/index.html", "2")]), ["dist/index.html", ""]);
    }
}
