//! A fake host: images and logs in memory, and an exec that echoes its input.
//!
//! An "archive" is text in which each line names an image (`-` for an unnamed one). `refuse` makes the import
//! fail, and `hang` makes it wait forever.

use crate::*;
use bytes::Bytes;
use futures_util::StreamExt;
use nodectl_model::address::{NodeReply, NodeRequest};
use nodectl_model::app::front_page::{FrontPage, PageReply};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::layer_files::LayerFiles;
use nodectl_model::ids::{AppKey, Digest, InstanceId, NodeId};
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proto::v1::{self, VolumeCopyReply, VolumeCopyRequest};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;
use tokio::sync::{mpsc, watch};

#[derive(Default)]
pub struct TestHost {
    images: Mutex<BTreeMap<Digest, Image>>,
    /// Written by the tests; a follower wakes at each line.
    logs: Mutex<BTreeMap<InstanceId, watch::Sender<Vec<LogLine>>>>,
    pub kept: Mutex<Vec<LogSource>>,
    /// An instance whose node is unreachable.
    pub unreachable: Mutex<Option<InstanceId>>,
    pub collected: Mutex<Option<(BTreeSet<Digest>, bool)>>,
    /// The number of imports that have reached the host and hang there.
    pub hanging: watch::Sender<u32>,
    /// The number of exec sessions that ended by a hangup rather than by the command's exit.
    pub hung_up: watch::Sender<u32>,
    pub exec: Mutex<Option<ExecRequest>>,
    /// The log indexes whose routes the API has waited for.
    pub awaited_routes: Mutex<Vec<u64>>,
    pub awaited_proxies: Mutex<Vec<v1::AwaitProxyRequest>>,
    /// The node that this host is, once it has been told of its removal.
    pub removed: Mutex<Option<NodeId>>,
    /// No layer can be scanned.
    pub fails_scans: Mutex<bool>,
    /// The data in the writable layer of every instance.
    pub layer: Mutex<LayerFiles>,
    /// Set if the cluster may keep backups on its own disks. Counts the times that the API has asked.
    pub built_in_store: Mutex<Option<watch::Sender<u32>>>,
}

impl TestHost {
    pub fn add_image(&self, platform: &str, ports: &[&str], entrypoint: &[&str]) -> Digest {
        let strings = |items: &[&str]| items.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>();
        let image = Image {
            platform: platform.into(),
            exposed_ports: strings(ports),
            entrypoint: strings(entrypoint),
            ..Image::default()
        };
        self.add(image)
    }

    /// An image that sets one variable, given as `NAME=value`.
    pub fn add_image_with_variable(&self, variable: &str) -> Digest {
        self.add(Image { platform: "linux/amd64".into(), env: vec![variable.into()], ..Image::default() })
    }

    /// A web server whose image declares one `VOLUME`.
    pub fn add_image_with_volume(&self, path: &str) -> Digest {
        let config_json =
            serde_json::json!({ "config": { "Volumes": { path: {} } } }).to_string().into_bytes();
        let command = vec!["/server".into()];
        self.add(Image { platform: "linux/amd64".into(), command, config_json, ..Image::default() })
    }

    fn add(&self, image: Image) -> Digest {
        let digest = digest_of(format!("{image:?}").as_bytes());
        self.images.lock().expect("no panic").insert(digest.clone(), image);
        digest
    }

    pub fn platform(&self, digest: &Digest) -> String {
        self.images.lock().expect("no panic")[digest].platform.clone()
    }

    pub fn write_log(&self, instance: u64, at: u64, text: &str) {
        let line = LogLine {
            at_unix_nanos: at,
            stream: 1,
            line: Bytes::copy_from_slice(text.as_bytes()),
            is_partial: false,
            attempt: 1,
        };
        let mut logs = self.logs.lock().expect("no panic");
        logs.entry(InstanceId(instance)).or_default().send_modify(|lines| lines.push(line));
    }

    /// Simulates the instance's removal, which ends the streams that follow its log.
    pub fn end_log(&self, instance: u64) {
        self.logs.lock().expect("no panic").remove(&InstanceId(instance));
    }
}

pub fn digest_of(content: &[u8]) -> Digest {
    Digest::new(&format!("sha256:{}", hex::encode(Sha256::digest(content)))).expect("a digest")
}

