//! Tests of whole backups, and their fixtures.

mod archives;
mod consistency;
mod damage;
mod files;
mod machine_role;
mod postgres;
mod s3;
mod services;
mod streams;

use crate::skipped::skipped;
use crate::*;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const PASSWORD: &str = "test-password";
const PATH: &str = "volumes/default/shop/data.1";

/// A volume, and its repository in a directory store.
struct Fixture {
    home: tempfile::TempDir,
    volume: PathBuf,
    repository: Repository,
}

impl Fixture {
    fn new() -> Self {
        Self::at(&std::env::temp_dir())
    }

    fn at(parent: &Path) -> Self {
        let home = tempfile::tempdir_in(parent).unwrap();
        let (volume, store) =
            (home.path().join("volume"), Store::directory(&home.path().join("store")).unwrap());
        fs::create_dir(&volume).unwrap();
        store.claim("owner", false).unwrap();
        Self { home, volume, repository: repository(&store) }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.volume.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn source(&self) -> Source {
        let labels = [("release".to_owned(), "7".to_owned())].into();
        Source {
            repository: self.repository.clone(),
            directory: self.volume.clone(),
            excluded: Vec::new(),
            dump: None,
            labels,
        }
    }

    fn options(&self) -> Options {
        Options {
            scratch: Some(self.home.path().join("scratch")),
            reserve_bytes: 0,
            max_pause: Duration::from_secs(60),
        }
    }

    fn back_up_with(&self, writers: &mut dyn Writers) -> Result<Snapshot, Error> {
        Ok(back_up(&[self.source()], &self.options(), writers)?.0.remove(0))
    }

    fn back_up(&self) -> Snapshot {
        self.back_up_with(&mut NoWriters).unwrap()
    }

    fn new_directory(&self) -> PathBuf {
        tempfile::tempdir_in(self.home.path()).unwrap().keep()
    }

    fn restore(&self, snapshot: &Snapshot) -> PathBuf {
        let target = self.new_directory();
        self.repository.restore(&snapshot.id, &target).unwrap();
        target
    }

    /// The paths of the repository's files in one of its directories, largest first.
    fn stored(&self, directory: &str) -> Vec<PathBuf> {
        let root = Path::new(&self.repository.url()).join(directory);
        let mut files: Vec<_> =
            entries(&root).map(|found| found.entry).filter(|it| it.stamp.is_file()).collect();
        files.sort_by_key(|entry| std::cmp::Reverse(entry.stamp.size));
        files.iter().map(|entry| root.join(&entry.path)).collect()
    }

    /// Has stock restic read all data, if it is installed.
    fn check_with_restic(&self) {
        if is_installed("restic") {
            run(restic(&self.repository.url()).args(["check", "--read-data"]));
        }
    }
}

fn repository(store: &Store) -> Repository {
    Repository::new(store, PATH, Key::derive(PASSWORD, PATH)).unwrap()
}

/// Bytes that do not compress.
fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

fn entries(root: &Path) -> impl Iterator<Item = walk::Found> + use<> {
    walk::walk(&Arc::new(File::open(root).unwrap())).map(Result::unwrap)
}

/// Everything that a restore must preserve, by path, as other programs see it.
fn describe(root: &Path) -> BTreeMap<String, String> {
    let mut find = Command::new("find");
    find.current_dir(root).env("PATH", "/usr/bin:/bin").args([".", "-printf", r"\0%p\0%M %U:%G %T@ %n %l\n"]);
    if is_installed("getfattr") {
        find.args(["-execdir", "getfattr", "-hd", "--match=-", "--encoding=hex", "{}", ";"]);
    }

    let output = run(find.args(["-type", "f", "-execdir", "sha256sum", "{}", ";"]));
    let fields: Vec<&str> = output.split('\0').skip(1).collect();
    fields.chunks(2).map(|pair| (pair[0].to_owned(), pair[1].to_owned())).collect()
}

fn is_root() -> bool {
    crate::skipped::has_root()
}

fn is_installed(program: &str) -> bool {
    crate::skipped::has_programs(&[program])
}

fn restic(repository: &str) -> Command {
    let mut command = Command::new("restic");
    command.env("RESTIC_PASSWORD", PASSWORD).args(["--no-cache", "--repo", repository]);
    command
}

#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{command:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

/// Returns true in a copy of the calling test that has its own mounts and a network with only loopback. The
/// original waits for that copy, and gets false.
fn is_isolated() -> bool {
    const MARK: &str = "NODECTL_TEST_IS_ISOLATED";
    if std::env::var_os(MARK).is_some() {
        run(Command::new("ip").args(["link", "set", "lo", "up"]));
        return true;
    }

    if is_root() && crate::skipped::has_programs(&["unshare", "ip", "mount"]) {
        let mut copy = Command::new("unshare");
        copy.args(["--mount", "--net"]).arg(std::env::current_exe().unwrap()).env(MARK, "1");
        let output = run(copy.args(["--exact", "--nocapture", std::thread::current().name().unwrap()]));
        assert!(output.contains("1 passed"), "{output}");
        print!("{output}");
    }
    false
}

/// A new file system, for an isolated test.
struct Mounted(tempfile::TempDir);

impl Mounted {
    fn new(kind: &str, size_bytes: u64) -> Self {
        let mounted = Self(tempfile::tempdir().unwrap());
        let (image, path) = (mounted.0.path().join("image"), mounted.path());
        fs::create_dir(&path).unwrap();
        run(Command::new("chmod").arg("755").arg(mounted.0.path()));

        if kind == "tmpfs" {
            run(Command::new("mount")
                .args(["-t", kind, "-o", &format!("size={size_bytes}"), kind])
                .arg(path));
        } else {
            File::create(&image).unwrap().set_len(size_bytes).unwrap();
            run(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&image));
            run(Command::new("mount").args(["-o", "loop"]).args([image, path]));
        }
        mounted
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("mount")
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}

#[track_caller]
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(180);
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
