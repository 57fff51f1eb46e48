//! `--repo`: clones with the client's own `git` or `hg`, so that its credentials stay on the client.

use super::{BuildOptions, pull_request};
use crate::failure::Failure;
use crate::target::{MANIFEST, label_from};
use anyhow::Context;
use nodectl_project::own_output::is_own_output;
use nodectl_project::source::confine;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A temporary clone, deleted on drop.
pub struct Checkout {
    pub root: PathBuf,
    /// Names the files that lack their content from Git LFS.
    pub warning: Option<String>,
    _parent: tempfile::TempDir,
}

impl Checkout {
    /// Clones `--repo` if it was given, and points `directory` and the options at the clone.
    pub fn apply(
        options: &mut BuildOptions,
        directory: &mut Option<PathBuf>,
    ) -> anyhow::Result<Option<Self>> {
        let Some(url) = &options.repo else { return Ok(None) };
        let reference = options.reference.as_deref();
        if reference.is_some_and(|reference| reference.starts_with('-')) {
            return Err(Failure::usage("--ref must be a branch, tag or commit").into());
        }

        let is_mercurial = url.starts_with("hg+") || Path::new(url).join(".hg").is_dir();
        let url = url.trim_start_matches("hg+");
        let url = Path::new(url).canonicalize().map_or(url.to_owned(), |path| path.display().to_string());

        // The directory's name is the default name of the app and the image.
        let name = url.trim_end_matches('/').trim_end_matches(".git").rsplit(['/', ':']).find_map(label_from);
        let parent = tempfile::tempdir()?;
        let root = parent.path().join(name.as_deref().unwrap_or("app"));
        std::fs::create_dir(&root)?;

        let revision = if is_mercurial {
            clone_mercurial(&root, &url, reference)
        } else {
            clone_git(&root, &url, reference)
        };
        if !is_mercurial {
            options.commit_subject = commit_subject(options, &root);
        }
        options.revision.get_or_insert(revision.context("could not clone the repository")?);

        // Its content differs between clones, which would defeat the cache, and it may hold credentials.
        std::fs::remove_dir_all(root.join(if is_mercurial { ".hg" } else { ".git" }))?;
        options.dockerfile = options.dockerfile.take().map(|file| confine(&root, file)).transpose()?;

        let inside = confine(&root, directory.take().unwrap_or_default())?;
        if inside.join(MANIFEST).exists() {
            confine(&root, inside.join(MANIFEST))?;
        }
        let remedy = "install git-lfs, and check that `git lfs pull` works in a clone";
        let warning = if inside.is_dir() { nodectl_project::lfs::warning(&inside, remedy)? } else { None };
        crate::confirm::warn(warning.as_slice());
        *directory = Some(inside);
        options.clone_root = Some(root.clone());

        Ok(Some(Self { root, warning, _parent: parent }))
    }
}

fn clone_git(root: &Path, url: &str, reference: Option<&str>) -> anyhow::Result<String> {
    let git = |args: &[&str]| output("git", root, args);
    check_out(root, url, reference)?;
    if reference.is_some_and(pull_request::is_ref) {
        pull_request::fetch_submodules(root, url)?;
    } else {
        git(&["submodule", "update", "--init", "--recursive"])?;
    }

    if !nodectl_project::lfs::pointer_files(root)?.is_empty() {
        // git-lfs may be there without being set up. The caller names the pointers that remain.
        let _ = git(&["lfs", "install", "--local", "--skip-repo"]).and_then(|_| git(&["lfs", "pull"]));
        let _ = git(&[
            "submodule",
            "foreach",
            "--recursive",
            "git lfs install --local --skip-repo && git lfs pull",
        ]);
    }
    git(&["rev-parse", "HEAD"])
}

/// Checks out one commit, without its submodules.
pub(super) fn check_out(root: &Path, url: &str, reference: Option<&str>) -> anyhow::Result<()> {
    let git = |args: &[&str]| output("git", root, args);
    git(&["init", "--quiet"])?;
    git(&["remote", "add", "--", "origin", url])?;

    let wanted = reference.unwrap_or("HEAD");
    let commit = if git(&["fetch", "--depth=1", "origin", wanted]).is_ok()
        || git(&["fetch", "origin", wanted]).is_ok()
    {
        "FETCH_HEAD"
    } else {
        // An abbreviated commit can be found only in the full history.
        git(&["fetch", "--tags", "origin"])?;
        wanted
    };

    git(&["checkout", "--quiet", commit, "--"])?;
    Ok(())
}

fn clone_mercurial(root: &Path, url: &str, reference: Option<&str>) -> anyhow::Result<String> {
    output("hg", root, &["clone", "--updaterev", reference.unwrap_or("default"), "--", url, "."])?;
    output("hg", root, &["log", "--rev", ".", "--template", "{node}"])
}

/// The Git commit of a working directory, with `-dirty` appended if files differ from it.
pub(crate) fn working_revision(directory: &Path) -> Option<String> {
    let commit = output("git", directory, &["rev-parse", "--verify", "HEAD"]).ok()?;
    let status = ["-c", "core.fsmonitor=false", "--no-optional-locks", "status", "--porcelain", "-z", "."];
    let changes = output("git", directory, &status).ok()?;

    // The file in `> log.txt` is not uploaded. Git names it from the top of the repository.
    let is_log = |name: &str| {
        let top = output("git", directory, &["rev-parse", "--show-toplevel"]);
        top.is_ok_and(|top| Path::new(&top).join(name).metadata().is_ok_and(|file| is_own_output(&file)))
    };
    let is_clean = changes.split_terminator('\0').all(|entry| entry.strip_prefix("?? ").is_some_and(is_log));
    Some(if is_clean { commit } else { commit + "-dirty" })
}

/// The first line of the message of the commit in `directory`, if it has one.
pub(crate) fn commit_subject(options: &BuildOptions, directory: &Path) -> Option<String> {
    // Git must not run in a server's checkout, whose files could pose as a repository and configure Git.
    if options.revision.is_some() {
        return options.commit_subject.clone();
    }
    output("git", &directory.join("."), &["log", "-1", "--no-show-signature", "--format=%s"]).ok()
}

pub(super) fn output(program: &str, directory: &Path, args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    // Inside a Git hook, these point at the hook's own repository.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");

    let output = command
        .args(args)
        .current_dir(directory)
        .output()
        .with_context(|| format!("could not run {program}; is it installed?"))?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());

    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
