//! Runs the uptests of one instance, in a fresh container of its release.
//!
//! The container only idles. Each test is started in it with exec, but in the network namespace of
//! the instance: it reaches that instance and what the instance reaches, without a firewall rule.

use super::{Given, Host, remove};
use crate::redact::hide;
use nodectl_model::app::Release;
use nodectl_model::app::uptest::{TESTS_MAX, UptestResult, UptestSpec};
use nodectl_model::project::Assignment;
use nodectl_model::syntax::quantity::Span;
use nodectl_runtime::exec::client::Output;
use nodectl_runtime::{Container, ExecSpec, State};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;

/// Per test. The output of a failure is replicated.
const OUTPUT_BYTES_MAX: usize = 4096;
const FAILURE_BYTES_MAX: usize = 300;
/// Per stream, before redaction.
const CAPTURED_BYTES_MAX: usize = 64 << 10;
/// A background process of a test may hold the pipes open after the test has exited.
const PIPE_CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    Stop,
    Continue,
}

impl Host {
    /// Returns the results in name order; `None` if the process has no uptests, or if the instance or
    /// the node stopped first. Dropping the future ends the tests and removes their container.
    pub async fn run_uptests(
        &self,
        assignment: &Assignment,
        on_failure: OnFailure,
    ) -> Option<Vec<UptestResult>> {
        self.run_uptests_against(self.running(assignment.instance.id)?, assignment, on_failure).await
    }

    pub(super) async fn run_uptests_against(
        &self,
        instance: Container,
        assignment: &Assignment,
        on_failure: OnFailure,
    ) -> Option<Vec<UptestResult>> {
        let process = assignment.process()?;
        let run = Run {
            host: self.clone(),
            instance,
            assignment: without_volumes(assignment),
            spec: process.uptests.clone()?,
            port: process.port.unwrap_or(0),
            on_failure,
            cancel: self.closing.child_token(),
        };

        let _cancel_on_drop = run.cancel.clone().drop_guard();
        tokio::spawn(run.execute()).await.ok()?
    }
}

struct Run {
    host: Host,
    instance: Container,
    assignment: Assignment,
    spec: UptestSpec,
    port: u16,
    on_failure: OnFailure,
    cancel: CancellationToken,
}

impl Run {
    async fn execute(self) -> Option<Vec<UptestResult>> {
        let results = self.in_new_container().await.unwrap_or_else(|cause| {
            let name = self.spec.directory.clone();
            vec![UptestResult { name, failure: Some(shorten(cause)), ..UptestResult::default() }]
        });
        (self.instance.state() == State::Running && !self.cancel.is_cancelled()).then_some(results)
    }

    async fn in_new_container(&self) -> Result<Vec<UptestResult>, String> {
        let cannot_run = |cause: String| format!("could not be run: {cause}");
        let secrets = self.host.secrets.as_ref().map(|secrets| secrets.open(&self.assignment));
        let secrets = secrets.transpose().map_err(cannot_run)?.unwrap_or_default();
        let mut launch = self.host.prepare_task(&self.assignment).await.map_err(cannot_run)?;

        // Ends the container even if this process is killed and never restarts.
        launch.options.idle_for = Some(self.spec.run_timeout());
        let (container, _delays_shutdown) = self.host.start_task(launch, None).await.map_err(cannot_run)?;
        let results = tokio::select! {
            results = self.run_all(&container, &secrets) => results,
            _ = self.instance.wait() => Ok(Vec::new()),
            () = self.cancel.cancelled() => Ok(Vec::new()),
        };
        remove(&container).await;

        results
    }

    async fn run_all(&self, container: &Container, secrets: &Given) -> Result<Vec<UptestResult>, String> {
        let mut results = Vec::new();
        for name in list_tests(container, &self.spec.directory).await? {
            let started = Instant::now();
            let mut captured = [Capture::default(), Capture::default()];
            let failure = self.run_one(container, &name, &mut captured).await.err().map(shorten);
            let stops = failure.is_some() && self.on_failure == OnFailure::Stop;

            results.push(UptestResult {
                name: printable(&name),
                failure,
                duration_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
                output: redacted_tail(&captured, secrets),
            });

            if stops {
                break;
            }
        }

        Ok(results)
    }

    async fn run_one(
        &self,
        container: &Container,
        name: &str,
        [stdout, stderr]: &mut [Capture; 2],
    ) -> Result<(), String> {
        let host = self.instance.address().map_or_else(|| "127.0.0.1".to_owned(), |ip| ip.to_string());
        let command = vec![format!("{}/{name}", self.spec.directory), host, self.port.to_string()];
        let oom_kills = container.stats().oom_kills;
        let spec = ExecSpec { command, ..ExecSpec::default() };
        // Dropping the session kills the test.
        let mut test =
            container.exec_in_network_of(&self.instance, spec).await.map_err(|error| match error {
                nodectl_runtime::Error::Command { why: reason, .. } => {
                    format!("could not start: the image {reason}")
                }
                other => format!("could not start: {other}"),
            })?;
        drop(test.take_stdin());

        let pipes = (test.take_stdout(), test.take_stderr());
        let mut reading = std::pin::pin!(futures_util::future::maybe_done(async {
            tokio::join!(stdout.read(pipes.0), stderr.read(pipes.1));
        }));

        let exited = tokio::time::timeout(self.spec.timeout, async {
            tokio::select! {
                status = test.wait() => status,
                () = reading.as_mut() => test.wait().await,
            }
        });

        let status = exited.await;
        drop(test);
        let _ = tokio::time::timeout(PIPE_CLOSE_TIMEOUT, reading).await;

        match status {
            Ok(0) => Ok(()),
            Ok(_) if container.stats().oom_kills > oom_kills => {
                Err("ran out of memory (it has the limit of its process)".into())
            }
            Ok(status) => Err(format!("exited with status {status}")),
            Err(_) => Err(format!("timed out after {} (uptests.timeout)", Span(self.spec.timeout))),
        }
    }
}