#[tonic::async_trait]
impl Host for TestHost {
    fn has_built_in_store(&self) -> bool {
        let questions = self.built_in_store.lock().unwrap();
        questions.as_ref().inspect(|questions| questions.send_modify(|count| *count += 1)).is_some()
    }

    fn node(&self, _: Option<NodeId>) -> NodeHandle<'_> {
        NodeHandle::Local(self)
    }

    fn node_of(&self, _: InstanceId) -> Option<NodeId> {
        None
    }

    fn image_name(&self, written: &str) -> Result<String, String> {
        if written.contains(' ') {
            return Err(format!("{written:?} is no image name"));
        }
        Ok(if written.contains(':') { written.to_owned() } else { format!("{written}:latest") })
    }

    fn http_port(&self) -> Option<u16> {
        Some(8080)
    }

    fn was_told_of_removal(&self, node: NodeId) -> bool {
        *self.removed.lock().expect("no panic") == Some(node)
    }

    async fn wait_for_routes(&self, index: u64) {
        self.awaited_routes.lock().expect("no panic").push(index);
    }

    async fn image(&self, digest: &Digest) -> Result<Image, HostError> {
        let image = self.images.lock().expect("no panic").get(digest).cloned();
        let image = image.ok_or_else(|| HostError::NotFound(format!("{digest} is not here")))?;
        assert_ne!(image.platform, "panic", "a fault that the test wants");
        Ok(image)
    }

    async fn load_image(&self, archive: PathBuf, progress: Progress) -> Result<Vec<Loaded>, HostError> {
        let text = std::fs::read_to_string(archive).expect("the upload is there");
        match text.as_str() {
            "refuse" => return Err(HostError::Invalid("layer 1 has a path with ..".into())),
            "hang" => {
                self.hanging.send_modify(|n| *n += 1);
                std::future::pending::<()>().await;
            }
            _ => {}
        }
        progress.set("unpacking", text.len() as u64);

        let image = |(at, name): (usize, &str)| Loaded {
            names: if name == "-" { Vec::new() } else { vec![name.to_owned()] },
            digest: digest_of(format!("{at}{text}").as_bytes()),
            size_bytes: text.len() as u64,
            platform: "linux/amd64".into(),
        };
        Ok(text.lines().enumerate().map(image).collect())
    }

    async fn build_static(
        &self,
        archive: PathBuf,
        _: Option<nodectl_build::mirror::Mirror>,
        _: Vec<String>,
        _: Progress,
    ) -> Result<Loaded, HostError> {
        let content = std::fs::read(archive).expect("the upload is there");
        Ok(Loaded {
            names: Vec::new(),
            digest: digest_of(&content),
            size_bytes: 1,
            platform: "linux/amd64".into(),
        })
    }

    async fn collect_garbage(&self, keep: BTreeSet<Digest>, dry_run: bool) -> Result<Freed, HostError> {
        *self.collected.lock().expect("no panic") = Some((keep, dry_run));
        Ok(Freed { blobs: 1, layers: 2, bytes: 3, missed: Vec::new() })
    }

    async fn kept_logs(&self, app: &AppKey) -> Result<Vec<LogSource>, HostError> {
        self.node(None).log_sources(app).await
    }

    fn proxy_address(&self) -> Option<std::net::SocketAddr> {
        None
    }

    fn ingress(&self) -> IngressStatus {
        IngressStatus::default()
    }

    fn usage(&self) -> nodectl_controller::usage::History {
        nodectl_controller::usage::History::default()
    }

    fn git(&self) -> Option<std::sync::Arc<crate::git::Receiver>> {
        None
    }

    async fn answer_addresses(&self, _: NodeRequest) -> Option<NodeReply> {
        None
    }

    fn log_archive(&self) -> Option<std::sync::Arc<nodectl_logs::Archive>> {
        None
    }

    fn create_task_runner(&self) -> Option<nodectl_agent::task::Runner> {
        None
    }

    fn image_store(&self) -> Option<nodectl_images::Store> {
        None
    }

    async fn fetch_image(&self, digest: &Digest) -> Result<nodectl_images::Fetched, HostError> {
        Err(nodectl_images::Error::NotFound(digest.clone()).into())
    }

    async fn prefetch_image(&self, _: &Digest, _: NodeId) -> Result<(), HostError> {
        Ok(())
    }

    async fn secure(&self, _: &Digest, _: &Progress) -> Secured {
        Secured::default()
    }

    async fn run_backup_job(
        &self,
        _: Option<NodeId>,
        _: v1::BackupJob,
    ) -> Result<v1::BackupJobReply, v1::BackupJobFailure> {
        let kind = v1::backup_job_failure::Kind::Node;
        Err(v1::BackupJobFailure::new(kind, "this host cannot reach a backup store"))
    }

    fn narrow_backup_job(&self, job: v1::BackupJob) -> v1::BackupJob {
        v1::BackupJob { password: String::new(), ..job }
    }

    async fn image_blobs(&self, _: &Digest) -> Result<Vec<(Digest, Chunks)>, HostError> {
        Err(HostError::Unable("this host cannot back up images".into()))
    }

    async fn exchange_with_member(&self, _: InstanceId, _: Vec<u8>) -> Result<Vec<u8>, HostError> {
        Err(HostError::Unable("this host runs no databases".into()))
    }

    async fn run_drill(&self, _: v1::NodeDrillRequest) -> Result<v1::NodeDrillReply, HostError> {
        Err(HostError::Unable("this host cannot run drills".into()))
    }
}

