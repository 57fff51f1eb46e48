//! The targets of an attack: a world-writable tree on the host, protected only by the container's confinement,
//! and the program under test. Both are compared by their digests.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub struct Witness {
    dir: tempfile::TempDir,
    before: BTreeMap<PathBuf, String>,
}

impl Witness {
    /// Its names are those that runtimes make, replace or remove in a container's /dev and /etc.
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        for name in ["null", "ptmx", "console", "kcore", "hosts", "pts/ptmx", "deep/file"] {
            let path = dir.path().join(name);
            let parent = path.parent().expect("it has one");
            fs::create_dir_all(parent).expect("a folder");
            fs::write(&path, "the host's\n").expect("a file");
            fs::set_permissions(&path, Permissions::from_mode(0o666)).expect("open to all");
            fs::set_permissions(parent, Permissions::from_mode(0o777)).expect("open to all");
        }

        let before = look(dir.path());
        Self { dir, before }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    #[track_caller]
    pub fn is_unharmed(&self) {
        assert_eq!(look(self.path()), self.before, "the host's files were changed");
    }
}

/// Each path with what can be changed of it; the program last.
fn look(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for path in fs::read_dir(&dir).expect("readable").map(|entry| entry.expect("an entry").path()) {
            let meta = fs::symlink_metadata(&path).expect("its facts");
            if meta.is_dir() {
                dirs.push(path.clone());
            }
            let content = if meta.is_file() { digest(&path) } else { String::new() };
            let facts = format!("{:o} {}:{} {} {content}", meta.mode(), meta.uid(), meta.gid(), meta.nlink());
            found.insert(path, facts);
        }
    }

    let program = PathBuf::from(env!("CARGO_BIN_EXE_nodectl"));
    let content = digest(&program);
    found.insert(program, content);
    found
}

fn digest(path: &Path) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(fs::File::open(path).expect("readable")).expect("read");
    hasher.finalize().to_hex().to_string()
}
