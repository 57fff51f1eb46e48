//! Fetches one commit from another repository, and deploys it with the hook of a push.

use super::protocol::PUSHED_PREFIX;
use super::receive::{PUSH_TIMEOUT, ProcessGroup, Repository, SCRATCH_DIR, SOCKET_FILE, bind_socket};
use super::tree::Tree;
use super::{Error, LinkPolicy, Push, Selection, Source, hook, lfs, linked, scope};
use bytes::Bytes;
use futures_util::StreamExt;
use nodectl_driver::child::{self, EventFile, Report};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

/// For all submodules and Git LFS files of a commit.
const LINKED_TIMEOUT: Duration = Duration::from_mins(30);

/// The way to deploy a commit.
pub struct DeployOptions {
    /// Empty for the repository's root.
    pub subdirectory: String,
    pub child: child::Options,
    /// Selects `[environment.preview]`, if the manifest has it.
    pub is_preview: bool,
}

/// A commit on this server's disk.
pub struct Fetched {
    // Dropped before the repository's lock.
    scratch: TempDir,
    tree: Tree,
    source: Source,
    repository: Repository,
}

impl Repository {
    /// Sends the deploy's output to `output`. Dropping the future cancels a running build.
    pub async fn fetch_and_deploy(
        self,
        push: Push,
        source: Source,
        policy: LinkPolicy,
        options: DeployOptions,
        output: mpsc::Sender<Bytes>,
    ) -> Result<Report, Error> {
        let remote = &source.remote;
        let _ = output.send(format!("fetching {} of {}\n", remote.reference, remote.url).into()).await;
        let fetched = self.fetch(source).await?;
        fetched.fetch_linked(&options.subdirectory, &policy).await?;
        fetched.deploy(push, options, output).await
    }

    pub async fn fetch(self, source: Source) -> Result<Fetched, Error> {
        let _ = tokio::fs::remove_dir_all(self.path.join(SCRATCH_DIR)).await;
        let scratch = tempfile::Builder::new().prefix(SCRATCH_DIR).rand_bytes(0).tempdir_in(&self.path)?;

        // A shallow fetch into the app's own repository would spoil it as a cache for pushes.
        let tree = Tree::create(scratch.path().join("fetched.git"), "FETCH_HEAD", PathBuf::new()).await?;
        source.fetch_into(&tree.git_dir).await?;
        Ok(Fetched { scratch, tree, source, repository: self })
    }
}

impl Fetched {
    /// Fetches the submodules and Git LFS files that a deploy of `subdirectory` needs.
    pub async fn fetch_linked(&self, subdirectory: &str, policy: &LinkPolicy) -> Result<(), Error> {
        let scratch = self.scratch.path();
        let directory = &self.scope(subdirectory).await;
        let lfs_directory = self.repository.path.join(lfs::DIRECTORY);
        let work =
            Box::pin(linked::fetch(&self.tree, &self.source, directory, policy, scratch, lfs_directory));
        let linked = tokio::time::timeout(LINKED_TIMEOUT, work).await.map_err(|_| {
            Error::Refused("the submodules and Git LFS files took more than 30 minutes".into())
        })??;

        let json = serde_json::to_vec(&linked).map_err(io::Error::other)?;
        Ok(tokio::fs::write(scratch.join(hook::LINKED_FILE), json).await?)
    }

    /// The directory that a deploy of `subdirectory` reads: that one, or the build context above it.
    pub async fn scope(&self, subdirectory: &str) -> String {
        let directory = Selection::of(subdirectory).directory();
        if directory.is_empty() {
            return String::new();
        }
        let object = format!("{}:{directory}/{}", self.tree.commit, hook::MANIFEST);
        // Git fails if the directory has no manifest.
        let manifest = self.tree.read(&["cat-file", "blob", &object], "").await.unwrap_or_default();
        scope::of(directory, &manifest)
    }

    /// The paths of the commit's files and submodules.
    pub async fn paths(&self) -> Result<Vec<String>, Error> {
        let entries = self.tree.entries().await?;
        Ok(entries.into_iter().map(|entry| entry.path.to_string_lossy().into_owned()).collect())
    }

    /// A hash of the names, modes and contents of the files that `is_selected` accepts.
    pub async fn fingerprint(&self, is_selected: impl Fn(&str) -> bool) -> Result<String, Error> {
        let listing = self.tree.read(&["ls-tree", "-r", "-z", &self.tree.commit], "").await?;
        let mut hasher = blake3::Hasher::new();
        for entry in listing.split(|byte| *byte == 0) {
            // MODE TYPE OBJECT, then a tab and the path.
            if String::from_utf8_lossy(entry).split_once('\t').is_some_and(|(_, path)| is_selected(path)) {
                hasher.update(entry).update(&[0]);
            }
        }
        Ok(hasher.finalize().to_hex().to_string())
    }

    /// Sends the deploy's output to `output`. Dropping the future cancels a running build.
    pub async fn deploy(
        self,
        push: Push,
        options: DeployOptions,
        output: mpsc::Sender<Bytes>,
    ) -> Result<Report, Error> {
        let (home, scratch) = (&self.repository.path, self.scratch.path());
        let revoked = (push.serve)(bind_socket(scratch)?);

        let child_options = serde_json::to_string(&options.child).map_err(io::Error::other)?;
        let mut deploy = Command::new(home.join("hooks").join(hook::NAME));
        deploy.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        deploy.env("GIT_CONFIG_NOSYSTEM", "1").env("HOME", home).env("GIT_DIR", &self.tree.git_dir);
        deploy.env("NODECTL_ADDR", format!("unix://{}", scratch.join(SOCKET_FILE).display()));
        deploy
            .env(hook::TENANT_VARIABLE, push.app.tenant.as_str())
            .env(hook::APP_VARIABLE, push.app.app.as_str());
        deploy.env(hook::SCRATCH_VARIABLE, scratch).env(hook::DIRECTORY_VARIABLE, &options.subdirectory);
        deploy.env(hook::OPTIONS_VARIABLE, child_options);
        deploy.envs(options.is_preview.then_some((hook::PREVIEW_VARIABLE, "1")));

        let result = tokio::select! {
            result = tokio::time::timeout(PUSH_TIMEOUT, run_hook(deploy, scratch, &output)) => {
                result.unwrap_or_else(|_| Err(Error::Refused("the deploy took more than 2 hours".into())))
            }
            () = revoked => Err(Error::Denied("your access was revoked during the deploy".into())),
        };

        // Deleting a large tree would stall the runtime.
        let _ = tokio::fs::remove_dir_all(self.scratch.keep()).await;
        result
    }
}

/// Tells the hook that the fetched commit was pushed to `main`.
async fn run_hook(
    mut command: Command,
    scratch: &Path,
    output: &mpsc::Sender<Bytes>,
) -> Result<Report, Error> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut group = ProcessGroup(command.spawn()?);
    let mut stdin = group.0.stdin.take().expect("it is piped");
    stdin.write_all(format!("0 FETCH_HEAD {PUSHED_PREFIX}{}\n", hook::BRANCHES[0]).as_bytes()).await?;
    drop(stdin);

    let (stdout, stderr) = group.0.stdout.take().zip(group.0.stderr.take()).expect("both are piped");
    let mut chunks = futures_util::stream::select(ReaderStream::new(stdout), ReaderStream::new(stderr));
    while let Some(chunk) = chunks.next().await {
        let _ = output.send(chunk?).await;
    }

    let status = group.0.wait().await?;
    let report = EventFile::in_directory(scratch).read()?;
    if status.success() { Ok(report) } else { Err(Error::DeployFailed { cause: report.failure }) }
}
