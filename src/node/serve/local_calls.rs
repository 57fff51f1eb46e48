//! Answers the calls that a server makes to this node: about its proxy, volumes, instances and logs.

use super::local_host::LocalHost;
use crate::logs::earlier::EarlierLines;
use bytes::Bytes;
use nodectl_agent::containers;
use nodectl_api::{ExecRequest, ExecSession, HostError, LogItem, LogLine, LogQuery, LogStream, NodeCalls};
use nodectl_base::background;
use nodectl_model::app::front_page::FrontPage;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::ids::{AppKey, AppName, InstanceId, TenantName};
use nodectl_model::time::Timestamp;
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proto::v1;
use nodectl_runtime::{ExecSpec, logs};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::mpsc;

/// Poll interval for a followed log, short enough to go unnoticed.
const LOOK_EVERY: Duration = Duration::from_millis(100);

#[nodectl_macros::async_impl]
impl NodeCalls for LocalHost {
    async fn access_log(&self, query: v1::NodeAccessLogRequest) -> Result<v1::NodeAccessLogReply, HostError> {
        let v1::NodeAccessLogRequest { tenant, app, process, after_unix_nanos } = query;
        let query = nodectl_proxy::AccessQuery { request: 0, tenant, app, process, after_unix_nanos };
        let page =
            self.supervisor.access_log(query).await.map_err(|error| HostError::Unable(error.to_string()))?;

        let entries = page.entries.into_iter().map(|entry| v1::AccessLogEntry {
            at_unix_nanos: entry.at_unix_nanos,
            node: String::new(),
            json: entry.json,
        });
        Ok(v1::NodeAccessLogReply { entries: entries.collect(), until_unix_nanos: page.until_unix_nanos })
    }

    async fn await_proxy(&self, request: v1::AwaitProxyRequest) -> Result<v1::AwaitProxyReply, HostError> {
        self.proxy_progress.wait_for_change(request.routes_index).await;

        let mut ingress = self.ingress.clone();
        let published = ingress.wait_for(|status| status.controls_version >= request.controls_version);
        published.await.map(drop).map_err(|_| HostError::Unable("the node is stopping".into()))?;
        // Each worker of the proxy takes its messages in order, so its reply confirms the configuration.
        let reply = self.supervisor.access_log(nodectl_proxy::AccessQuery::default()).await;
        reply.map(|_| v1::AwaitProxyReply {}).map_err(|error| HostError::Unable(error.to_string()))
    }

    async fn check_host_port(&self, request: v1::HostPortRequest) -> Result<v1::HostPortReply, HostError> {
        let reply =
            nodectl_controller::outside::check_host_port(request.address.parse().map_err(invalid)?).await;
        reply.map_err(|error| HostError::Unable(format!("could not list the node's own ports: {error}")))
    }

    async fn discard_staged_volume(&self, volume: v1::VolumeRecord) -> Result<v1::Nothing, HostError> {
        let volume = volume_record(Some(volume))?;
        crate::storage::transfer::discard_staged(self.containers.volumes().clone(), &volume).await?;
        Ok(v1::Nothing {})
    }

    async fn find_volume_write(
        &self,
        request: v1::VolumeWriteRequest,
    ) -> Result<v1::VolumeWriteReply, HostError> {
        let volumes = self.containers.volumes().clone();
        let record = volume_record(request.volume)?;
        let since = Timestamp::from_unix_ms(request.since_ms);

        let search = move || crate::storage::writes::is_written(&volumes, &record, since);
        Ok(v1::VolumeWriteReply { is_written: background::blocking(search, HostError::Failed).await? })
    }

    async fn kept_logs(&self, request: v1::KeptLogsRequest) -> Result<v1::KeptLogsReply, HostError> {
        let (tenant, app) = request.app.split_once('/').unwrap_or(("default", &request.app));
        let app = AppKey {
            tenant: TenantName::new(tenant).map_err(invalid)?,
            app: AppName::new(app).map_err(invalid)?,
        };

        let sources = logs::sources(&self.data_dir, &app.dotted()).into_iter();
        let logs =
            sources.map(|it| v1::KeptLog { instance: it.instance, process: it.process, slot: it.slot });
        Ok(v1::KeptLogsReply { logs: logs.collect() })
    }

