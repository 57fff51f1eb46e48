//! Calls about a volume or an instance, in the model's types. Each goes to the node that has it.

use super::{
    ExecRequest, ExecSession, Host, HostError, LogQuery, LogSource, LogStream, NodeHandle, VolumeUsage,
};
use nodectl_model::app::front_page::{FrontPage, PageReply};
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::layer_files::LayerFiles;
use nodectl_model::ids::{AppKey, InstanceId, ProcessName};
use nodectl_model::time::Timestamp;
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proto::v1;

impl dyn Host {
    /// A volume's disk usage; `None` if it was never mounted, and [`HostError::NotFound`] if its data is missing.
    /// The volume may be in the trash.
    pub async fn volume_usage(&self, volume: &VolumeRecord) -> Result<Option<VolumeUsage>, HostError> {
        let request = v1::VolumeUsageRequest { volume: Some(volume.into()), required: None };
        Ok(self.node(Some(volume.node)).volume_usage(request).await?.usage)
    }

    /// Fails with [`HostError::Exhausted`] if the volume's node has no space for a copy of that size.
    pub async fn check_volume_space(
        &self,
        volume: &VolumeRecord,
        required: VolumeUsage,
    ) -> Result<(), HostError> {
        let request = v1::VolumeUsageRequest { volume: Some(volume.into()), required: Some(required) };
        self.node(Some(volume.node)).volume_usage(request).await.map(drop)
    }

    pub async fn is_volume_written(
        &self,
        volume: &VolumeRecord,
        since: Timestamp,
    ) -> Result<bool, HostError> {
        let request = v1::VolumeWriteRequest { volume: Some(volume.into()), since_ms: since.unix_ms };
        Ok(self.node(Some(volume.node)).find_volume_write(request).await?.is_written)
    }

    pub async fn export_volume(&self, volume: &VolumeRecord) -> Result<Chunks, HostError> {
        self.node(Some(volume.node)).export_volume(volume).await
    }

    pub async fn stage_volume(&self, volume: &VolumeRecord, tar: Chunks) -> Result<(), HostError> {
        self.node(Some(volume.node)).stage_volume(volume, tar).await
    }

    pub async fn discard_staged_volume(&self, volume: &VolumeRecord) -> Result<(), HostError> {
        self.node(Some(volume.node)).discard_staged_volume(volume.into()).await.map(drop)
    }

    pub async fn request_page(&self, instance: InstanceId, page: &FrontPage) -> Result<PageReply, HostError> {
        let request =
            v1::PageRequest { instance: instance.0, page: Some(page.into()), headers: page.headers.clone() };
        let reply = self.node_with(instance).request_page(request).await?;
        PageReply::try_from(reply).map_err(|error| HostError::Unable(error.to_string()))
    }

    pub async fn scan_layer(&self, instance: InstanceId) -> Result<LayerFiles, HostError> {
        let request = v1::ScanLayerRequest { instance: instance.0 };
        self.node_with(instance).scan_layer(request).await.map(Into::into)
    }

    pub async fn run_uptests(&self, instance: InstanceId) -> Result<Vec<UptestResult>, HostError> {
        let reply =
            self.node_with(instance).run_uptests(v1::NodeUptestRequest { instance: instance.0 }).await?;
        Ok(reply.results.into_iter().map(Into::into).collect())
    }

    pub async fn log(&self, instance: InstanceId, query: LogQuery) -> Result<LogStream, HostError> {
        self.node_with(instance).log(instance, query).await
    }

    pub async fn exec(&self, request: ExecRequest) -> Result<ExecSession, HostError> {
        self.node_with(request.instance).exec(request).await
    }

    fn node_with(&self, instance: InstanceId) -> NodeHandle<'_> {
        self.node(self.node_of(instance))
    }
}

impl NodeHandle<'_> {
    /// The app's instances whose logs are on the node.
    pub async fn log_sources(&self, app: &AppKey) -> Result<Vec<LogSource>, HostError> {
        let reply = self.kept_logs(v1::KeptLogsRequest { app: app.qualified() }).await?;
        let source = |log: v1::KeptLog| {
            let process = ProcessName::new(&log.process).ok()?;
            Some(LogSource { instance: InstanceId(log.instance), process, slot: log.slot })
        };
        Ok(reply.logs.into_iter().filter_map(source).collect())
    }
}
