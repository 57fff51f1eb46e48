//! The Machine service, which gives servers access to a node's instances and tasks, and its client.

use crate::host::{
    ExecInput, ExecOutput, ExecRequest, ExecSession, Host, HostError, LogItem, LogLine, LogQuery, LogSource,
    LogStream, VolumeUsage,
};
use crate::public::tasks::machine::NodeTasks;
use crate::public::workloads::storage::volume_data::{to_chunks, to_reply};
use crate::stream::Reply;
use crate::{Fault, MESSAGE_BYTES_MAX, exec};
use futures_util::StreamExt;
use nodectl_base::background;
use nodectl_model::app::front_page::{FrontPage, PageReply};
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::layer_files::LayerFiles;
use nodectl_model::cluster::node::absence::Contact;
use nodectl_model::ids::{AppKey, AppName, InstanceId, ProcessName, TenantName};
use nodectl_model::time::Timestamp;
use nodectl_pki::mesh::probe;
use nodectl_proto::backup::pipe::{self, Chunks};
use nodectl_proto::{EXIT_STATUS_KEY, v1};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use v1::machine_client::MachineClient;

/// The service of one node.
#[derive(Clone)]
pub struct Machine {
    pub host: Arc<dyn Host>,
    pub(crate) tasks: NodeTasks,
}

#[nodectl_macros::async_impl]
impl v1::machine_server::Machine for Machine {
    type LogStream = Reply<v1::LogPiece>;
    type ExecStream = Reply<v1::ExecOutput>;
    type ExportVolumeStream = Reply<v1::ArchiveChunk>;
    type ExportLiveVolumesStream = Reply<v1::ArchiveChunk>;
    type RunTaskStream = Reply<v1::TaskEvent>;
    type TaskLogStream = Reply<v1::TaskEvent>;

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
        let request = request.into_inner();
        let first = VolumeRecord::try_from(request.volumes.first().cloned().unwrap_or_default());
        let node = first.map_err(|error| Fault::Invalid(error.to_string()))?.node;
        Ok(Response::new(to_reply(self.host.export_live_volumes(node, request).await.map_err(Fault::from)?)))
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

    async fn discard_staged_volume(
        &self,
        request: Request<v1::VolumeRecord>,
    ) -> Result<Response<v1::Nothing>, Status> {
        let volume = VolumeRecord::try_from(request.into_inner())
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        self.host.discard_staged_volume(&volume).await.map_err(Fault::from)?;
        Ok(Response::new(v1::Nothing {}))
    }

