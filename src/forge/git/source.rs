//! Runs git against another repository, through the relay and with credentials that stay in memory.

use super::receive::{CONFIG, ProcessGroup, git_command};
use super::{Destinations, Error, Remote, relay};
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpListener;
use tokio::process::Command;

const FETCH_TIMEOUT: Duration = Duration::from_mins(15);
/// Shorter than a client waits for `git repo add`.
const LIST_TIMEOUT: Duration = Duration::from_secs(45);
const OUTPUT_BYTES_MAX: u64 = 16 << 10;
/// The name of the server in `known_hosts`. The address that ssh sees is the relay's.
const HOST_ALIAS: &str = "forge";
const FETCH_CONFIG: [&str; 6] = [
    "protocol.allow=never",
    "protocol.https.allow=always",
    "protocol.http.allow=always",
    // Keeps the pack, whose size is limited, instead of expanding it.
    "fetch.unpackLimit=1",
    "http.lowSpeedLimit=100",
    "http.lowSpeedTime=120",
];
const SSH_OPTIONS: &str = "-F /dev/null -o HostName=127.0.0.1 -o BatchMode=yes -o IdentitiesOnly=yes \
    -o IdentityAgent=none -o GlobalKnownHostsFile=/dev/null -o UpdateHostKeys=no -o CheckHostIP=no \
    -o HashKnownHosts=no -o LogLevel=ERROR -o ServerAliveInterval=30";

/// A repository, and the means to reach it.
pub struct Source {
    pub remote: Remote,
    pub(super) destinations: Destinations,
    certificates: Option<Arc<MemoryFile>>,
    ssh: Option<Arc<Ssh>>,
}

struct Ssh {
    key: MemoryFile,
    known_hosts: MemoryFile,
}

impl Source {
    pub fn new(remote: Remote, destinations: Destinations) -> Self {
        Self { remote, destinations, certificates: None, ssh: None }
    }

    /// Trusts these CAs instead of the system's, unless there are none.
    pub fn trusting(self, ca_pem: &str) -> io::Result<Self> {
        let certificates = (!ca_pem.is_empty()).then(|| MemoryFile::new(ca_pem)).transpose()?.map(Arc::new);
        Ok(Self { certificates, ..self })
    }

    /// `host_key` is from [`Self::host_key`]. If it is empty, the first connection accepts any.
    pub fn with_deploy_key(self, private_key: &str, host_key: &str) -> io::Result<Self> {
        let line = if host_key.is_empty() { String::new() } else { format!("{HOST_ALIAS} {host_key}\n") };
        let ssh = Ssh { key: MemoryFile::new(private_key)?, known_hosts: MemoryFile::new(&line)? };
        Ok(Self { ssh: Some(Arc::new(ssh)), ..self })
    }

    /// The source of a submodule. Only one on the same server gets the credentials and the CAs.
    pub(super) fn submodule(&self, url: &str, commit: &str) -> Result<Self, Error> {
        let remote = self.remote.submodule(url, commit)?;
        let is_same_server = remote.origin == self.remote.origin;
        Ok(Self {
            destinations: self.destinations.for_host(&remote.host),
            remote,
            certificates: self.certificates.clone().filter(|_| is_same_server),
            ssh: self.ssh.clone().filter(|_| is_same_server),
        })
    }

    pub(super) fn anonymous(mut self) -> Self {
        self.remote.credentials = None;
        self.ssh = None;
        self
    }

    /// Empty for the system's CAs.
    pub(super) fn ca_pem(&self) -> io::Result<String> {
        self.certificates.as_ref().map_or(Ok(String::new()), |file| std::fs::read_to_string(&file.path))
    }

    /// The SSH server's public key as `TYPE BASE64`, once it is known.
    pub fn host_key(&self) -> Option<String> {
        let text = std::fs::read_to_string(&self.ssh.as_ref()?.known_hosts.path).ok()?;
        Some(text.lines().next()?.strip_prefix(HOST_ALIAS)?.trim().to_owned())
    }

    /// The newest commit of a branch; `None` if there is no such branch.
    pub async fn head_of(&self, branch: &str) -> Result<Option<String>, Error> {
        let name = format!("refs/heads/{branch}");
        let listing = self.list("--heads", &name).await?;
        let mut refs = listing.lines().filter_map(|line| line.split_once('\t'));
        Ok(refs.find(|(_, listed)| *listed == name).map(|(commit, _)| commit.to_owned()))
    }

    /// `None` if the repository is empty.
    pub async fn default_branch(&self) -> Result<Option<String>, Error> {
        let listing = self.list("--symref", "HEAD").await?;
        let branch =
            |line: &str| Some(line.strip_prefix("ref: refs/heads/")?.strip_suffix("\tHEAD")?.to_owned());
        Ok(listing.lines().find_map(branch))
    }

    /// Fetches the remote's reference, without history, as `FETCH_HEAD`.
    pub(super) async fn fetch_into(&self, git_dir: &Path) -> Result<(), Error> {
        let (url, reference) = (self.remote.url.as_str(), self.remote.reference.as_str());
        let arguments =
            ["fetch", "--quiet", "--depth=1", "--no-tags", "--no-recurse-submodules", "--", url, reference];
        self.run(git_dir, &arguments, FETCH_TIMEOUT).await.map(drop)
    }

    /// Fetches all branches and tags.
    pub(super) async fn fetch_history_into(&self, git_dir: &Path) -> Result<(), Error> {
        let url = self.remote.url.as_str();
        let arguments = [
            "fetch",
            "--quiet",
            "--tags",
            "--no-recurse-submodules",
            "--",
            url,
            "refs/heads/*:refs/remotes/origin/*",
        ];
        self.run(git_dir, &arguments, FETCH_TIMEOUT).await.map(drop)
    }

