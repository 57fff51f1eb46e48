//! A root shell on another machine, through the user's own `ssh`.
//!
//! One connection serves every step, so a password or a security key is needed once. Scripts travel on
//! its standard input, and therefore appear in no process's arguments. A marker line ends each reply.

use super::route::Route;
use crate::failure::Failure;
use crate::terminal::EchoGuard;
use anyhow::{Context, bail};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const MARKER: &str = "nodectl-reply";
/// Far longer than any step takes, even on an emulated machine.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// ssh keeps the first value of an option, so the user's `--ssh-option` overrides these.
const DEFAULT_OPTIONS: [&str; 5] = [
    "ConnectTimeout=20",
    "ServerAliveInterval=15",
    "Compression=yes",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
];

#[derive(Args, Debug)]
pub struct SshArguments {
    /// Private key for ssh
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    identity: Option<PathBuf>,
    /// ssh port of the hosts that name none
    #[arg(short, long, value_name = "PORT")]
    port: Option<u16>,
    /// ssh configuration file [default: ~/.ssh/config]
    #[arg(short = 'F', long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ssh_config: Option<PathBuf>,
    /// Option for ssh, such as StrictHostKeyChecking=accept-new (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    ssh_option: Vec<String>,
}

/// A machine as the user named it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    pub text: String,
    /// `[USER@]HOST`, where the host may be an alias of the ssh configuration.
    login: String,
    port: Option<u16>,
}

impl Destination {
    /// Reads `[ssh://][USER@]HOST[:PORT]`. An IPv6 address needs brackets only before a port.
    pub fn parse(text: &str) -> Result<Self, String> {
        let bare = text.strip_prefix("ssh://").map_or(text, |rest| rest.trim_end_matches('/'));
        let (user, address) = bare.split_at(bare.rfind('@').map_or(0, |at| at + 1));
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
                let number = port.parse::<u16>().ok().filter(|port| *port != 0);
                (host, Some(number.ok_or_else(|| format!("{port:?} is not a port"))?))
            }
            _ => (address, None),
        };

        let host = host.trim_start_matches('[').trim_end_matches(']');
        let is_odd = |c: char| c.is_control() || c.is_whitespace() || c == ',';
        if host.is_empty()
            || user == "@"
            || host.starts_with('-')
            || bare.starts_with('-')
            || bare.contains(is_odd)
        {
            return Err("expected [USER@]HOST[:PORT], such as root@203.0.113.5".to_owned());
        }

        Ok(Self { text: text.to_owned(), login: format!("{user}{host}"), port })
    }

    /// The name or address that ssh connects to, after its aliases.
    pub async fn host_name(&self, options: &SshArguments) -> Option<String> {
        self.route(options).await.map(|route| route.host)
    }

    /// `None` if ssh does not print its configuration.
    pub async fn route(&self, options: &SshArguments) -> Option<Route> {
        let mut ssh = self.command(options, "-G");
        let settings = ssh.stdin(Stdio::null()).output().await.ok()?.stdout;
        Route::parse(&String::from_utf8_lossy(&settings))
    }

    fn command(&self, options: &SshArguments, mode: &str) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.arg(mode);

        if let Some(file) = &options.ssh_config {
            ssh.arg("-F").arg(file);
        }
        if let Some(file) = &options.identity {
            ssh.arg("-i").arg(file);
        }
        if let Some(port) = self.port.or(options.port) {
            ssh.arg("-p").arg(port.to_string());
        }
        for option in options.ssh_option.iter().map(String::as_str).chain(DEFAULT_OPTIONS) {
            ssh.arg("-o").arg(option);
        }

        ssh.arg("--").arg(&self.login);
        ssh
    }
}

/// The output of a script, standard error included.
pub struct Reply {
    status: String,
    pub text: String,
}

impl Reply {
    /// # Errors
    /// The script failed; its output is the message.
    pub fn require_success(self) -> anyhow::Result<String> {
        match (self.status.as_str(), self.text.trim()) {
            ("0", text) => Ok(text.to_owned()),
            (status, "") => bail!("it ended with exit status {status}"),
            (_, text) => bail!("{}", text.trim_start_matches("error: ")),
        }
    }
}