#[tonic::async_trait]
impl NodeCalls for TestHost {
    async fn access_log(&self, _: v1::NodeAccessLogRequest) -> Result<v1::NodeAccessLogReply, HostError> {
        Err(HostError::Unable("this node has no proxy".into()))
    }

    async fn await_proxy(&self, request: v1::AwaitProxyRequest) -> Result<v1::AwaitProxyReply, HostError> {
        self.awaited_proxies.lock().expect("no panic").push(request);
        Ok(v1::AwaitProxyReply {})
    }

    async fn check_host_port(&self, request: v1::HostPortRequest) -> Result<v1::HostPortReply, HostError> {
        let reply =
            nodectl_controller::outside::check_host_port(request.address.parse().expect("an address")).await;
        reply.map_err(|error| HostError::Unable(format!("could not list the node's own ports: {error}")))
    }

    async fn discard_staged_volume(&self, _: v1::VolumeRecord) -> Result<v1::Nothing, HostError> {
        Ok(v1::Nothing {})
    }

    async fn find_volume_write(&self, _: v1::VolumeWriteRequest) -> Result<v1::VolumeWriteReply, HostError> {
        Ok(v1::VolumeWriteReply { is_written: false })
    }

    async fn kept_logs(&self, _: v1::KeptLogsRequest) -> Result<v1::KeptLogsReply, HostError> {
        let kept = self.kept.lock().expect("no panic");
        let logs = kept.iter().map(|log| v1::KeptLog {
            instance: log.instance.0,
            process: log.process.to_string(),
            slot: log.slot,
        });
        Ok(v1::KeptLogsReply { logs: logs.collect() })
    }

    async fn metrics(&self, _: v1::MachineMetricsRequest) -> Result<v1::MachineMetricsReply, HostError> {
        Ok(v1::MachineMetricsReply { text: "up 1\n".into() })
    }

    async fn request_page(&self, request: v1::PageRequest) -> Result<v1::PageReply, HostError> {
        let page = FrontPage::from(request.page.expect("a page"));
        let asked_about = request.headers.get("x-forwarded-uri").map(String::as_str);
        let status = match (page.host.as_str(), page.path.as_str()) {
            ("rejected.test", _) => 400,
            // An authenticator that exempts the front page, and has a sign-in page.
            ("gate.internal", "/verify") if asked_about.is_some_and(|uri| uri != "/") => 401,
            ("gate.internal", _) => 200,
            _ => return Err(HostError::Unable("this host cannot request pages".into())),
        };
        let outcome = nodectl_model::app::front_page::PageOutcome::Status(status);
        Ok(PageReply { outcome, log_tail: Vec::new(), last_status: None }.into())
    }

    async fn run_uptests(&self, _: v1::NodeUptestRequest) -> Result<v1::NodeUptestReply, HostError> {
        Err(HostError::Unable("this host cannot run uptests".into()))
    }