    async fn metrics(&self, _: v1::MachineMetricsRequest) -> Result<v1::MachineMetricsReply, HostError> {
        let page = crate::metrics::page::page(
            self.node,
            &self.state_source,
            &self.containers,
            &self.supervisor,
            self.started,
            &self.data_dir,
        );
        Ok(v1::MachineMetricsReply { text: page.await })
    }

    async fn request_page(&self, request: v1::PageRequest) -> Result<v1::PageReply, HostError> {
        let page = request.page.ok_or_else(|| invalid("the request names no page"))?;
        let page = FrontPage { headers: request.headers, ..FrontPage::from(page) };
        let assignment =
            self.state_source.assignment(self.node, InstanceId(request.instance)).ok_or_else(stopped)?;
        self.containers.sample_page(&assignment, &page).await.map(Into::into).ok_or_else(stopped)
    }

    async fn run_uptests(&self, request: v1::NodeUptestRequest) -> Result<v1::NodeUptestReply, HostError> {
        let assignment =
            self.state_source.assignment(self.node, InstanceId(request.instance)).ok_or_else(stopped)?;
        let results = self.containers.run_uptests(&assignment, containers::OnFailure::Continue).await;
        Ok(v1::NodeUptestReply {
            results: results.ok_or_else(stopped)?.into_iter().map(Into::into).collect(),
        })
    }

    async fn scan_layer(&self, request: v1::ScanLayerRequest) -> Result<v1::LayerFiles, HostError> {
        Ok((&self.containers.scan_layer(InstanceId(request.instance)).await).into())
    }

    async fn volume_usage(&self, request: v1::VolumeUsageRequest) -> Result<v1::VolumeUsageReply, HostError> {
        let volumes = self.containers.volumes().clone();
        let record = volume_record(request.volume)?;
        if let Some(required) = request.required {
            self.budget.make_room_for_restore().await;
            crate::storage::transfer::check_space(&volumes, required.bytes, required.files)?;
            return Ok(v1::VolumeUsageReply::default());
        }

        let measure = move || -> Result<_, HostError> {
            let content = crate::storage::transfer::locate_volume(&volumes, &record)?;
            Ok(content.map(|content| nodectl_runtime::volumes::Usage::of(&content)))
        };
        let usage = background::blocking(measure, HostError::Failed).await?;
        Ok(v1::VolumeUsageReply {
            usage: usage.map(|usage| v1::VolumeUsage { bytes: usage.bytes, files: usage.files }),
        })
    }

    async fn measure_disk(&self) -> Result<v1::DiskReport, HostError> {
        let budget = self.budget.clone();
        let charges = self.containers.disk_status().charges.into_values().collect();
        let report = tokio::task::spawn_blocking(move || budget.report(charges)).await;
        let report = report.unwrap_or_else(|panic| Err(panic.into()));
        report.map_err(|error| HostError::Failed(format!("could not measure the disk: {error:#}")))
    }

    async fn copy_volume(&self, request: v1::VolumeCopyRequest) -> Result<v1::VolumeCopyReply, HostError> {
        if request.standby.is_some() {
            return self.standbys.handle(self.containers.clone(), request).await;
        }
        self.moves.handle(self.containers.volumes().clone(), request).await
    }

    async fn export_volume(&self, volume: &VolumeRecord) -> Result<Chunks, HostError> {
        crate::storage::transfer::export_volume(self.containers.volumes(), volume)
    }

    async fn export_live_volumes(&self, request: v1::LiveVolumesRequest) -> Result<Chunks, HostError> {
        crate::storage::jobs::export_live_volumes(&self.containers, request)
    }

    async fn stage_volume(&self, volume: &VolumeRecord, tar: Chunks) -> Result<(), HostError> {
        self.budget.make_room_for_restore().await;
        crate::storage::transfer::stage_volume(self.containers.volumes().clone(), volume.clone(), tar).await
    }