pub struct Session {
    ssh: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Session {
    /// ssh prints its own prompts and errors.
    pub async fn open(destination: &Destination, options: &SshArguments) -> anyhow::Result<Self> {
        let mut command = destination.command(options, "-T");
        command.arg("sh").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut ssh = command.spawn().context("could not run ssh; install an OpenSSH client")?;

        let input = ssh.stdin.take().expect("standard input is piped");
        let output = BufReader::new(ssh.stdout.take().expect("standard output is piped"));
        let mut session = Self { ssh, input, output };

        session
            .run("true")
            .await
            .with_context(|| format!("could not log in with `ssh {}`", destination.login))?;
        Ok(session)
    }

    /// Replaces the shell with one of root. If sudo needs a password, it is asked for at the terminal.
    pub async fn become_root(&mut self, host: &str, may_ask: bool) -> anyhow::Result<()> {
        if self.check("id -u").await? != "0" {
            self.check("command -v sudo")
                .await
                .ok()
                .context("the user is not root, and sudo is not installed")?;

            let sudo = format!(
                "exec sudo -S -p '\n{MARKER} password\n' sh -c 'echo; echo {MARKER} 0; exec sh' 2>&1\n"
            );
            let mut reply = self.exchange(sudo.as_bytes()).await?;
            while reply.status == "password" {
                if !may_ask {
                    bail!(
                        "sudo needs a password: run this at a terminal, allow sudo without one, or log in as root"
                    );
                }
                let prompt = format!("{}\r\nsudo password for {host}: ", reply.text.trim());
                let mut password = EchoGuard::enter()?.read(prompt.trim_start())?;
                password.push(b'\n');
                reply = self.exchange(&password).await?;
            }
        }

        self.send(b"exec 2>&1; umask 022; cd /; PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin; unset NODECTL_ADDR NODECTL_CONTEXT NODECTL_TENANT\n").await;
        Ok(())
    }

    /// Runs a script until its first failing command.
    pub async fn run(&mut self, script: &str) -> anyhow::Result<Reply> {
        let framed = format!("(\nset -e\n{script}\n) </dev/null 2>&1; printf '\\n{MARKER} %s\\n' $?\n");
        self.exchange(framed.as_bytes()).await
    }

    /// Returns the output of a script that must succeed.
    pub async fn check(&mut self, script: &str) -> anyhow::Result<String> {
        self.run(script).await?.require_success()
    }

    /// Writes a file that is deleted when the session ends. `path` is a word of the shell.
    pub async fn upload(&mut self, path: &str, content: &[u8]) -> anyhow::Result<()> {
        // The shell reads ahead, so the content follows only once it has replied. After a failure it must
        // exit, or it would run the rest of the content as commands.
        let receive = format!(
            "trap 'rm -f {path}' EXIT; trap 'exit 1' HUP PIPE TERM; echo {MARKER} 0; head -c {} >{path} || exit; echo {MARKER} 0\n",
            content.len()
        );
        self.exchange(receive.as_bytes()).await?;
        self.exchange(content).await.map(drop)
    }

    /// Lets the shell clean up and exit.
    pub async fn close(self) {
        let Self { mut ssh, input, output: _output } = self;
        drop(input);
        _ = tokio::time::timeout(CLOSE_TIMEOUT, ssh.wait()).await;
    }

    async fn exchange(&mut self, request: &[u8]) -> anyhow::Result<Reply> {
        self.send(request).await;
        match tokio::time::timeout(REPLY_TIMEOUT, self.read_reply()).await {
            Ok(reply) => reply,
            Err(_) => bail!("no reply within {} minutes", REPLY_TIMEOUT.as_secs() / 60),
        }
    }

    /// A failed write means that ssh has exited. The next read reports that, with the shell's last words.
    async fn send(&mut self, bytes: &[u8]) {
        _ = self.input.write_all(bytes).await;
    }

    async fn read_reply(&mut self) -> anyhow::Result<Reply> {
        let mut text = String::new();
        loop {
            let mut bytes = Vec::new();
            if self.output.read_until(b'\n', &mut bytes).await? == 0 {
                let last_words = Some(text.trim()).filter(|text| !text.is_empty());
                return Err(Failure::new(last_words.unwrap_or("the connection was closed")).into());
            }

            let line = String::from_utf8_lossy(&bytes);
            if let Some(status) = line.strip_prefix(MARKER) {
                return Ok(Reply { status: status.trim().to_owned(), text });
            }
            // The other machine must not control this terminal.
            text.extend(line.chars().filter(|c| *c == '\n' || !c.is_control()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_are_read_as_people_write_them() {
        for (text, login, port) in [
            ("web1", "web1", None),
            ("op@10.0.0.1", "op@10.0.0.1", None),
            ("op@web1:2222", "op@web1", Some(2222)),
            ("ssh://op@web1:2222/", "op@web1", Some(2222)),
            ("op@fd00::1", "op@fd00::1", None),
            ("op@[fd00::1]", "op@fd00::1", None),
            ("op@[fd00::1]:2222", "op@fd00::1", Some(2222)),
            ("ann@example.com@web1", "ann@example.com@web1", None),
        ] {
            let destination = Destination::parse(text).expect(text);
            assert_eq!((destination.login.as_str(), destination.port), (login, port), "{text}");
        }
        for text in ["", "op@", "@web1", "-oProxyCommand=x", "op@-x", "web1:ssh", "web1:0", "a b", "a,b"] {
            Destination::parse(text).expect_err(text);
        }
    }

    fn local_shell() -> Session {
        let mut sh = Command::new("sh");
        let mut ssh = sh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let (input, output) = (ssh.stdin.take().unwrap(), BufReader::new(ssh.stdout.take().unwrap()));
        Session { ssh, input, output }
    }

    #[tokio::test]
    async fn failed_script_reports_its_output_and_keeps_the_session() {
        let mut session = local_shell();
        let error = session.check("printf 'error: no' >&2; false; echo yes").await.unwrap_err();
        assert_eq!(error.to_string(), "no");
        assert_eq!(session.check("cat; echo yes").await.unwrap(), "yes");
    }

    #[tokio::test]
    async fn upload_is_exact_and_ends_with_the_session() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let content: Vec<u8> = (0..=u8::MAX).cycle().take(300_001).collect();

        let mut session = local_shell();
        session.upload(path.to_str().unwrap(), &content).await.unwrap();
        assert!(std::fs::read(&path).unwrap() == content);

        session.close().await;
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn content_of_a_failed_upload_is_never_run() {
        let dir = tempfile::tempdir().unwrap();
        let (path, witness) = (dir.path().join("missing/file"), dir.path().join("ran"));

        let mut session = local_shell();
        let content = format!("touch {}\n", witness.display());
        session.upload(path.to_str().unwrap(), content.as_bytes()).await.unwrap_err();
        session.close().await;
        assert!(!witness.exists());
    }
}
