//! The Machine service, which gives servers access to a node's instances and tasks. `remote.rs` has its client.

use crate::host::node::for_each_call;
use crate::host::{Host, LogItem, LogQuery};
use crate::public::tasks::machine::NodeTasks;
use crate::public::workloads::storage::volume_data::{to_chunks, to_reply};
use crate::stream::Reply;
use crate::{Fault, exec};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::node::absence::Contact;
use nodectl_model::ids::InstanceId;
use nodectl_pki::mesh::probe;
use nodectl_proto::v1;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// The service of one node.
#[derive(Clone)]
pub struct Machine {
    pub host: Arc<dyn Host>,
    pub(crate) tasks: NodeTasks,
}

macro_rules! serve {
    ($(#[$doc:meta])* $name:ident($request:ident) -> $reply:ident, $deadline:ident) => {
        fn $name<'this, 'future>(
            &'this self,
            request: Request<v1::$request>,
        ) -> BoxFuture<'future, Result<Response<v1::$reply>, Status>>
        where
            'this: 'future,
        {
            Box::pin(async move {
                let reply = self.host.node(None).$name(request.into_inner()).await;
                Ok(Response::new(reply.map_err(Fault::from)?))
            })
        }
    };
}

#[nodectl_macros::async_impl]
impl v1::machine_server::Machine for Machine {
    type LogStream = Reply<v1::LogPiece>;
    type ExecStream = Reply<v1::ExecOutput>;
    type ExportVolumeStream = Reply<v1::ArchiveChunk>;
    type ExportLiveVolumesStream = Reply<v1::ArchiveChunk>;
    type RunTaskStream = Reply<v1::TaskEvent>;
    type TaskLogStream = Reply<v1::TaskEvent>;

    for_each_call!(serve);

    async fn run_task(
        &self,
        request: Request<Streaming<v1::DelegatedInput>>,
    ) -> Result<Response<Self::RunTaskStream>, Status> {
        self.tasks.accept_task(request.into_inner()).await.map(Response::new)
    }

    async fn task_log(
        &self,
        request: Request<v1::TaskRequest>,
    ) -> Result<Response<Self::TaskLogStream>, Status> {
        Ok(Response::new(self.tasks.read_task_log(request.into_inner()).await?))
    }

    async fn sweep_tasks(
        &self,
        request: Request<v1::SweepTasksRequest>,
    ) -> Result<Response<v1::SweepTasksReply>, Status> {
        Ok(Response::new(self.tasks.sweep(request.into_inner()).await?))
    }

    async fn export_volume(
        &self,
        request: Request<v1::VolumeRecord>,
    ) -> Result<Response<Self::ExportVolumeStream>, Status> {
        let volume = VolumeRecord::try_from(request.into_inner())
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        Ok(Response::new(to_reply(self.host.export_volume(&volume).await.map_err(Fault::from)?)))
    }

    async fn export_live_volumes(
        &self,
        request: Request<v1::LiveVolumesRequest>,
    ) -> Result<Response<Self::ExportLiveVolumesStream>, Status> {
        let chunks = self.host.node(None).export_live_volumes(request.into_inner()).await;
        Ok(Response::new(to_reply(chunks.map_err(Fault::from)?)))
    }

    async fn stage_volume(
        &self,
        request: Request<Streaming<v1::StageVolumeRequest>>,
    ) -> Result<Response<v1::Nothing>, Status> {
        let mut messages = request.into_inner();
        let volume = messages.message().await?.and_then(|first| first.volume).unwrap_or_default();
        let volume = VolumeRecord::try_from(volume).map_err(|error| Fault::Invalid(error.to_string()))?;
        self.host
            .stage_volume(&volume, to_chunks(messages, |message| message.data))
            .await
            .map_err(Fault::from)?;
        Ok(Response::new(v1::Nothing {}))
    }

    async fn probe_port(
        &self,
        request: Request<v1::ProbePortRequest>,
    ) -> Result<Response<v1::ProbePortReply>, Status> {
        let v1::ProbePortRequest { addresses, timeout_ms, repeats } = request.into_inner();
        let timeout = std::time::Duration::from_millis(timeout_ms.into());
        if !repeats {
            let is_open = probe::is_open(&addresses, timeout).await;
            return Ok(Response::new(v1::ProbePortReply { is_open, is_closed: false }));
        }

        let contact = probe::contact(&addresses, timeout).await;
        let (is_open, is_closed) = (contact == Contact::Accepted, contact == Contact::Failed);
        Ok(Response::new(v1::ProbePortReply { is_open, is_closed }))
    }

    async fn try_release(
        &self,
        request: Request<v1::TryReleaseRequest>,
    ) -> Result<Response<v1::TryReleaseReply>, Status> {
        Ok(Response::new(self.tasks.try_release(request.into_inner()).await?))
    }

    async fn log(&self, request: Request<v1::LogRequest>) -> Result<Response<Self::LogStream>, Status> {
        let message = request.into_inner();
        let query = LogQuery {
            tail: message.tail,
            since_unix_nanos: message.since_unix_nanos,
            follow: message.follow,
            earlier_attempts: message.earlier_attempts,
            sidecar: message.sidecar,
        };
        let log = self.host.log(InstanceId(message.instance), query).await.map_err(Fault::from)?;
        let pieces = log.map(|item| item.map(piece).map_err(|error| Status::from(Fault::from(error))));
        Ok(Response::new(Box::pin(pieces)))
    }

    async fn exec(
        &self,
        request: Request<Streaming<v1::MachineExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        use v1::machine_exec_input::Input;
        let mut inputs = request.into_inner();
        let Some(v1::MachineExecInput { input: Some(Input::Start(start)) }) = inputs.message().await? else {
            return Err(Fault::Invalid("the first exec message must be a start request".into()).into());
        };
        let request = exec::request(InstanceId(start.instance), start.what.unwrap_or_default());
        let session = self.host.exec(request).await.map_err(Fault::from)?;

        // Unlike a client, a node ends its stream only to hang up the command.
        let hang_up = futures_util::stream::iter([Err(Status::cancelled("the caller hung up"))]);
        let inputs = inputs.map(|message| message.map(client_input)).chain(hang_up);
        let outputs = exec::relay(session, inputs).map(|output| output.map_err(Status::from));
        Ok(Response::new(Box::pin(outputs)))
    }
}

/// A node's message in the form that a client sends.
fn client_input(message: v1::MachineExecInput) -> v1::ExecInput {
    use v1::exec_input::Input as Client;
    use v1::machine_exec_input::Input;

    let input = match message.input {
        Some(Input::Stdin(data)) => Some(Client::Stdin(data)),
        Some(Input::Eof(_)) => Some(Client::Eof(v1::ExecEof {})),
        Some(Input::Resize(size)) => Some(Client::Resize(size)),
        Some(Input::Signal(number)) => Some(Client::Signal(number)),
        Some(Input::Start(_)) | None => None,
    };
    v1::ExecInput { input }
}

fn piece(item: LogItem) -> v1::LogPiece {
    use v1::log_piece::Piece;

    let piece = match item {
        LogItem::CaughtUp => Piece::CaughtUp(v1::Nothing {}),
        LogItem::Line(line) => Piece::Line(v1::MachineLogLine {
            at_unix_nanos: line.at_unix_nanos,
            stream: line.stream,
            line: line.line,
            is_partial: line.is_partial,
            attempt: line.attempt,
        }),
    };

    v1::LogPiece { piece: Some(piece) }
}
