//! Runs the programs of the Postgres image.

use crate::Error;
use rustix::process::{Pid, Signal};
use std::process::Stdio;
use tokio::process::Command;

/// Runs a command to its end and returns its standard output.
///
/// # Cancel safety
/// Dropping the future kills the program and its children.
pub(crate) async fn run(mut command: Command) -> Result<String, Error> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let failed = |reason: String| Error::Program { program: program.clone(), reason };

    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let child = command.spawn().map_err(|error| failed(format!("the image cannot run it: {error}")))?;
    let mut group = Group(child.id().and_then(pid));
    let output = child.wait_with_output().await.map_err(|error| failed(error.to_string()))?;
    group.disarm();

    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let messages = String::from_utf8_lossy(&output.stderr);
    Err(failed(cause(&messages).map_or_else(|| output.status.to_string(), str::to_owned)))
}

/// The last error among a program's messages, or else its last line. Hints and clean-up notices follow an error.
fn cause(messages: &str) -> Option<&str> {
    let lines = || messages.lines().rev().map(str::trim).filter(|line| !line.is_empty());
    lines()
        .find_map(|line| Some(line.split_once("error: ").or(line.split_once("FATAL:  "))?.1))
        .or_else(|| lines().next())
}

/// Runs statements with psql, which also speaks the replication protocol and resolves names. Returns one line
/// for each row, with `|` between the columns.
pub(crate) async fn psql(conninfo: &str, statements: &[&str]) -> Result<String, Error> {
    let mut command = Command::new("psql");
    command.args(["--no-psqlrc", "--no-password", "--no-align", "--tuples-only", "--quiet"]);
    command.args(["--set", "ON_ERROR_STOP=1", "--dbname", conninfo]);
    for &statement in statements {
        command.args(["--command", statement]);
    }

    run(command).await
}

pub(crate) fn pid(id: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(id).ok()?)
}

/// A process group that is killed when this is dropped. pg_basebackup streams WAL in a second process.
struct Group(Option<Pid>);

impl Group {
    fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            let _ = rustix::process::kill_process_group(leader, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::cause;

    #[test]
    fn cause_is_the_error_and_not_the_notice_after_it() {
        let messages = "pg_basebackup: error: could not write: No space left\npg_basebackup: removing data\n";
        assert_eq!(cause(messages), Some("could not write: No space left"));
        assert_eq!(
            cause("starting\nERROR:  recovery is in progress\n\n"),
            Some("ERROR:  recovery is in progress")
        );
        assert_eq!(cause(""), None);
    }
}
