//! Relays the input and output of a command that runs in an instance.

use bytes::{Bytes, BytesMut};
use nodectl_agent::containers;
use nodectl_api::{ExecInput, ExecOutput, ExecSession};
use nodectl_base::background;
use nodectl_runtime::exec::client::PIPE_BYTES;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The most that an unprivileged process can leave in a pipe.
const PIPE_BYTES_MAX: usize = 1 << 20;

/// Spawns a task that relays between the API's channels and the process.
pub(super) fn converse(
    mut session: nodectl_runtime::ExecSession,
    exec: containers::Exec,
    is_terminal: bool,
) -> ExecSession {
    // Bounded so that a fast writer waits for a slow reader, both ways.
    let (input, mut input_receiver) = mpsc::channel::<ExecInput>(16);
    let (sender, output) = mpsc::channel(4);
    background::spawn(async move {
        let mut stdin = session.take_stdin();
        let exited = CancellationToken::new();
        let out =
            session.take_stdout().map(|it| carry(it, sender.clone(), ExecOutput::Stdout, exited.clone()));
        let err =
            session.take_stderr().map(|it| carry(it, sender.clone(), ExecOutput::Stderr, exited.clone()));

        let status = loop {
            tokio::select! {
                status = session.wait() => break status,
                said = input_receiver.recv() => match said {
                    // The caller is gone: dropping the session ends the command.
                    None => return,
                    Some(ExecInput::Eof) => stdin = None,
                    Some(ExecInput::Resize(size)) => { let _ = session.resize(size.rows, size.columns); }
                    Some(ExecInput::Signal(number)) => { let _ = session.signal(number).await; }
                    Some(ExecInput::Stdin(bytes)) => {
                        let Some(pipe) = stdin.as_mut() else { continue };
                        tokio::select! {
                            written = pipe.write_all(&bytes) => if written.is_err() { stdin = None },
                            status = session.wait() => break status,
                            () = sender.closed() => return,
                        }
                    }
                },
            }
        };

        exited.cancel();
        for stream in [out, err].into_iter().flatten() {
            let _ = stream.await;
        }
        if let Some(message) = exec.interruption(status).await {
            let line = if is_terminal { format!("\r\n{message}\r\n") } else { format!("{message}\n") };
            let _ = sender.send(ExecOutput::Stderr(line.into())).await;
        }
        let _ = sender.send(ExecOutput::Exit(status)).await;
    });

    ExecSession { input, output }
}

/// Sends all that the command wrote, however slow the reader is. A child process may hold the pipe open after
/// the command has `exited`, so its output is limited in time and size.
fn carry(
    mut stream: nodectl_runtime::exec::client::Output,
    sender: mpsc::Sender<ExecOutput>,
    as_output: fn(Bytes) -> ExecOutput,
    exited: CancellationToken,
) -> tokio::task::JoinHandle<()> {
    background::spawn(async move {
        let mut buffer = BytesMut::new();
        let mut late_bytes = 0;
        let mut patience = std::pin::pin!(async {
            exited.cancelled().await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        });

        while late_bytes <= PIPE_BYTES_MAX {
            buffer.reserve(PIPE_BYTES);
            let mut piece = (&mut stream).take(PIPE_BYTES as u64);
            let read = tokio::select! {
                biased;
                read = piece.read_buf(&mut buffer) => read.unwrap_or(0),
                () = &mut patience => 0,
            };
            late_bytes += if exited.is_cancelled() { read } else { 0 };
            if read == 0 || sender.send(as_output(buffer.split().freeze())).await.is_err() {
                return;
            }
        }
    })
}
