//! Runs a volume's dump command in its instance, and saves the output for the backup.

use super::other;
use nodectl_agent::containers::Host;
use nodectl_model::app::volume::VolumeKey;
use nodectl_proto::v1;
use nodectl_runtime::volumes::DiskSpace;
use nodectl_runtime::{Container, ExecSpec};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufWriter};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);
/// The free space is checked after each part of this size.
const PART_BYTES: u64 = 8 << 20;
const BUFFER_BYTES: usize = 256 << 10;
/// The end of the command's error output is shown.
const ERROR_BYTES: usize = 16 << 10;
const ERROR_LINES: usize = 3;
/// The programs whose option `-c` takes a script for a POSIX shell.
const SHELLS: [&str; 9] = ["sh", "ash", "dash", "bash", "ksh", "mksh", "zsh", "su", "runuser"];

/// Returns `path` if the command ran and wrote something. It does not run while the instance is stopped.
pub(super) async fn run(
    host: &Host,
    key: &VolumeKey,
    volume: &v1::VolumeToBackUp,
    path: Option<PathBuf>,
    reserve_bytes: u64,
) -> Result<Option<PathBuf>, v1::BackupJobFailure> {
    let is_meant = |user: &Container| volume.dump_instance == 0 || user.instance().0 == volume.dump_instance;
    let user = host.volume_users(std::slice::from_ref(key)).into_iter().rfind(is_meant);
    let Some(container) = user.filter(|_| !volume.dump_command.is_empty()) else { return Ok(None) };
    let failed = |reason: String| other(format!("the dump command of volume {key} failed: {reason}"));
    let path = path.ok_or_else(|| failed("the node's disk has no space for its output".into()))?;

    let limit = match volume.dump_timeout_ms {
        0 => DEFAULT_TIMEOUT,
        milliseconds => Duration::from_millis(milliseconds),
    };
    let work = execute(&container, with_pipefail(&volume.dump_command), &path, reserve_bytes);
    let ended = tokio::time::timeout(limit, work).await;
    let ended = ended.map_err(|_| failed(format!("it did not finish within {} s", limit.as_secs())))?;
    let (status, size_bytes, errors) = ended.map_err(|error| failed(error.to_string()))?;
    if status == 0 {
        return Ok((size_bytes > 0).then_some(path));
    }

    let lines = host.hide_secrets(container.instance(), errors.lines().map(str::to_owned).collect());
    let last = lines[lines.len().saturating_sub(ERROR_LINES)..].join(" ");
    let last: String = last.chars().filter(|character| !character.is_control()).take(500).collect();
    Err(failed(format!("exit status {status}: {last}").trim_end_matches([':', ' ']).to_owned()))
}

/// Makes a shell's pipeline fail if any of its programs does. Otherwise `pg_dump | gzip` succeeds without a dump.
fn with_pipefail(command: &[String]) -> Vec<String> {
    let is_shell = |word: &String| SHELLS.contains(&word.rsplit('/').next().unwrap_or_default());
    let takes_script = |word: &String| word.starts_with('-') && !word.starts_with("--") && word.contains('c');
    let has_pipe = |word: &String| word.replace("||", "").contains('|');

    let mut command = command.to_vec();
    let mut rest =
        command.iter_mut().skip_while(|word| !is_shell(word)).skip_while(|word| !takes_script(word));
    if let Some(script) = rest.find(|word| has_pipe(word)) {
        // Debian's dash lacks the option. With these options, bash behaves like it.
        let quoted = script.replace('\'', r"'\''");
        *script = format!(
            "if (set -o pipefail) 2>/dev/null; then set -o pipefail; \
             elif command -v bash >/dev/null; then \
             exec bash --posix -O xpg_echo -o pipefail -c$- '{quoted}' \"$0\" \"$@\"; \
             else echo 'the shell has no pipefail, so a failure before the pipe would be missed: remove the pipe, \
             or install bash' >&2; exit 2; fi\n{script}"
        );
    }
    command
}

/// Returns the exit status, the size of the output and the end of the error output. Dropping the future kills
/// the command.
async fn execute(
    container: &Container,
    command: Vec<String>,
    path: &Path,
    reserve_bytes: u64,
) -> io::Result<(i32, u64, String)> {
    let session = container.exec(ExecSpec { command, ..ExecSpec::default() }).await;
    let mut session = session.map_err(|error| io::Error::other(error.to_string()))?;
    drop(session.take_stdin());

    let pipes = session.take_stdout().zip(session.take_stderr());
    let (output, errors) = pipes.ok_or_else(|| io::Error::other("it has no output"))?;
    let (size_bytes, errors) = tokio::try_join!(save(output, path, reserve_bytes), read_end(errors))?;
    Ok((session.wait().await, size_bytes, errors))
}

/// Leaves `reserve_bytes` free, or half of the free space if that is less.
async fn save(mut output: impl AsyncRead + Unpin, path: &Path, reserve_bytes: u64) -> io::Result<u64> {
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, tokio::fs::File::create(path).await?);
    let free_bytes_min = reserve_bytes.min(DiskSpace::of(path)?.free_bytes / 2);

    let mut size_bytes = 0;
    loop {
        let mut part = (&mut output).take(PART_BYTES);
        let copied = tokio::io::copy(&mut part, &mut file).await?;
        file.flush().await?;
        size_bytes += copied;

        if copied < PART_BYTES {
            return Ok(size_bytes);
        }
        if DiskSpace::of(path)?.free_bytes < free_bytes_min {
            return Err(io::Error::other("the node's disk has no space for its output"));
        }
    }
}

async fn read_end(mut errors: impl AsyncRead + Unpin) -> io::Result<String> {
    let (mut kept, mut buffer) = (Vec::<u8>::new(), vec![0_u8; 4096]);
    loop {
        let length = errors.read(&mut buffer).await?;
        if length == 0 {
            return Ok(String::from_utf8_lossy(&kept).into_owned());
        }
        kept.extend_from_slice(&buffer[..length]);
        kept.drain(..kept.len().saturating_sub(ERROR_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(words: &[&str]) -> (bool, String) {
        let command = with_pipefail(&words.iter().map(ToString::to_string).collect::<Vec<_>>());
        let output = std::process::Command::new(&command[0]).args(&command[1..]).output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn program_that_fails_before_a_pipe_fails_the_command_in_every_shell() {
        if !crate::skipped::has_programs(&["bash"]) {
            return;
        }
        for shell in [&["/bin/sh", "-c"][..], &["bash", "-ec"], &["env", "A=1", "sh", "-e", "-c"]] {
            let script = |words: &[&str]| run(&[shell, words].concat());
            assert_eq!(script(&["no-such-dumper | cat"]), (false, String::new()), "{shell:?}");
            assert_eq!(script(&["(echo half; exit 3) | cat"]), (false, "half\n".into()), "{shell:?}");
            assert_eq!(
                script(&[r#"echo 'a|b' "$1" | cat # end"#, "name", "c d"]),
                (true, "a|b c d\n".into())
            );
        }

        assert_eq!(run(&["sh", "-ec", "false | cat; echo on"]), (false, String::new()));
        assert_eq!(run(&["echo", "-c", "a | b"]), (true, "-c a | b\n".into()));
    }
}