async fn list_tests(container: &Container, directory: &str) -> Result<Vec<String>, String> {
    match container.list_executables(directory).await {
        Ok(names) if names.is_empty() => Err("has no executable files: add a test, or chmod +x it".into()),
        Ok(names) if names.len() > TESTS_MAX => {
            Err(format!("has {} executable files; the limit is {TESTS_MAX}", names.len()))
        }
        Ok(names) => Ok(names),
        Err(error) => Err(match error.kind() {
            ErrorKind::NotFound => "does not exist in the image: add it, or change `uptests`".into(),
            ErrorKind::NotADirectory => "is a file: set `uptests` to the directory that holds it".into(),
            _ => format!("could not be read: {error}"),
        }),
    }
}

/// A volume belongs to the instance, which may be writing to it, and so does an exclusive lease.
fn without_volumes(assignment: &Assignment) -> Assignment {
    let mut release = Release::clone(&assignment.release);
    if let Some(process) = Arc::make_mut(&mut release.spec).processes.get_mut(&assignment.instance.process) {
        process.mounts.retain(|mount| mount.volume_name().is_none());
        process.placement.exclusive = false;
    }
    Assignment { release: Arc::new(release), ..assignment.clone() }
}

/// The end of one output stream.
#[derive(Default)]
struct Capture {
    bytes: Vec<u8>,
    is_truncated: bool,
}

impl Capture {
    async fn read(&mut self, pipe: Option<Output>) {
        let Some(mut pipe) = pipe else { return };
        let mut buffer = vec![0; 32 << 10];
        while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
            self.bytes.extend(&buffer[..count]);
            let excess = self.bytes.len().saturating_sub(CAPTURED_BYTES_MAX);
            self.is_truncated |= excess > 0;
            self.bytes.drain(..excess);
        }
    }
}

/// Joins the streams and keeps their end. Secrets are masked before the cut, which could split one.
fn redacted_tail(streams: &[Capture], secrets: &Given) -> String {
    let mut lines = Vec::new();
    for stream in streams {
        let may_start_in_secret = stream.is_truncated && !secrets.is_empty();
        let text = String::from_utf8_lossy(&stream.bytes);
        lines.extend(text.lines().skip(usize::from(may_start_in_secret)).map(str::to_owned));
    }

    let cleaned = hide(lines, secrets).into_iter().map(|line| match printable(&line) {
        // Removing colour codes may join the parts of a secret.
        clean if clean != line => hide(vec![clean], secrets).concat(),
        clean => clean,
    });
    let text = cleaned.collect::<Vec<_>>().join("\n");
    let start = text.ceil_char_boundary(text.len().saturating_sub(OUTPUT_BYTES_MAX));
    let is_truncated = start > 0 || streams.iter().any(|stream| stream.is_truncated);
    let marker = if is_truncated { "[output truncated]\n" } else { "" };
    format!("{marker}{}", &text[start..]).trim_end().to_owned()
}

/// Drops terminal escape sequences and control characters other than tabs.
fn printable(line: &str) -> String {
    let mut clean = String::new();
    let mut chars = line.chars().peekable();
    while let Some(next) = chars.next() {
        if next == '\x1b' && chars.next_if_eq(&'[').is_some() {
            chars.find(|last| ('@'..='~').contains(last));
        } else if next == '\t' || !next.is_control() {
            clean.push(next);
        }
    }

    clean
}

fn shorten(failure: String) -> String {
    printable(&failure[..failure.floor_char_boundary(FAILURE_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::secret::SecretValue;
    use nodectl_model::ids::SecretName;

    async fn shown(output: String) -> String {
        let secret = SecretValue::new(b"hunter2-hunter2".to_vec());
        let mut capture = Capture::default();
        capture.read(Some(Box::new(std::io::Cursor::new(output.into_bytes())))).await;
        redacted_tail(&[capture], &[((SecretName::new("pw").unwrap(), 1), secret)].into())
    }

    #[tokio::test]
    async fn ansi_colors_are_stripped_before_secret_redaction() {
        assert_eq!(shown("a\x07 \x1b[1;31mhunter2\x1b[0m-hunter2\r\n".into()).await, "a [secret pw]");
    }

    #[tokio::test]
    async fn truncated_output_keeps_the_tail_and_leaks_no_partial_secret() {
        for padding in 0..16 {
            let output = shown("hunter2-hunter2\n".repeat(5000) + &"é".repeat(padding) + "end").await;
            assert!(output.starts_with("[output truncated]\n") && output.ends_with("end"), "{output}");
            assert!(output.len() < OUTPUT_BYTES_MAX + 20 && !output.contains('2'), "{output}");
        }
    }
}
