//! Runs the commands of a key service. A key passes only through their standard input and output.

use nodectl_pki::{KeyCommands, KeyringKey, Wrapping};
use rustix::process::{Pid, Signal, kill_process_group};
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use zeroize::Zeroizing;

/// Enough for a cloud CLI that starts on a busy machine and fetches a token first.
const TIMEOUT: Duration = Duration::from_secs(30);
/// An agent that the command has started may keep the pipes open for ever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const OUTPUT_BYTES_MAX: usize = 64 << 10;
const MESSAGE_CHARS_MAX: usize = 500;
/// A key in Base64 is 43 characters and `=`.
const KEY_CHARS: usize = 43;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the {0} command could not be run: {1}")]
    Io(&'static str, io::Error),
    #[error("the {0} command did not finish within {1} s")]
    Timeout(&'static str, u64),
    #[error("the {name} command failed ({status}){message}")]
    Failed { name: &'static str, status: ExitStatus, message: String },
    #[error("the {0} command printed more than 64 KiB")]
    TooLong(&'static str),
    #[error("the {name} command printed nothing{message}")]
    Empty { name: &'static str, message: String },
    #[error("the wrap command printed the key without encrypting it")]
    NotEncrypted,
    #[error(
        "the unwrap command printed {0} bytes that are not a key: it must print exactly the text that the \
         wrap command read"
    )]
    NotAKey(usize),
    #[error(
        "the unwrap command returned another key: it must decrypt its standard input, not return the last key \
         that was wrapped"
    )]
    OtherKey,
}

/// A new keyring key that the service has shown it can unwrap.
#[derive(Clone, Debug)]
pub(crate) struct NewWrapping {
    pub wrapping: Wrapping,
    pub key: KeyringKey,
}

/// Generates a keyring key, wraps it, and proves that it can be unwrapped.
pub(crate) async fn new_wrapping(commands: &KeyCommands) -> Result<NewWrapping, Error> {
    let key = KeyringKey::generate();
    let wrapped_key = wrap(&commands.wrap, &key).await?;

    // Commands that keep the key under a fixed name would lose it with the next node or rotation.
    wrap(&commands.wrap, &KeyringKey::generate()).await?;
    if unwrap(&commands.unwrap, &wrapped_key).await? != key {
        return Err(Error::OtherKey);
    }

    Ok(NewWrapping { wrapping: Wrapping { commands: commands.clone(), wrapped_key }, key })
}

async fn wrap(command: &str, key: &KeyringKey) -> Result<Vec<u8>, Error> {
    let output = run("wrap", command, key.to_text().as_bytes(), TIMEOUT).await?;
    if key.is_visible_in(&output) {
        return Err(Error::NotEncrypted);
    }
    Ok(output.to_vec())
}

pub(super) async fn unwrap(command: &str, wrapped_key: &[u8]) -> Result<KeyringKey, Error> {
    let output = run("unwrap", command, wrapped_key, TIMEOUT).await?;
    KeyringKey::from_text(&output).ok_or(Error::NotAKey(output.len()))
}

type Output = Zeroizing<Vec<u8>>;

/// Returns the standard output of a command that succeeds.
///
/// # Cancel safety
/// Dropping the future kills the command and its children.
pub(super) async fn run(
    name: &'static str,
    command: &str,
    input: &[u8],
    timeout: Duration,
) -> Result<Output, Error> {
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.arg("-c").arg(command).current_dir("/").process_group(0);
    shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // The same in an operator's shell as at boot, or a command that passed its trial could fail when it counts.
    shell.env_clear().env("PATH", PATH).env("HOME", "/root");

    let mut process = Running(shell.spawn().map_err(|error| Error::Io(name, error))?);
    let finished = tokio::time::timeout(timeout, process.exchange(input)).await;
    let (status, stdout, stderr) = finished
        .map_err(|_| Error::Timeout(name, timeout.as_secs()))?
        .map_err(|error| Error::Io(name, error))?;

    if stdout.len() > OUTPUT_BYTES_MAX {
        Err(Error::TooLong(name))
    } else if !status.success() {
        Err(Error::Failed { name, status, message: message(&stderr) })
    } else if stdout.trim_ascii().is_empty() {
        Err(Error::Empty { name, message: message(&stderr) })
    } else {
        Ok(stdout)
    }
}

/// A command's shell, which leads its own process group.
struct Running(tokio::process::Child);

impl Running {
    async fn exchange(&mut self, input: &[u8]) -> io::Result<(ExitStatus, Output, Output)> {
        let (stdin, stdout, stderr) = (self.0.stdin.take(), self.0.stdout.take(), self.0.stderr.take());
        // A buffer that grew would leave copies of the key behind.
        let mut printed = Zeroizing::new(Vec::with_capacity(OUTPUT_BYTES_MAX + 1));
        let mut errors = Output::default();

        let status = {
            let write = async move {
                if let Some(mut stdin) = stdin {
                    // A command that fails may exit without reading; its status says more.
                    let _ = stdin.write_all(input).await;
                }
            };
            let pipes =
                futures_util::future::join3(write, read(stdout, &mut printed), read(stderr, &mut errors));
            let mut pipes = std::pin::pin!(pipes);
            tokio::select! {
                _ = &mut pipes => self.0.wait().await?,
                status = self.0.wait() => {
                    let _ = tokio::time::timeout(DRAIN_TIMEOUT, &mut pipes).await;
                    status?
                }
            }
        };

        Ok((status, printed, errors))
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

/// Reads one byte more than the limit, then closes the pipe.
async fn read(pipe: Option<impl AsyncRead + Unpin>, into: &mut Output) {
    if let Some(pipe) = pipe {
        let _ = pipe.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(into).await;
    }
}

/// Standard error as `: ` and one line, without anything that looks like a key: `set -x` prints it there.
pub(super) fn message(stderr: &[u8]) -> String {
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || c == '+' || c == '/';
    let text = String::from_utf8_lossy(stderr);

    let mut shown = String::new();
    for part in text.split_inclusive(|c: char| !is_base64(c)) {
        let is_key = part.strip_suffix('=').is_some_and(|run| run.len() >= KEY_CHARS);
        shown.push_str(if is_key { "[hidden]" } else { part });
    }

    let words: Vec<&str> =
        shown.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty()).collect();
    let line: String = words.join(" ").chars().take(MESSAGE_CHARS_MAX).collect();
    if line.is_empty() { line } else { format!(": {line}") }
}
