//! Runs `git receive-pack` on an app's repository.
//!
//! The repository is only a cache that keeps the next push small. Any commit can be pushed at any
//! time: again, an older one, or one from an unrelated history. `protocol.rs` explains how.

use super::protocol::{self, Conversation, PUSHED_PREFIX};
use super::{Error, Gate, Push, directory_name, hook};
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::process::{Child, Command};

pub(super) const CONFIG: [&str; 14] = [
    "receive.advertisePushOptions=true",
    "receive.maxInputSize=512m",
    "receive.fsckObjects=true",
    // Harmless, and present in the history of many long-lived projects.
    "receive.fsck.zeroPaddedFilemode=ignore",
    "receive.fsck.badDate=ignore",
    "receive.fsck.badEmail=ignore",
    "receive.fsck.badTimezone=ignore",
    "receive.fsck.missingEmail=ignore",
    "receive.fsck.missingSpaceBeforeDate=ignore",
    "receive.fsck.missingTaggerEntry=ignore",
    "receive.shallowUpdate=true",
    "receive.keepAlive=2",
    "gc.autoDetach=false",
    "gc.pruneExpire=now",
];
/// The last accepted commit. Clients omit the objects that it reaches.
const CACHED_REF: &str = "refs/nodectl/last";
pub(super) const SCRATCH_DIR: &str = "checkout";
pub(super) const SOCKET_FILE: &str = "api.sock";
/// Longer than any build and rollout; it frees an app from a client that has stalled.
pub(super) const PUSH_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// The part of git's protocol to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The whole conversation, as over SSH.
    Session,
    /// The first HTTP request.
    Advertise,
    /// The second HTTP request.
    Stateless,
}

/// One server's repositories.
pub struct Receiver {
    dir: PathBuf,
    /// Present while this node serves the API.
    gate: Mutex<Option<Arc<dyn Gate>>>,
    /// Directory names.
    busy: Mutex<BTreeSet<String>>,
}

impl std::fmt::Debug for Receiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Receiver").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Exclusive use of one app's repository.
pub struct Repository {
    receiver: Arc<Receiver>,
    directory: String,
    pub(super) path: PathBuf,
}

impl Receiver {
    pub fn new(dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { dir, gate: Mutex::default(), busy: Mutex::default() })
    }

    pub fn set_gate(&self, gate: Option<Arc<dyn Gate>>) {
        *self.gate.lock().expect("no panic while it is locked") = gate;
    }

    pub(super) fn gate(&self) -> Option<Arc<dyn Gate>> {
        self.gate.lock().expect("no panic while it is locked").clone()
    }

    /// Locks an app's repository and prepares it for a push.
    pub async fn open(self: &Arc<Self>, app: &AppKey, directory: &str) -> Result<Repository, Error> {
        let repository = self.lock(directory).ok_or_else(|| Error::Busy(app.app.clone()))?;
        // A client would omit the ancestors of an advertised commit, which a shallow push did not bring.
        let is_shallow = tokio::fs::try_exists(repository.path.join("shallow")).await.unwrap_or(false);
        if is_shallow || repository.retire_branches().await.is_err() {
            // It may also be absent, or damaged by a crash.
            repository.create().await?;
        }

        // A link to the running binary works even if the data directory is mounted noexec.
        let link = repository.path.join("hooks").join(hook::NAME);
        tokio::fs::create_dir_all(repository.path.join("hooks")).await?;

        let _ = tokio::fs::remove_file(&link).await;
        tokio::fs::symlink(tokio::fs::canonicalize("/proc/self").await?.join("exe"), link).await?;
        Ok(repository)
    }

    /// Deletes the repositories of apps that do not exist.
    pub async fn prune(self: &Arc<Self>, state: &ClusterState) -> io::Result<()> {
        let Ok(mut entries) = tokio::fs::read_dir(&self.dir).await else { return Ok(()) };
        let used: BTreeSet<String> = state.apps.keys().map(|key| directory_name(state, key)).collect();
        while let Some(entry) = entries.next_entry().await? {
            let unused = entry.file_name().into_string().ok().filter(|name| !used.contains(name));
            if let Some(repository) = unused.and_then(|name| self.lock(&name)) {
                tokio::fs::remove_dir_all(&repository.path).await?;
            }
        }
        Ok(())
    }

    /// `None` if the repository is in use.
    fn lock(self: &Arc<Self>, directory: &str) -> Option<Repository> {
        let (path, directory) = (self.dir.join(directory), directory.to_owned());
        let is_free = self.busy().insert(directory.clone());
        is_free.then(|| Repository { receiver: Arc::clone(self), directory, path })
    }

    fn busy(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.busy.lock().expect("no panic while it is locked")
    }
}

