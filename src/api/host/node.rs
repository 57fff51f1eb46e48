//! The calls that a server makes to a node, which may be itself. [`Host::node`](super::Host::node) selects the node.
//!
//! A call with one request and one reply is one row of `for_each_call!`. That row gives it its method in
//! [`NodeCalls`], its handler in the Machine service and its client in [`Remote`]. Only the node's own work remains to
//! be written.

use super::{ExecRequest, ExecSession, HostError, LogQuery, LogStream};
use crate::Remote;
use futures_util::future::BoxFuture;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::ids::InstanceId;
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proto::v1;

/// Invokes `$item` for each such call, with the time that another node has for its reply.
macro_rules! for_each_call {
    ($item:ident) => {
        $item! {
            /// Recent requests that the node's proxy received.
            access_log(NodeAccessLogRequest) -> NodeAccessLogReply, ANSWER_WITHIN
        }
        $item! {
            /// Waits until the node's proxy has a change.
            await_proxy(AwaitProxyRequest) -> AwaitProxyReply, ANSWER_WITHIN
        }
        $item! {
            /// Checks the port of an outside service on the node's host.
            check_host_port(HostPortRequest) -> HostPortReply, ANSWER_WITHIN
        }
        $item! {
            /// Deletes the staged content for a record that the cluster rejected.
            discard_staged_volume(VolumeRecord) -> Nothing, ANSWER_WITHIN
        }
        $item! {
            /// Whether a file in the volume has been created, modified or removed since a time.
            find_volume_write(VolumeWriteRequest) -> VolumeWriteReply, CALLERS_DEADLINE
        }
        $item! {
            /// An app's instances whose logs are on the node, including removed ones.
            kept_logs(KeptLogsRequest) -> KeptLogsReply, ANSWER_WITHIN
        }
        $item! {
            /// The node's metrics in the OpenMetrics text format.
            metrics(MachineMetricsRequest) -> MachineMetricsReply, ANSWER_WITHIN
        }
        $item! {
            /// Requests a page from an instance.
            request_page(PageRequest) -> PageReply, CALLERS_DEADLINE
        }
        $item! {
            /// Runs all uptests of an instance. Dropping the future ends them.
            run_uptests(NodeUptestRequest) -> NodeUptestReply, CALLERS_DEADLINE
        }
        $item! {
            /// The data in the writable layer of an instance.
            scan_layer(ScanLayerRequest) -> LayerFiles, ANSWER_WITHIN
        }
        $item! {
            /// Measures a volume, or checks that a copy of the `required` size fits.
            volume_usage(VolumeUsageRequest) -> VolumeUsageReply, ANSWER_WITHIN
        }
    };
}
pub(crate) use for_each_call;

/// The signature is the one that `async_trait` generates, which cannot see into a macro.
macro_rules! declare {
    ($(#[$doc:meta])* $name:ident($request:ident) -> $reply:ident, $deadline:ident) => {
        $(#[$doc])*
        fn $name<'this, 'future>(
            &'this self,
            request: v1::$request,
        ) -> BoxFuture<'future, Result<v1::$reply, HostError>>
        where
            'this: 'future,
            Self: 'future;
    };
}

#[tonic::async_trait]
pub trait NodeCalls: Send + Sync + 'static {
    for_each_call!(declare);

    async fn measure_disk(&self) -> Result<v1::DiskReport, HostError>;

    /// Takes one step in the copy of a volume that moves.
    async fn copy_volume(&self, request: v1::VolumeCopyRequest) -> Result<v1::VolumeCopyReply, HostError>;

    /// A volume's content as a tar archive; [`HostError::NotFound`] if it was never mounted.
    async fn export_volume(&self, volume: &VolumeRecord) -> Result<Chunks, HostError>;

    /// Volumes that are in use, as of one moment: a section with a tar archive for each.
    async fn export_live_volumes(&self, request: v1::LiveVolumesRequest) -> Result<Chunks, HostError>;

    /// Stores `tar` durably; it takes effect when the record is committed.
    async fn stage_volume(&self, volume: &VolumeRecord, tar: Chunks) -> Result<(), HostError>;

    /// Streams one instance's log, oldest first. Ends at the current end of the log or, with `follow`, when
    /// the instance is gone. An instance that has not written yet has an empty log.
    async fn log(&self, instance: InstanceId, query: LogQuery) -> Result<LogStream, HostError>;

    /// Starts a command in a running instance, confined as the instance is.
    async fn exec(&self, request: ExecRequest) -> Result<ExecSession, HostError>;
}

/// The receiver of a call.
pub enum NodeHandle<'a> {
    Local(&'a dyn NodeCalls),
    Remote(Box<Remote>),
}

impl std::ops::Deref for NodeHandle<'_> {
    type Target = dyn NodeCalls;

    fn deref(&self) -> &Self::Target {
        match self {
            NodeHandle::Local(node) => *node,
            NodeHandle::Remote(node) => &**node,
        }
    }
}