    async fn list(&self, option: &str, pattern: &str) -> Result<String, Error> {
        let arguments = ["ls-remote", option, "--", self.remote.url.as_str(), pattern];
        // Keeps git from reading the settings of a repository around the node's working directory.
        self.run(Path::new("/nonexistent"), &arguments, LIST_TIMEOUT).await
    }

    /// Returns the start of git's output.
    async fn run(&self, git_dir: &Path, arguments: &[&str], timeout: Duration) -> Result<String, Error> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let credentials = self.remote.credentials.as_ref().map(|text| MemoryFile::new(text)).transpose()?;
        let mut command = self.command(git_dir, listener.local_addr()?.port(), credentials.as_ref());
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut group = match command.process_group(0).spawn() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(Error::GitMissing),
            spawned => ProcessGroup(spawned?),
        };
        let (stdout, stderr) = group.0.stdout.take().zip(group.0.stderr.take()).expect("both are piped");
        let finished = async {
            let (output, errors) = tokio::try_join!(read_start(stdout), read_start(stderr))?;
            Ok::<_, io::Error>((group.0.wait().await?, output, errors))
        };

        let fixed_target = self.ssh.as_ref().map(|_| (self.remote.host.as_str(), self.remote.port));
        let (status, output, errors) = tokio::select! {
            biased;
            error = relay::serve(listener, &self.destinations, fixed_target) => return Err(error),
            finished = tokio::time::timeout(timeout, finished) => {
                let seconds = timeout.as_secs();
                let late = format!("could not fetch {}: it took more than {seconds} seconds", self.remote.url);
                finished.map_err(|_| Error::Refused(late))??
            }
        };

        if status.success() { Ok(output) } else { Err(fetch_error(&self.remote, &errors)) }
    }

    fn command(&self, git_dir: &Path, relay_port: u16, credentials: Option<&MemoryFile>) -> Command {
        let checks = CONFIG.iter().filter_map(|setting| setting.strip_prefix("receive.fsck"));
        let mut settings: Vec<String> = checks.map(|check| format!("fetch.fsck{check}")).collect();
        settings.extend(FETCH_CONFIG.map(str::to_owned));
        settings.push(format!("http.proxy=socks5h://127.0.0.1:{relay_port}"));

        // A redirect to another host does not get the token.
        if let Some(file) = credentials {
            let helper = format!("!f() {{ test \"$1\" = get && cat {}; }}; f", file.path.display());
            settings.push(format!("credential.{}.helper={helper}", self.remote.origin));
        }
        if let Some(ssh) = &self.ssh {
            let checking = if self.host_key().is_some() { "yes" } else { "accept-new" };
            settings.extend(["protocol.ssh.allow=always", "ssh.variant=ssh"].map(str::to_owned));
            settings.push(format!(
                "core.sshCommand=ssh -p {relay_port} {SSH_OPTIONS} -o HostKeyAlias={HOST_ALIAS} \
                 -o StrictHostKeyChecking={checking} -o UserKnownHostsFile={} -i {}",
                ssh.known_hosts.path.display(),
                ssh.key.path.display()
            ));
        }

        let mut command = git_command(git_dir);
        for setting in &settings {
            command.arg("-c").arg(setting);
        }
        let own_certificates = self.certificates.as_ref().map(|file| file.path.clone().into_os_string());
        let certificates = own_certificates.or_else(|| std::env::var_os("SSL_CERT_FILE"));
        command.env("GIT_DIR", git_dir).env("GIT_TERMINAL_PROMPT", "0");
        command.envs(certificates.map(|file| ("GIT_SSL_CAINFO", file)));
        command
    }
}

/// A file that child processes can open by name, and that never reaches a disk.
struct MemoryFile {
    _file: File,
    path: PathBuf,
}

impl MemoryFile {
    fn new(text: &str) -> io::Result<Self> {
        let mut file = File::from(rustix::fs::memfd_create("credentials", rustix::fs::MemfdFlags::CLOEXEC)?);
        // ssh refuses a key that others can read.
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.write_all(text.as_bytes())?;

        let path = std::fs::canonicalize("/proc/self")?.join(format!("fd/{}", file.as_raw_fd()));
        Ok(Self { _file: file, path })
    }
}

/// Discards the rest, so that git does not block.
async fn read_start(mut stream: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut start = Vec::new();
    (&mut stream).take(OUTPUT_BYTES_MAX).read_to_end(&mut start).await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(String::from_utf8_lossy(&start).into_owned())
}

fn fetch_error(remote: &Remote, errors: &str) -> Error {
    let reason = if errors.contains("terminal prompts disabled") {
        "it does not exist, or it is private and needs a token".to_owned()
    } else if errors.contains("couldn't find remote ref") || errors.contains("not our ref") {
        format!("it has no branch, tag or commit {:?}; give a commit id in full", remote.reference)
    } else if errors.contains("Permission denied (") {
        return Error::Denied(format!("could not fetch {}: it does not accept the deploy key", remote.url));
    } else if errors.contains("Host key verification failed") {
        "its SSH host key has changed; if that is expected, connect it again with --host-key".to_owned()
    } else if errors.contains("certificate verification failed") || errors.contains("SSL certificate problem")
    {
        "its certificate is not trusted; `nodectl git repo add` takes a private CA with --ca-file".to_owned()
    } else if errors.contains("ssh: not found") || errors.contains("ssh: command not found") {
        "ssh is not installed on this server".to_owned()
    } else {
        errors.trim().replace("fatal: ", "")
    };
    Error::Refused(format!("could not fetch {}: {reason}", remote.url))
}