impl Repository {
    /// Connects the client to `git receive-pack`. Dropping the future, or a failed write to the
    /// client, cancels a running build.
    pub async fn receive(
        self,
        push: Push,
        subdirectory: &str,
        mode: Mode,
        input: &mut (impl AsyncRead + Unpin),
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), Error> {
        let flags: &[&str] = match mode {
            Mode::Session => &[],
            Mode::Advertise => &["--stateless-rpc", "--advertise-refs"],
            Mode::Stateless => &["--stateless-rpc"],
        };

        // One fixed name, so that the next push deletes the checkout that a crash left.
        let _ = tokio::fs::remove_dir_all(self.path.join(SCRATCH_DIR)).await;
        let scratch = tempfile::Builder::new().prefix(SCRATCH_DIR).rand_bytes(0).tempdir_in(&self.path)?;
        let revoked = (push.serve)(bind_socket(scratch.path())?);

        let mut command = self.git();
        command
            .args(CONFIG.map(|setting| ["-c", setting]).concat())
            .arg("receive-pack")
            .args(flags)
            .arg(&self.path);
        command.env(hook::APP_VARIABLE, push.app.app.as_str()).env(hook::SCRATCH_VARIABLE, scratch.path());
        command.env("NODECTL_ADDR", format!("unix://{}", scratch.path().join(SOCKET_FILE).display()));
        command
            .env(hook::TENANT_VARIABLE, push.app.tenant.as_str())
            .env(hook::DIRECTORY_VARIABLE, subdirectory);

        let mut group =
            ProcessGroup(command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn()?);
        let (mut stdin, mut stdout) =
            group.0.stdin.take().zip(group.0.stdout.take()).expect("both are piped");

        let conversation = Conversation::default();
        let respond = async {
            if mode != Mode::Stateless {
                protocol::forward_advertisement(&mut stdout, output).await?;
            }
            conversation.forward_response(&mut stdout, output).await
        };
        let feed = async {
            // Git reports a truncated or refused pack itself. The rest is discarded, because a
            // client reads that report only after it has sent everything.
            let _ = conversation.forward_request(input, &mut stdin).await;
            drop(stdin);
            let _ = tokio::io::copy(input, &mut tokio::io::sink()).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            responded = respond => responded?,
            () = revoked => return Err(Error::Denied("your access was revoked during the push".into())),
            _ = tokio::time::timeout(PUSH_TIMEOUT, feed) => return Err(Error::Refused("the push took more than 2 hours".into())),
        };

        let status = group.0.wait().await?;
        // Deleting a large tree would stall the runtime.
        let _ = tokio::fs::remove_dir_all(scratch.keep()).await;

        if status.success() {
            Ok(())
        } else {
            Err(Error::Refused(format!("git receive-pack failed ({status})")))
        }
    }

    async fn create(&self) -> Result<(), Error> {
        let _ = tokio::fs::remove_dir_all(&self.path).await;
        tokio::fs::create_dir_all(&self.path).await?;
        self.run(&["init", "--quiet", "--bare", "--template="]).await.map(drop)
    }

    /// Replaces the branch of the previous push by [`CACHED_REF`].
    async fn retire_branches(&self) -> Result<(), Error> {
        let refs = self.run(&["for-each-ref", "--format=%(refname)", "refs/heads", PUSHED_PREFIX]).await?;
        // Version 0.2 stored the branch under its own name.
        for branch in
            refs.lines().filter(|name| name.starts_with(PUSHED_PREFIX) || hook::BRANCHES.contains(name))
        {
            self.run(&["update-ref", CACHED_REF, branch]).await?;
            self.run(&["update-ref", "-d", branch]).await?;
        }
        Ok(())
    }

    async fn run(&self, arguments: &[&str]) -> Result<String, Error> {
        match self.git().env("GIT_DIR", &self.path).args(arguments).stdin(Stdio::null()).output().await {
            Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Ok(output) => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()).into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Error::GitMissing),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn git(&self) -> Command {
        git_command(&self.path)
    }
}

/// Ignores the host's configuration, which could replace the hook or define filters for a pushed
/// `.gitattributes` to run.
pub(super) fn git_command(home: &Path) -> Command {
    let mut command = Command::new("git");
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("GIT_CONFIG_NOSYSTEM", "1").env("HOME", home);
    command
}

impl Drop for Repository {
    fn drop(&mut self) {
        self.receiver.busy().remove(&self.directory);
    }
}

/// Binds through `/proc`, because the path of `directory` may be too long for a socket address.
pub(super) fn bind_socket(directory: &Path) -> io::Result<UnixListener> {
    std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o700))?;
    let handle = std::fs::File::open(directory)?;
    UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET_FILE}", handle.as_raw_fd()))
}

/// Terminates git and its hook on drop. SIGTERM lets git delete a partly received pack.
pub(super) struct ProcessGroup(pub Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // There is an id only until the child is reaped, so it cannot have been reused.
        if let Some(leader) = self.0.id().and_then(|id| rustix::process::Pid::from_raw(id as i32)) {
            let _ = rustix::process::kill_process_group(leader, rustix::process::Signal::TERM);
        }
    }
}
