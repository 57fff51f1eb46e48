//! The client of another node's Machine and NodeDisks services.

use crate::MESSAGE_BYTES_MAX;
use crate::host::node::for_each_call;
use crate::host::{
    ExecInput, ExecOutput, ExecRequest, ExecSession, HostError, LogItem, LogLine, LogQuery, LogStream,
    NodeCalls,
};
use crate::public::workloads::storage::volume_data::to_chunks;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use nodectl_base::background;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_pki::mesh::Dialer;
use nodectl_proto::backup::pipe::{self, Chunks};
use nodectl_proto::{EXIT_STATUS_KEY, v1};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use v1::machine_client::MachineClient;
use v1::node_disks_client::NodeDisksClient;

/// The instances of another node.
#[derive(Clone)]
pub struct Remote {
    dialer: Dialer,
    node: NodeId,
    client: MachineClient<Channel>,
    disks: NodeDisksClient<Channel>,
    /// The node's display name.
    name: String,
}

/// Limits how long an unresponsive node can block a caller.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// For a call that takes as long as its work does.
const CALLERS_DEADLINE: Duration = Duration::MAX;
/// A node that takes longer finishes its measurement, and has it ready for the next request.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(8);

impl Remote {
    pub fn new(dialer: Dialer, node: NodeId, name: String) -> Self {
        let channel = dialer.channel(node);
        Self {
            dialer,
            node,
            client: machine_client(channel.clone()),
            disks: NodeDisksClient::new(channel),
            name,
        }
    }

