//! Writes the files of a commit, its submodules and its Git LFS content for the hook, within one limit.

use super::Error;
use super::hook::confine;
use super::tree::Tree;
use nodectl_project::lfs::{Pointer, pointer_files};
use rustix::fs::Mode;
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A tiny pack can describe an enormous tree, so the checkout has limits of its own.
const BYTES_MAX: u64 = 2 << 30;
const ENTRIES_MAX: usize = 200_000;

pub(super) struct Checkout<'a> {
    pub root: PathBuf,
    /// The paths of the submodules that it has met, as git quotes them.
    pub submodules: Vec<String>,
    scratch: &'a Path,
    bytes: u64,
    entries: usize,
}

impl<'a> Checkout<'a> {
    /// `commit` is in the hook's own repository.
    pub fn new(commit: &str, scratch: &'a Path) -> Result<Self, Error> {
        // The node's own umask would make the files unreadable for an image's non-root user.
        rustix::process::umask(Mode::from_raw_mode(0o022));
        let root = Self::root_in(scratch)?;
        fs::create_dir(&root)?;

        let mut checkout = Self { root: root.clone(), submodules: Vec::new(), scratch, bytes: 0, entries: 0 };
        checkout.write(None, commit, &root)?;
        Ok(checkout)
    }

    pub fn root_in(scratch: &Path) -> io::Result<PathBuf> {
        Ok(scratch.canonicalize()?.join("source"))
    }

    pub fn add_submodule(&mut self, tree: &Tree) -> Result<(), Error> {
        let directory = confine(&self.root, &tree.path.to_string_lossy())?;
        self.write(Some(&tree.git_dir), &tree.commit, &directory)
    }

    /// Replaces the pointers whose content was downloaded.
    pub fn add_lfs_content(&mut self, directory: &Path) -> Result<(), Error> {
        for path in pointer_files(&self.root)? {
            let path = self.root.join(path);
            let stored = Pointer::parse(&fs::read(&path)?).map(|it| directory.join(it.oid));
            if let Some(content) = stored.filter(|file| file.exists()) {
                self.count(content.metadata()?.len())?;
                // Unlike `fs::copy`, this keeps the file's mode.
                io::copy(&mut fs::File::open(content)?, &mut fs::File::create(path)?)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, git_dir: Option<&Path>, commit: &str, directory: &Path) -> Result<(), Error> {
        self.check_size(git_dir, commit)?;

        let mut git = git(git_dir);
        // Set during a shallow push. With a work tree it crashes git, and a checkout needs no history.
        git.env_remove("GIT_SHALLOW_FILE");
        git.env("GIT_WORK_TREE", directory)
            .env("GIT_INDEX_FILE", git_dir.unwrap_or(self.scratch).join("index"));
        if !git.args(["read-tree", "--reset", "-u", commit]).status()?.success() {
            return Err(Error::Refused(format!("could not check out commit {commit}")));
        }
        Ok(())
    }

    fn check_size(&mut self, git_dir: Option<&Path>, commit: &str) -> Result<(), Error> {
        let mut listing =
            git(git_dir).args(["ls-tree", "-r", "-t", "-l", commit]).stdout(Stdio::piped()).spawn()?;
        for line in BufReader::new(listing.stdout.take().expect("piped")).lines() {
            let line = line?;
            // MODE TYPE OBJECT SIZE, then a tab and the quoted path.
            let (fields, path) = line.split_once('\t').unwrap_or_default();
            if fields.starts_with("160000") {
                self.submodules.push(path.to_owned());
            }
            self.entries += 1;
            self.count(fields.rsplit(' ').next().and_then(|size| size.parse().ok()).unwrap_or(0))?;
        }

        if !listing.wait()?.success() {
            return Err(Error::Refused(format!("could not read commit {commit}")));
        }
        Ok(())
    }

    fn count(&mut self, bytes: u64) -> Result<(), Error> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > BYTES_MAX || self.entries > ENTRIES_MAX {
            return Err(Error::Refused(format!(
                "the commit is too large: the limits are {} GiB and {ENTRIES_MAX} files",
                BYTES_MAX >> 30
            )));
        }
        Ok(())
    }
}

fn git(git_dir: Option<&Path>) -> Command {
    let mut command = Command::new("git");
    command.envs(git_dir.map(|directory| ("GIT_DIR", directory)));
    command
}
