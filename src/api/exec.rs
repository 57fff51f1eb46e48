//! Relays an exec session over a gRPC call, for clients and for other nodes. Start with [`relay`].

use crate::Fault;
use crate::host::{self, ExecRequest, ExecSession, TerminalSize};
use futures_util::{Stream, StreamExt};
use nodectl_base::background;
use nodectl_model::ids::InstanceId;
use nodectl_proto::v1;
use nodectl_proto::v1::exec_input::Input;
use nodectl_proto::v1::exec_output::Output;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// The host's request for a start message.
pub(crate) fn request(instance: InstanceId, start: v1::ExecStart) -> ExecRequest {
    ExecRequest {
        instance,
        sidecar: Some(start.sidecar).filter(|name| !name.is_empty()),
        command: start.command,
        terminal: start.terminal,
        size: start.size.map(terminal_size),
        env: start.env,
        user: start.user,
        working_dir: start.working_dir,
    }
}

/// Feeds `inputs` to the command and returns its output, which ends with an exit status or an error.
///
/// The end of `inputs` closes the command's standard input. An error in `inputs`, or dropping the
/// output, hangs up the command.
pub(crate) fn relay(
    session: ExecSession,
    inputs: impl Stream<Item = Result<v1::ExecInput, Status>> + Send + Unpin + 'static,
) -> impl Stream<Item = Result<v1::ExecOutput, Fault>> + Send + 'static {
    let pump = AbortOnDropHandle::new(background::spawn(pump(inputs, session.input)));
    futures_util::stream::unfold(Some((session.output, pump)), forward)
}

/// Clamps the size to a terminal's range: an oversized value is not worth failing the session.
fn terminal_size(size: v1::TerminalSize) -> TerminalSize {
    let bounded = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
    TerminalSize { rows: bounded(size.rows), columns: bounded(size.columns) }
}

/// Forwards client input to the command until either ends. Dropping `to` without `Eof` hangs up the command,
/// which happens when the client disconnects or violates the protocol.
async fn pump(
    mut inputs: impl Stream<Item = Result<v1::ExecInput, Status>> + Unpin,
    to: mpsc::Sender<host::ExecInput>,
) {
    let mut is_open = true;
    loop {
        let message = match inputs.next().await {
            Some(Ok(message)) => message,
            // The client closed its input, but may still be reading output.
            None => {
                if is_open {
                    let _ended = to.send(host::ExecInput::Eof).await;
                }
                return to.closed().await;
            }
            Some(Err(_)) => return,
        };

        let input = match message.input {
            Some(Input::Stdin(data)) if is_open => host::ExecInput::Stdin(data),
            Some(Input::Eof(_)) if is_open => {
                is_open = false;
                host::ExecInput::Eof
            }
            Some(Input::Resize(size)) => host::ExecInput::Resize(terminal_size(size)),
            Some(Input::Signal(number)) if (1..=64).contains(&number) => host::ExecInput::Signal(number),
            // Ignore a second start, input after EOF, an invalid signal, or a newer client's message.
            _ => continue,
        };

        if to.send(input).await.is_err() {
            return;
        }
    }
}

type Session = (mpsc::Receiver<host::ExecOutput>, AbortOnDropHandle<()>);

/// Forwards the command's output to the client, ending with the exit status.
async fn forward(session: Option<Session>) -> Option<(Result<v1::ExecOutput, Fault>, Option<Session>)> {
    let (mut output, pump) = session?;
    let (message, next) = match output.recv().await {
        Some(host::ExecOutput::Stdout(data)) => (Output::Stdout(data), Some((output, pump))),
        Some(host::ExecOutput::Stderr(data)) => (Output::Stderr(data), Some((output, pump))),
        Some(host::ExecOutput::Exit(status)) => (Output::ExitStatus(status), None),
        Some(host::ExecOutput::Failed(reason)) => return Some((Err(Fault::Internal(reason)), None)),
        None => return Some((Err(Fault::Internal("the exec session was interrupted".into())), None)),
    };
    Some((Ok(v1::ExecOutput { output: Some(message) }), next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;

    #[tokio::test]
    async fn broken_input_hangs_up_and_a_session_without_an_exit_status_fails() {
        let (input, mut received) = mpsc::channel(1);
        let (command, output) = mpsc::channel(1);
        let inputs = stream::iter([Err(Status::cancelled("gone"))]);
        let outputs = relay(ExecSession { input, output }, inputs);

        assert_eq!(received.recv().await, None);
        drop(command);

        let outputs: Vec<_> = outputs.collect().await;
        assert!(matches!(outputs[..], [Err(Fault::Internal(_))]), "{outputs:?}");
    }
}