    async fn log(&self, instance: InstanceId, query: LogQuery) -> Result<LogStream, HostError> {
        let data_dir = self.data_dir.clone();
        let state_source = self.state_source.clone();
        // A follower wants the present, not days of history first.
        let assignment = state_source.assignment(self.node, instance).filter(|_| !query.follow);
        let earlier = assignment.map(|assignment| EarlierLines { archive: self.logs.clone(), assignment });
        // Bounds the lines buffered for a slow reader.
        let (sender, receiver) = mpsc::channel(256);
        background::spawn(async move {
            let is_gone = || state_source.is_gone(instance);
            send_log(&data_dir, instance, &query, earlier, &sender, is_gone).await;
        });
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver)))
    }

    async fn exec(&self, request: ExecRequest) -> Result<ExecSession, HostError> {
        let Some(exec) = self.containers.begin_exec(request.instance, request.sidecar.as_deref()) else {
            let subject = if request.sidecar.is_some() { "sidecar" } else { "instance" };
            return Err(HostError::Unable(format!("the {subject} is not running: see `nodectl status`")));
        };

        let size = request.size.map_or((24, 80), |size| (size.rows, size.columns));
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        let spec = ExecSpec {
            command: request.command,
            env: request.env.into_iter().collect(),
            user: some(request.user),
            cwd: some(request.working_dir),
            terminal: request.terminal.then_some(size),
        };
        let session = exec.container().exec(spec).await.map_err(|error| match error {
            nodectl_runtime::Error::Command { exit_status, .. } => {
                HostError::Command { text: error.to_string(), exit_status }
            }
            other => HostError::Invalid(crate::network::bridge::chain(other)),
        })?;
        Ok(super::exec::converse(session, exec, request.terminal))
    }
}

fn volume_record(volume: Option<v1::VolumeRecord>) -> Result<VolumeRecord, HostError> {
    VolumeRecord::try_from(volume.unwrap_or_default()).map_err(invalid)
}

fn invalid(problem: impl std::fmt::Display) -> HostError {
    HostError::Invalid(problem.to_string())
}

fn stopped() -> HostError {
    HostError::Unable("the instance is not running".into())
}

/// Sends the matching log lines. With `follow`, continues until the instance or the client is gone.
async fn send_log(
    data_dir: &std::path::Path,
    instance: InstanceId,
    query: &LogQuery,
    earlier: Option<EarlierLines>,
    sender: &mpsc::Sender<Result<LogItem, HostError>>,
    is_gone: impl Fn() -> bool,
) {
    let mut reader = match &query.sidecar {
        Some(sidecar) => logs::reader::Reader::of_sidecar(data_dir, instance.0, sidecar),
        None => logs::reader::Reader::of_instance(data_dir, instance.0, query.earlier_attempts),
    };
    let wanted = logs::reader::Query {
        tail: query.tail.and_then(|tail| usize::try_from(tail).ok()),
        since: query.since_unix_nanos.map(|nanos| UNIX_EPOCH + Duration::from_nanos(nanos)),
    };
    let mut entries = reader.begin(wanted);
    let oldest = entries.iter().min_by_key(|entry| entry.time).cloned().map(line);
    if let Some((earlier, first)) = earlier.zip(oldest) {
        Box::pin(earlier.send(query, &first, entries.len(), sender)).await;
    }

    let mut caught_up = false;
    loop {
        let quiet = entries.is_empty();
        for entry in entries {
            if sender.send(Ok(LogItem::Line(line(entry)))).await.is_err() {
                return;
            }
        }

        if !query.follow {
            return;
        }

        if !caught_up {
            caught_up = true;
            if sender.send(Ok(LogItem::CaughtUp)).await.is_err() {
                return;
            }
        }

        if quiet && is_gone() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = sender.closed() => return,
        }
        entries = reader.read_on();
    }
}

fn line(entry: logs::format::Entry) -> LogLine {
    let since = entry.time.duration_since(UNIX_EPOCH).unwrap_or_default();
    LogLine {
        at_unix_nanos: u64::try_from(since.as_nanos()).unwrap_or(u64::MAX),
        stream: match entry.stream {
            logs::format::Stream::Stdout => 1,
            logs::format::Stream::Stderr => 2,
        },
        line: Bytes::from(entry.text),
        is_partial: entry.partial,
        attempt: entry.attempt,
    }
}