    async fn within<T>(
        &self,
        deadline: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, HostError> {
        match tokio::time::timeout(deadline, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(self.to_host_error(&status)),
            Err(_) => Err(HostError::Unable(format!("node {} does not answer", self.name))),
        }
    }

    /// Converts the node's status to the error that a local call would return.
    fn to_host_error(&self, status: &Status) -> HostError {
        let text = status.message().to_owned();
        if let Some(exit) = status.metadata().get(EXIT_STATUS_KEY)
            && let Some(exit_status) = exit.to_str().ok().and_then(|text| text.parse().ok())
        {
            return HostError::Command { text, exit_status };
        }

        match status.code() {
            Code::NotFound => HostError::NotFound(text),
            Code::InvalidArgument => HostError::Invalid(text),
            Code::FailedPrecondition => HostError::Unable(text),
            Code::ResourceExhausted => HostError::Exhausted(text),
            Code::Internal => HostError::Failed(text),
            _ => HostError::Unable(format!("node {} can't be reached", self.name)),
        }
    }
}

fn machine_client(channel: Channel) -> MachineClient<Channel> {
    MachineClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

macro_rules! send {
    ($(#[$doc:meta])* $name:ident($request:ident) -> $reply:ident, $deadline:ident) => {
        fn $name<'this, 'future>(
            &'this self,
            request: v1::$request,
        ) -> BoxFuture<'future, Result<v1::$reply, HostError>>
        where
            'this: 'future,
        {
            Box::pin(async move { self.within($deadline, self.client.clone().$name(request)).await })
        }
    };
}

#[tonic::async_trait]
impl NodeCalls for Remote {
    for_each_call!(send);

    async fn measure_disk(&self) -> Result<v1::DiskReport, HostError> {
        let mut client = self.disks.clone();
        match tokio::time::timeout(MEASURE_TIMEOUT, client.measure(v1::DiskRequest::default())).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => {
                Err(HostError::Unable(format!("the node is unreachable: {}", status.message())))
            }
            Err(_) => Err(HostError::Unable("the node did not finish measuring its disk; try again".into())),
        }
    }

    async fn copy_volume(&self, request: v1::VolumeCopyRequest) -> Result<v1::VolumeCopyReply, HostError> {
        let reply = self.disks.clone().copy_volume(request).await;
        reply.map(Response::into_inner).map_err(|status| HostError::Unable(status.message().to_owned()))
    }

    async fn export_volume(&self, volume: &VolumeRecord) -> Result<Chunks, HostError> {
        let mut client = self.client.clone();
        let chunks = self.within(ANSWER_WITHIN, client.export_volume(v1::VolumeRecord::from(volume))).await?;
        Ok(to_chunks(chunks, |chunk| chunk.data))
    }

    async fn export_live_volumes(&self, request: v1::LiveVolumesRequest) -> Result<Chunks, HostError> {
        let mut client = self.client.clone();
        let chunks = self.within(ANSWER_WITHIN, client.export_live_volumes(request)).await?;
        Ok(to_chunks(chunks, |chunk| chunk.data))
    }

    /// Has no timeout, since the duration depends on the volume's size; keepalive pings detect a dead node.
    async fn stage_volume(&self, volume: &VolumeRecord, tar: Chunks) -> Result<(), HostError> {
        let first = v1::StageVolumeRequest { volume: Some(volume.into()), ..Default::default() };
        let (data, failure) = pipe::split_error(tar);
        let messages = futures_util::stream::iter([first])
            .chain(data.map(|data| v1::StageVolumeRequest { volume: None, data }));
        let mut client = self.client.clone();
        tokio::select! {
            error = failure => Err(HostError::Unable(format!("could not read volume {}: {error}", volume.key))),
            reply = client.stage_volume(messages) => reply.map(drop).map_err(|status| self.to_host_error(&status)),
        }
    }

    async fn log(&self, instance: InstanceId, query: LogQuery) -> Result<LogStream, HostError> {
        let mut client = machine_client(self.dialer.log_channel(self.node));
        let request = v1::LogRequest {
            instance: instance.0,
            tail: query.tail,
            since_unix_nanos: query.since_unix_nanos,
            follow: query.follow,
            earlier_attempts: query.earlier_attempts,
            sidecar: query.sidecar,
        };
        let pieces = self.within(ANSWER_WITHIN, client.log(request)).await?;
        let this = self.clone();

        Ok(Box::pin(pieces.filter_map(move |piece| {
            let item = match piece {
                Err(status) => Some(Err(this.to_host_error(&status))),
                Ok(piece) => piece.piece.map(|piece| Ok(item(piece))),
            };
            std::future::ready(item)
        })))
    }

    async fn exec(&self, request: ExecRequest) -> Result<ExecSession, HostError> {
        use v1::machine_exec_input::Input;

        let start = v1::MachineExecStart {
            instance: request.instance.0,
            what: Some(v1::ExecStart {
                sidecar: request.sidecar.unwrap_or_default(),
                command: request.command,
                terminal: request.terminal,
                size: request
                    .size
                    .map(|size| v1::TerminalSize { rows: size.rows.into(), columns: size.columns.into() }),
                env: request.env,
                user: request.user,
                working_dir: request.working_dir,
                ..Default::default()
            }),
        };

        let message = |input| v1::MachineExecInput { input: Some(input) };
        let (input_sender, said) = mpsc::channel(16);
        let _ = input_sender.send(message(Input::Start(start))).await;

        // A command that does not read its input would use up the window of a shared connection.
        let mut client = machine_client(self.dialer.fresh(self.node));
        let stream = tokio_stream::wrappers::ReceiverStream::new(said);
        let mut outputs = self.within(ANSWER_WITHIN, client.exec(stream)).await?;

        let (input, mut inputs) = mpsc::channel::<ExecInput>(16);
        let (sender, output) = mpsc::channel(16);
        let name = self.clone();
        let send_input = async move {
            // The inputs end when the caller disconnects, which ends the call.
            while let Some(input) = inputs.recv().await {
                let wire = match input {
                    ExecInput::Stdin(data) => Input::Stdin(data),
                    ExecInput::Eof => Input::Eof(v1::Nothing {}),
                    ExecInput::Resize(size) => Input::Resize(v1::TerminalSize {
                        rows: size.rows.into(),
                        columns: size.columns.into(),
                    }),
                    ExecInput::Signal(number) => Input::Signal(number),
                };
                // If the node has stopped reading, its output says why.
                let _ = input_sender.send(message(wire)).await;
            }
        };
        let receive_output = async move {
            use v1::exec_output::Output;
            loop {
                let said = match outputs.message().await {
                    Ok(Some(v1::ExecOutput { output })) => match output {
                        Some(Output::Stdout(data)) => ExecOutput::Stdout(data),
                        Some(Output::Stderr(data)) => ExecOutput::Stderr(data),
                        Some(Output::ExitStatus(status)) => ExecOutput::Exit(status),
                        None => continue,
                    },
                    Ok(None) => return,
                    Err(status) => ExecOutput::Failed(name.to_host_error(&status).to_string()),
                };
                let over = matches!(said, ExecOutput::Exit(_) | ExecOutput::Failed(_));
                if sender.send(said).await.is_err() || over {
                    return;
                }
            }
        };

        // Neither direction waits for the other: a command may read more only after it has written.
        background::spawn(async move {
            tokio::select! {
                () = send_input => {}
                () = receive_output => {}
            }
        });

        Ok(ExecSession { input, output })
    }
}

fn item(piece: v1::log_piece::Piece) -> LogItem {
    use v1::log_piece::Piece;

    match piece {
        Piece::CaughtUp(_) => LogItem::CaughtUp,
        Piece::Line(line) => LogItem::Line(LogLine {
            at_unix_nanos: line.at_unix_nanos,
            stream: line.stream,
            line: line.line,
            is_partial: line.is_partial,
            attempt: line.attempt,
        }),
    }
}
