//! Fetches one commit from another repository, and deploys it with the hook of a push.

use super::protocol::PUSHED_PREFIX;
use super::receive::{CONFIG, PUSH_TIMEOUT, ProcessGroup, Repository, SCRATCH_DIR, SOCKET_FILE, bind_socket};
use super::{Destinations, Error, Push, Remote, hook, relay};
use bytes::Bytes;
use futures_util::StreamExt;
use std::fs::File;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

const FETCH_TIMEOUT: Duration = Duration::from_mins(15);
const ERROR_BYTES_MAX: u64 = 16 << 10;
const FETCH_CONFIG: [&str; 6] = [
    "protocol.allow=never",
    "protocol.https.allow=always",
    "protocol.http.allow=always",
    // Keeps the pack, whose size is limited, instead of expanding it.
    "fetch.unpackLimit=1",
    "http.lowSpeedLimit=100",
    "http.lowSpeedTime=120",
];

/// A commit to fetch, and how to deploy it.
pub(crate) struct Fetch {
    pub remote: Remote,
    pub destinations: Destinations,
    /// Empty for the repository's root.
    pub subdirectory: String,
    /// Further arguments for `nodectl deploy`.
    pub arguments: Vec<String>,
}

impl Repository {
    /// Sends the deploy's output to `output`. Dropping the future cancels a running build.
    pub async fn fetch_and_deploy(
        self,
        push: Push,
        fetch: Fetch,
        output: mpsc::Sender<Bytes>,
    ) -> Result<(), Error> {
        let _ = tokio::fs::remove_dir_all(self.path.join(SCRATCH_DIR)).await;
        let scratch = tempfile::Builder::new().prefix(SCRATCH_DIR).rand_bytes(0).tempdir_in(&self.path)?;
        let revoked = (push.serve)(bind_socket(scratch.path())?);

        // A shallow fetch into the app's own repository would spoil it as a cache for pushes.
        let git_dir = scratch.path().join("fetched.git");
        let mut deploy = Command::new(self.path.join("hooks").join(hook::NAME));
        deploy.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        deploy.env("GIT_CONFIG_NOSYSTEM", "1").env("HOME", &self.path).env("GIT_DIR", &git_dir);
        deploy.env("NODECTL_ADDR", format!("unix://{}", scratch.path().join(SOCKET_FILE).display()));
        deploy
            .env(hook::TENANT_VARIABLE, push.app.tenant.as_str())
            .env(hook::APP_VARIABLE, push.app.app.as_str());
        deploy.env(hook::SCRATCH_VARIABLE, scratch.path()).env(hook::DIRECTORY_VARIABLE, &fetch.subdirectory);
        deploy.env(
            hook::ARGUMENTS_VARIABLE,
            serde_json::to_string(&fetch.arguments).map_err(io::Error::other)?,
        );

        let work = async {
            let _ = output
                .send(format!("fetching {} of {}\n", fetch.remote.reference, fetch.remote.url).into())
                .await;
            self.fetch(&fetch, &git_dir).await?;
            run_hook(deploy, &output).await
        };
        let result = tokio::select! {
            result = tokio::time::timeout(PUSH_TIMEOUT, work) => {
                result.unwrap_or_else(|_| Err(Error::Refused("the deploy took more than 2 hours".into())))
            }
            () = revoked => Err(Error::Denied("your access was revoked during the deploy".into())),
        };

        // Deleting a large tree would stall the runtime.
        let _ = tokio::fs::remove_dir_all(scratch.keep()).await;
        result
    }

    async fn fetch(&self, fetch: &Fetch, git_dir: &Path) -> Result<(), Error> {
        let remote = &fetch.remote;
        let created =
            self.git().args(["init", "--quiet", "--bare", "--template="]).arg(git_dir).output().await?;
        if !created.status.success() {
            return Err(Error::Io(io::Error::other(String::from_utf8_lossy(&created.stderr).into_owned())));
        }

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let checks = CONFIG.iter().filter_map(|setting| setting.strip_prefix("receive.fsck"));
        let mut settings: Vec<String> = checks.map(|check| format!("fetch.fsck{check}")).collect();
        settings.extend(FETCH_CONFIG.map(str::to_owned));
        settings.push(format!("http.proxy=socks5h://{}", listener.local_addr()?));

        // The token reaches git through memory alone, and a redirect to another host does not get it.
        let credentials = remote.credentials.as_ref().map(|text| memory_file(text)).transpose()?;
        if let Some(file) = &credentials {
            let path = std::fs::canonicalize("/proc/self")?.join(format!("fd/{}", file.as_raw_fd()));
            let helper = format!("!f() {{ test \"$1\" = get && cat {}; }}; f", path.display());
            settings.push(format!("credential.{}.helper={helper}", remote.origin));
        }

        let mut command = self.git();
        for setting in &settings {
            command.arg("-c").arg(setting);
        }
        command.args(["fetch", "--quiet", "--depth=1", "--no-tags", "--no-recurse-submodules", "--"]);
        command.arg(&remote.url).arg(&remote.reference);
        command.env("GIT_DIR", git_dir).env("GIT_TERMINAL_PROMPT", "0");
        command.envs(std::env::var_os("SSL_CERT_FILE").map(|file| ("GIT_SSL_CAINFO", file)));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).process_group(0);

        let mut group = ProcessGroup(command.spawn()?);
        let mut stderr = group.0.stderr.take().expect("it is piped");
        let finished = async {
            let mut errors = Vec::new();
            (&mut stderr).take(ERROR_BYTES_MAX).read_to_end(&mut errors).await?;
            tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
            let status = group.0.wait().await?;
            Ok::<_, io::Error>((status, errors))
        };
        let (status, errors) = tokio::select! {
            biased;
            error = relay::serve(listener, &fetch.destinations) => return Err(error),
            finished = tokio::time::timeout(FETCH_TIMEOUT, finished) => {
                finished.map_err(|_| Error::Refused("the fetch took more than 15 minutes".into()))??
            }
        };

        if status.success() { Ok(()) } else { Err(fetch_error(remote, &String::from_utf8_lossy(&errors))) }
    }
}

fn memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create("credentials", rustix::fs::MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

fn fetch_error(remote: &Remote, errors: &str) -> Error {
    let reason = if errors.contains("terminal prompts disabled") {
        "it does not exist, or it is private and needs a token".to_owned()
    } else if errors.contains("couldn't find remote ref") || errors.contains("not our ref") {
        format!("it has no branch, tag or commit {:?}; give a commit id in full", remote.reference)
    } else {
        errors.trim().replace("fatal: ", "")
    };
    Error::Refused(format!("could not fetch {}: {reason}", remote.url))
}

/// Tells the hook that the fetched commit was pushed to `main`.
async fn run_hook(mut command: Command, output: &mpsc::Sender<Bytes>) -> Result<(), Error> {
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

    if group.0.wait().await?.success() {
        Ok(())
    } else {
        Err(Error::Refused("the deploy failed; its output has the cause".into()))
    }
}