    async fn check_host_port(
        &self,
        request: Request<v1::HostPortRequest>,
    ) -> Result<Response<v1::HostPortReply>, Status> {
        let address =
            request.get_ref().address.parse().map_err(|_| Fault::Invalid("invalid address".into()))?;
        Ok(Response::new(nodectl_controller::outside::check_host_port(address).await?))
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

    async fn request_page(
        &self,
        request: Request<v1::PageRequest>,
    ) -> Result<Response<v1::PageReply>, Status> {
        let v1::PageRequest { instance, page } = request.into_inner();
        let page = FrontPage::from(page.ok_or_else(|| Fault::Invalid("the request names no page".into()))?);
        let reply = self.host.request_page(InstanceId(instance), &page).await.map_err(Fault::from)?;
        Ok(Response::new(reply.into()))
    }

    async fn try_release(
        &self,
        request: Request<v1::TryReleaseRequest>,
    ) -> Result<Response<v1::TryReleaseReply>, Status> {
        Ok(Response::new(self.tasks.try_release(request.into_inner()).await?))
    }

    async fn find_volume_write(
        &self,
        request: Request<v1::VolumeWriteRequest>,
    ) -> Result<Response<v1::VolumeWriteReply>, Status> {
        let v1::VolumeWriteRequest { volume, since_ms } = request.into_inner();
        let volume = VolumeRecord::try_from(volume.unwrap_or_default())
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        let since = Timestamp::from_unix_ms(since_ms);
        let is_written = self.host.is_volume_written(&volume, since).await.map_err(Fault::from)?;
        Ok(Response::new(v1::VolumeWriteReply { is_written }))
    }

    async fn scan_layer(
        &self,
        request: Request<v1::ScanLayerRequest>,
    ) -> Result<Response<v1::LayerFiles>, Status> {
        let files =
            self.host.scan_layer(InstanceId(request.get_ref().instance)).await.map_err(Fault::from)?;
        Ok(Response::new((&files).into()))
    }

    async fn run_uptests(
        &self,
        request: Request<v1::NodeUptestRequest>,
    ) -> Result<Response<v1::NodeUptestReply>, Status> {
        let results =
            self.host.run_uptests(InstanceId(request.get_ref().instance)).await.map_err(Fault::from)?;
        Ok(Response::new(v1::NodeUptestReply { results: results.into_iter().map(Into::into).collect() }))
    }

    async fn kept_logs(
        &self,
        request: Request<v1::KeptLogsRequest>,
    ) -> Result<Response<v1::KeptLogsReply>, Status> {
        let name = request.get_ref().app.as_str();
        let (tenant, app) = name.split_once('/').unwrap_or(("default", name));
        let key = TenantName::new(tenant).and_then(|tenant| Ok(AppKey { tenant, app: AppName::new(app)? }));
        let key = key.map_err(|e| Fault::Invalid(e.to_string()))?;
        let kept = self.host.kept_logs(&key).await.map_err(Fault::from)?;
        let logs = kept.into_iter().map(|log| v1::KeptLog {
            instance: log.instance.0,
            process: log.process.to_string(),
            slot: log.slot,
        });
        Ok(Response::new(v1::KeptLogsReply { logs: logs.collect() }))
    }

    async fn volume_usage(
        &self,
        request: Request<v1::VolumeUsageRequest>,
    ) -> Result<Response<v1::VolumeUsageReply>, Status> {
        let required = request.get_ref().required;
        let record = request.into_inner().volume.unwrap_or_default();
        let record = VolumeRecord::try_from(record).map_err(|e| Fault::Invalid(e.to_string()))?;
        if let Some(v1::VolumeUsage { bytes, files }) = required {
            self.host.check_volume_space(&record, VolumeUsage { bytes, files }).await.map_err(Fault::from)?;
            return Ok(Response::new(v1::VolumeUsageReply::default()));
        }

        let usage = self.host.volume_usage(&record).await.map_err(Fault::from)?;
        let usage = usage.map(|usage| v1::VolumeUsage { bytes: usage.bytes, files: usage.files });
        Ok(Response::new(v1::VolumeUsageReply { usage }))
    }

    async fn access_log(
        &self,
        request: Request<v1::NodeAccessLogRequest>,
    ) -> Result<Response<v1::NodeAccessLogReply>, Status> {
        Ok(Response::new(self.host.access_log(None, request.into_inner()).await.map_err(Fault::from)?))
    }

    async fn await_proxy(
        &self,
        request: Request<v1::AwaitProxyRequest>,
    ) -> Result<Response<v1::AwaitProxyReply>, Status> {
        self.host.await_proxy(None, request.into_inner()).await.map_err(Fault::from)?;
        Ok(Response::new(v1::AwaitProxyReply {}))
    }

    async fn metrics(
        &self,
        _: Request<v1::MachineMetricsRequest>,
    ) -> Result<Response<v1::MachineMetricsReply>, Status> {
        let text = self.host.metrics(None).await.map_err(Fault::from)?;
        Ok(Response::new(v1::MachineMetricsReply { text }))
    }

    async fn log(&self, request: Request<v1::LogRequest>) -> Result<Response<Self::LogStream>, Status> {
        let message = request.into_inner();
        let query = LogQuery {
            tail: message.tail,
            since_unix_nanos: message.since_unix_nanos,
            follow: message.follow,
            earlier_attempts: message.earlier_attempts,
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

/// The instances of another node.
#[derive(Clone)]
pub struct Remote {
    client: MachineClient<Channel>,
    /// The node's display name.
    name: String,
}

/// Limits how long an unresponsive node can block a caller.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

impl Remote {
    pub fn new(channel: Channel, name: String) -> Self {
        let client = MachineClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { client, name }
    }

    /// # Errors
    /// The node returned an error or is unreachable.
    pub async fn kept_logs(&self, app: &AppKey) -> Result<Vec<LogSource>, HostError> {
        let mut client = self.client.clone();
        let call = client.kept_logs(v1::KeptLogsRequest { app: app.qualified() });
        let reply = self.within(call).await?;
        let source = |log: v1::KeptLog| {
            let process = ProcessName::new(&log.process).ok()?;
            Some(LogSource { instance: InstanceId(log.instance), process, slot: log.slot })
        };
        Ok(reply.logs.into_iter().filter_map(source).collect())
    }

    /// # Errors
    /// The node returned an error or is unreachable.
    pub async fn volume_usage(&self, volume: &VolumeRecord) -> Result<Option<VolumeUsage>, HostError> {
        let mut client = self.client.clone();
        let call =
            client.volume_usage(v1::VolumeUsageRequest { volume: Some(volume.into()), required: None });
        let reply = self.within(call).await?;
        Ok(reply.usage.map(|usage| VolumeUsage { bytes: usage.bytes, files: usage.files }))
    }

    pub async fn check_volume_space(
        &self,
        volume: &VolumeRecord,
        required: VolumeUsage,
    ) -> Result<(), HostError> {
        let required = Some(v1::VolumeUsage { bytes: required.bytes, files: required.files });
        let request = v1::VolumeUsageRequest { volume: Some(volume.into()), required };
        self.within(self.client.clone().volume_usage(request)).await.map(drop)
    }

    pub async fn await_proxy(&self, request: v1::AwaitProxyRequest) -> Result<(), HostError> {
        self.within(self.client.clone().await_proxy(request)).await.map(drop)
    }

    pub async fn check_host_port(
        &self,
        address: std::net::SocketAddr,
    ) -> Result<v1::HostPortReply, HostError> {
        let request = v1::HostPortRequest { address: address.to_string() };
        self.within(self.client.clone().check_host_port(request)).await
    }

    /// The caller sets the deadline.
    pub async fn request_page(&self, instance: InstanceId, page: &FrontPage) -> Result<PageReply, HostError> {
        let request = v1::PageRequest { instance: instance.0, page: Some(page.into()) };
        let reply = self.client.clone().request_page(request).await;
        let reply = reply.map_err(|status| self.to_host_error(&status))?.into_inner();
        PageReply::try_from(reply).map_err(|error| HostError::Unable(error.to_string()))
    }

    /// The caller sets the deadline.
    pub async fn is_volume_written(
        &self,
        volume: &VolumeRecord,
        since: Timestamp,
    ) -> Result<bool, HostError> {
        let request = v1::VolumeWriteRequest { volume: Some(volume.into()), since_ms: since.unix_ms };
        let reply = self.client.clone().find_volume_write(request).await;
        Ok(reply.map_err(|status| self.to_host_error(&status))?.into_inner().is_written)
    }

    pub async fn scan_layer(&self, instance: InstanceId) -> Result<LayerFiles, HostError> {
        let request = v1::ScanLayerRequest { instance: instance.0 };
        self.within(self.client.clone().scan_layer(request)).await.map(Into::into)
    }

    /// Takes as long as the tests do, so the caller sets the deadline.
    pub async fn run_uptests(&self, instance: InstanceId) -> Result<Vec<UptestResult>, HostError> {
        let reply = self.client.clone().run_uptests(v1::NodeUptestRequest { instance: instance.0 }).await;
        let results = reply.map_err(|status| self.to_host_error(&status))?.into_inner().results;
        Ok(results.into_iter().map(Into::into).collect())
    }

    pub async fn export_volume(&self, volume: &VolumeRecord) -> Result<Chunks, HostError> {
        let mut client = self.client.clone();
        let chunks = self.within(client.export_volume(v1::VolumeRecord::from(volume))).await?;
        Ok(to_chunks(chunks, |chunk| chunk.data))
    }

    pub async fn export_live_volumes(&self, request: v1::LiveVolumesRequest) -> Result<Chunks, HostError> {
        let mut client = self.client.clone();
        let chunks = self.within(client.export_live_volumes(request)).await?;
        Ok(to_chunks(chunks, |chunk| chunk.data))
    }

    pub async fn discard_staged_volume(&self, volume: &VolumeRecord) -> Result<(), HostError> {
        self.within(self.client.clone().discard_staged_volume(v1::VolumeRecord::from(volume))).await.map(drop)
    }

    /// Has no timeout, since the duration depends on the volume's size; keepalive pings detect a dead node.
    pub async fn stage_volume(&self, volume: &VolumeRecord, tar: Chunks) -> Result<(), HostError> {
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

    /// # Errors
    /// The node returned an error or is unreachable.
    pub async fn access_log(
        &self,
        query: v1::NodeAccessLogRequest,
    ) -> Result<v1::NodeAccessLogReply, HostError> {
        self.within(self.client.clone().access_log(query)).await
    }

    /// # Errors
    /// The node returned an error or is unreachable.
    pub async fn metrics(&self) -> Result<String, HostError> {
        let mut client = self.client.clone();
        Ok(self.within(client.metrics(v1::MachineMetricsRequest {})).await?.text)
    }

    /// # Errors
    /// The node returned an error or is unreachable.
    pub async fn log(&self, instance: InstanceId, query: LogQuery) -> Result<LogStream, HostError> {
        let mut client = self.client.clone();
        let request = v1::LogRequest {
            instance: instance.0,
            tail: query.tail,
            since_unix_nanos: query.since_unix_nanos,
            follow: query.follow,
            earlier_attempts: query.earlier_attempts,
        };
        let pieces = self.within(client.log(request)).await?;
        let this = self.clone();

        Ok(Box::pin(pieces.filter_map(move |piece| {
            let item = match piece {
                Err(status) => Some(Err(this.to_host_error(&status))),
                Ok(piece) => piece.piece.map(|piece| Ok(item(piece))),
            };
            std::future::ready(item)
        })))
    }

    /// # Errors
    /// The node returned an error or is unreachable.
    pub async fn exec(&self, request: ExecRequest) -> Result<ExecSession, HostError> {
        use v1::machine_exec_input::Input;

        let start = v1::MachineExecStart {
            instance: request.instance.0,
            what: Some(v1::ExecStart {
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

        let mut client = self.client.clone();
        let stream = tokio_stream::wrappers::ReceiverStream::new(said);
        let mut outputs = self.within(client.exec(stream)).await?;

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

    async fn within<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, HostError> {
        match tokio::time::timeout(ANSWER_WITHIN, call).await {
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