    async fn scan_layer(&self, _: v1::ScanLayerRequest) -> Result<v1::LayerFiles, HostError> {
        if *self.fails_scans.lock().expect("no panic") {
            return Err(HostError::Unable("the node does not answer".into()));
        }
        Ok((&*self.layer.lock().expect("no panic")).into())
    }

    async fn volume_usage(&self, request: v1::VolumeUsageRequest) -> Result<v1::VolumeUsageReply, HostError> {
        let volume = VolumeRecord::try_from(request.volume.expect("a volume")).expect("a record");
        match (request.required, volume.key.slot) {
            (Some(_), _) => Ok(v1::VolumeUsageReply::default()),
            (None, 1) => Ok(v1::VolumeUsageReply { usage: Some(VolumeUsage { bytes: 4096, files: 1 }) }),
            (None, _) => Err(HostError::Unable("node node-2 can't be reached".into())),
        }
    }

    async fn measure_disk(&self) -> Result<v1::DiskReport, HostError> {
        Err(HostError::Unable("this host cannot measure its disk".into()))
    }

    async fn copy_volume(&self, _: VolumeCopyRequest) -> Result<VolumeCopyReply, HostError> {
        Ok(VolumeCopyReply { failure: "this host cannot move volumes".into(), ..Default::default() })
    }

    async fn export_volume(&self, _: &VolumeRecord) -> Result<Chunks, HostError> {
        Err(HostError::Unable("this host cannot export volumes".into()))
    }

    async fn export_live_volumes(&self, _: v1::LiveVolumesRequest) -> Result<Chunks, HostError> {
        Err(HostError::Unable("this host cannot export volumes".into()))
    }

    async fn stage_volume(&self, _: &VolumeRecord, _: Chunks) -> Result<(), HostError> {
        Err(HostError::Unable("this host cannot import volumes".into()))
    }

    async fn log(&self, instance: InstanceId, query: LogQuery) -> Result<LogStream, HostError> {
        if *self.unreachable.lock().expect("no panic") == Some(instance) {
            return Err(HostError::Unable("node node-2 can't be reached".into()));
        }

        let lines = self.logs.lock().expect("no panic").entry(instance).or_default().subscribe();
        let kept = lines.borrow().clone();
        let skip = query.tail.map_or(0, |tail| kept.len().saturating_sub(tail as usize));
        let since = query.since_unix_nanos.unwrap_or(0);
        let next = kept.len();
        let kept = kept.into_iter().skip(skip).filter(move |line| line.at_unix_nanos >= since);
        let kept = futures_util::stream::iter(kept.map(LogItem::Line).map(Ok).collect::<Vec<_>>());
        if !query.follow {
            return Ok(Box::pin(kept));
        }

        let caught_up = futures_util::stream::iter([Ok(LogItem::CaughtUp)]);
        let live = futures_util::stream::unfold((lines, next), |(mut lines, next)| async move {
            let line = lines.wait_for(|lines| lines.len() > next).await.ok()?[next].clone();
            Some((Ok(LogItem::Line(line)), (lines, next + 1)))
        });
        Ok(Box::pin(kept.chain(caught_up).chain(live)))
    }

    async fn exec(&self, request: ExecRequest) -> Result<ExecSession, HostError> {
        if request.command[0] == "absent" {
            let text = "shop/web.1 has no command `absent`".into();
            return Err(HostError::Command { text, exit_status: 127 });
        }
        *self.exec.lock().expect("no panic") = Some(request);

        let (input, mut inputs) = mpsc::channel(4);
        let (outputs, output) = mpsc::channel(4);
        let hung_up = self.hung_up.clone();
        tokio::spawn(async move {
            while let Some(input) = inputs.recv().await {
                let message = match input {
                    ExecInput::Stdin(data) => ExecOutput::Stdout(data),
                    ExecInput::Resize(size) => {
                        ExecOutput::Stderr(format!("{}x{}", size.rows, size.columns).into())
                    }
                    ExecInput::Signal(number) => ExecOutput::Exit(128 + number),
                    ExecInput::Eof => ExecOutput::Exit(0),
                };

                let is_over = matches!(message, ExecOutput::Exit(_));
                if outputs.send(message).await.is_err() || is_over {
                    return;
                }
            }
            hung_up.send_modify(|n| *n += 1);
        });

        Ok(ExecSession { input, output })
    }
}
