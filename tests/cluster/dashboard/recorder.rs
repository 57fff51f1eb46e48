//! A socket in front of a node's API. It passes reads on, and records and refuses changes.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nodectl_proto::policy::{self, Access};
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::Value;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::net::{UnixListener, UnixStream};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

/// A byte for the compression, and four for the length.
const HEADER_BYTES: usize = 5;

/// The method and the request of a change.
pub type Change = (String, Value);

pub struct Recorder {
    pub address: String,
    shared: Arc<Shared>,
    _runtime: tokio::runtime::Runtime,
}

struct Shared {
    node: Channel,
    pool: DescriptorPool,
    /// The methods that need the right to write, but change nothing.
    passed: Vec<String>,
    changes: Mutex<Vec<Change>>,
}

impl Recorder {
    pub fn start(socket: &Path, node: PathBuf, passed: Vec<String>) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let entered = runtime.enter();
        let connector = tower::service_fn(move |_: http::Uri| {
            let node = node.clone();
            async move { UnixStream::connect(node).await.map(TokioIo::new) }
        });
        let shared = Arc::new(Shared {
            node: Endpoint::from_static("http://nodectl.invalid").connect_with_connector_lazy(connector),
            pool: DescriptorPool::decode(nodectl_proto::DESCRIPTORS).unwrap(),
            passed,
            changes: Mutex::default(),
        });
        runtime.spawn(serve(UnixListener::bind(socket).unwrap(), shared.clone()));
        drop(entered);
        Self { address: format!("unix://{}", socket.display()), shared, _runtime: runtime }
    }

    /// The first change since the last call.
    pub fn take(&self) -> Option<Change> {
        std::mem::take(&mut *self.shared.changes.lock().unwrap()).into_iter().next()
    }
}

async fn serve(listener: UnixListener, shared: Arc<Shared>) {
    while let Ok((stream, _)) = listener.accept().await {
        let shared = shared.clone();
        let service = hyper::service::service_fn(move |request| {
            let shared = shared.clone();
            async move { Ok::<_, Infallible>(shared.answer(request).await) }
        });
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

impl Shared {
    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        let method = request.uri().path().trim_start_matches("/nodectl.v1.").to_owned();
        // The table's objects need not exist, so the CLI's questions get an empty plan.
        if method == "DryRuns/Show" && !self.passed.contains(&method) {
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
            let trailers = std::future::ready(Some(Ok::<_, Infallible>(trailers)));
            let body = Full::new(Bytes::from_static(&[0; HEADER_BYTES])).with_trailers(trailers);
            return Response::builder()
                .header("content-type", "application/grpc")
                .body(Body::new(body))
                .unwrap();
        }

        let is_write =
            policy::find_path(&method).is_some_and(|known| matches!(known.access, Access::Write(_)));
        if !is_write || self.passed.contains(&method) {
            return self.forward(request.map(Body::new)).await;
        }

        let (parts, body) = request.into_parts();
        let frame = first_message(body).await;
        let message = self.to_json(&method, frame.slice(HEADER_BYTES..));
        if message.to_string().contains("\"dryRun\":true") {
            return self.forward(Request::from_parts(parts, Body::new(Full::new(frame)))).await;
        }
        self.changes.lock().unwrap().push((method, message));
        Status::invalid_argument("recorded").into_http()
    }

    async fn forward(&self, request: Request<Body>) -> Response<Body> {
        let response = self.node.clone().oneshot(request).await;
        response.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http())
    }

    fn to_json(&self, method: &str, message: Bytes) -> Value {
        let (service, name) = method.split_once('/').unwrap();
        let service = self.pool.get_service_by_name(&format!("nodectl.v1.{service}")).unwrap();
        let input = service.methods().find(|known| known.name() == name).unwrap().input();
        serde_json::to_value(DynamicMessage::decode(input, message).unwrap()).unwrap()
    }
}

/// With its header. A stream of requests may stay open.
async fn first_message(mut body: Incoming) -> Bytes {
    let mut bytes: Vec<u8> = Vec::new();
    loop {
        let length = bytes.get(1..HEADER_BYTES).map(|length| u32::from_be_bytes(length.try_into().unwrap()));
        if let Some(message) = length.and_then(|length| bytes.get(..HEADER_BYTES + length as usize)) {
            return Bytes::copy_from_slice(message);
        }
        bytes.extend(body.frame().await.expect("a whole message").unwrap().into_data().unwrap());
    }
}
