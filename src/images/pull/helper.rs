//! Runs credential helpers: programs named `docker-credential-NAME` that print a current password.
//!
//! The protocol is Docker's: the argument is `get`, standard input holds the registry, and standard
//! output holds JSON with `Username` and `Secret`. A helper runs as the node's user, so it is chosen
//! by name from the node's `PATH`, and only by an administrator.

use super::super::name::DOCKER_HUB;
use super::Login;
use super::reason::printable;
use nodectl_model::app::secret::SecretValue;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use zeroize::Zeroizing;

const PROGRAM_PREFIX: &str = "docker-credential-";
const NAME_BYTES_MAX: usize = 64;
/// Leaves time to check the password within the 30 s that the CLI waits for a login.
const TIMEOUT: Duration = Duration::from_secs(20);
const OUTPUT_BYTES_MAX: u64 = 256 << 10;
/// Docker's key for Docker Hub, under which helpers store its login.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// The name of a credential helper, such as `ecr-login`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialHelper(String);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("is not in the server's PATH; install it on every server")]
    Missing,
    #[error("could not be run: {0}")]
    Io(#[from] io::Error),
    #[error("did not finish within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("failed ({status}): {output}")]
    Failed { status: ExitStatus, output: String },
    #[error("did not print JSON with a Username and a Secret")]
    InvalidOutput,
}

impl CredentialHelper {
    /// Accepts the name with or without `docker-credential-`.
    pub fn parse(text: &str) -> Option<Self> {
        let name = text.strip_prefix(PROGRAM_PREFIX).unwrap_or(text);
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        is_valid.then(|| Self(name.to_owned()))
    }

    pub fn name(&self) -> &str {
        &self.0
    }

    pub(super) fn program(&self) -> String {
        format!("{PROGRAM_PREFIX}{}", self.0)
    }

    /// Asks the helper for the login of `host`.
    ///
    /// # Cancel safety
    /// Dropping the future kills the helper and its children.
    pub(super) async fn get(&self, host: &str) -> Result<Login, Error> {
        let program = self.find().ok_or(Error::Missing)?;
        run(&program, if host == DOCKER_HUB { DOCKER_HUB_KEY } else { host }, TIMEOUT).await
    }

    /// A relative entry of `PATH` would search the node's working directory.
    fn find(&self) -> Option<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
        let directories = std::env::split_paths(&path).filter(|directory| directory.is_absolute());
        directories.map(|directory| directory.join(self.program())).find(|program| program.is_file())
    }
}

async fn run(program: &Path, registry: &str, timeout: Duration) -> Result<Login, Error> {
    let mut command = tokio::process::Command::new(program);
    command.arg("get").current_dir("/").process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // systemd sets no HOME for a service of root, and helpers keep their configuration there.
    command.envs(std::env::home_dir().map(|home| ("HOME", home)));

    let mut helper = Running(command.spawn()?);
    let finished = tokio::time::timeout(timeout, helper.exchange(registry)).await;
    let (status, stdout, stderr) = finished.map_err(|_| Error::Timeout(timeout))??;

    if !status.success() {
        // The protocol puts errors on standard output, which may also hold the credentials.
        let stdout = String::from_utf8_lossy(&stdout);
        let message = stdout.split('{').next().unwrap_or_default();
        let output = printable(&format!("{message} {}", String::from_utf8_lossy(&stderr)));
        return Err(Error::Failed { status, output });
    }

    parse_login(&stdout).ok_or(Error::InvalidOutput)
}

/// A helper's process, which leads its own process group.
struct Running(tokio::process::Child);

type Output = Zeroizing<Vec<u8>>;

impl Running {
    async fn exchange(&mut self, registry: &str) -> io::Result<(ExitStatus, Output, Output)> {
        if let Some(mut stdin) = self.0.stdin.take() {
            // A helper with one fixed login may exit without reading.
            let _ = stdin.write_all(format!("{registry}\n").as_bytes()).await;
        }

        let (stdout, stderr) = tokio::try_join!(read(self.0.stdout.take()), read(self.0.stderr.take()))?;
        Ok((self.0.wait().await?, stdout, stderr))
    }
}

impl Drop for Running {
    /// The id is gone once the process has been waited for, so a reused one is never signalled.
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn read(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Output> {
    let mut output = Output::default();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
    }
    Ok(output)
}

fn parse_login(output: &[u8]) -> Option<Login> {
    /// Go, in which the protocol is defined, ignores the case of field names.
    #[derive(Deserialize)]
    struct Printed {
        #[serde(alias = "Username")]
        username: String,
        #[serde(alias = "Secret")]
        secret: String,
    }

    let Printed { username, secret } = serde_json::from_slice(output).ok()?;
    let is_valid = !secret.is_empty() && !username.contains(char::is_control);
    is_valid.then(|| Login { username, password: SecretValue::new(secret.into_bytes()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A child writes the script: a file that this process has open for writing cannot be executed.
    async fn run_script(script: &str, timeout: Duration) -> Result<Login, Error> {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("helper");
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
        let written = std::process::Command::new("sh").args(["-c", write]).arg(&program).arg(script).status();
        assert!(written.unwrap().success());

        run(&program, "registry.test", timeout).await
    }

    #[test]
    fn a_helper_is_a_name_and_never_a_path_or_a_command() {
        let parse = CredentialHelper::parse;
        assert_eq!(parse("docker-credential-ecr-login").unwrap().name(), "ecr-login");
        for invalid in ["", "/bin/true", "a/../b", "..", "a b", "-x", "docker-credential-"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[tokio::test]
    async fn a_helper_gets_the_registry_and_prints_a_login() {
        let script = r#"read host; echo "{\"Username\": \"AWS\", \"Secret\": \"$1 $host\"}""#;
        let login = run_script(script, TIMEOUT).await.unwrap();
        assert_eq!(login.username, "AWS");
        assert_eq!(login.password.expose(), b"get registry.test");
    }

    #[tokio::test]
    async fn a_failing_helper_is_reported_without_its_secret() {
        for (script, timeout, expected) in [
            (r#"echo 'no role {"Secret": "hunter2"}'; echo try >&2; exit 3"#, TIMEOUT, "3): no role try"),
            ("echo hunter2", TIMEOUT, "did not print JSON"),
            ("sleep 60", Duration::from_millis(100), "did not finish"),
        ] {
            let error = run_script(script, timeout).await.unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{script}: {error}");
        }
    }
}
