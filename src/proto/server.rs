//! One HTTP server for every gRPC listener.
//!
//! tonic instantiates hyper and h2 for each pair of connection and service types, at the optimisation level of
//! the calling crate. [`serve`] takes both boxed, so that code exists once, and is optimised for speed.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, TryStreamExt};
use http::{Extensions, Request, Response};
use nodectl_base::http2::JoinedFrames;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::transport::server::Connected;
use tonic::transport::{Error, Server};
use tower::ServiceExt;
use tower::util::BoxCloneService;

pub type Service = BoxCloneService<Request<Body>, Response<Body>, Infallible>;

pub type Connections = BoxStream<'static, io::Result<Box<dyn Connection>>>;

/// Serves until `shutdown` completes, and then waits for the open calls. Dropping the future also closes each
/// connection after its open calls.
#[inline(never)]
pub fn serve(
    settings: Server,
    service: Service,
    connections: Connections,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), Error>> {
    let service = service.map_request(|mut request: Request<Body>| {
        if let Some(InsertConnectInfo(insert)) = request.extensions_mut().remove() {
            insert(request.extensions_mut());
        }
        request
    });
    let connections = connections.map_ok(|connection| Served(JoinedFrames::server(connection)));
    settings.serve_with_incoming_shutdown(service, connections, shutdown).boxed()
}

/// Boxes a connection for [`serve`]. Its requests get its `ConnectInfo` as an extension, as they do in tonic.
pub fn connection(stream: impl Connection + 'static) -> Box<dyn Connection> {
    Box::new(stream)
}

/// Any connection that tonic can serve.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {
    fn erased_connect_info(&self) -> InsertConnectInfo;
}

impl<T: AsyncRead + AsyncWrite + Connected + Send + Unpin> Connection for T {
    fn erased_connect_info(&self) -> InsertConnectInfo {
        let info = self.connect_info();
        let slots = StreamSlots(Arc::new(Semaphore::new(StreamSlots::COUNT as usize)));
        InsertConnectInfo(Arc::new(move |extensions| {
            extensions.insert(info.clone());
            extensions.insert(slots.clone());
        }))
    }
}

/// A connection as tonic gets it.
struct Served(JoinedFrames<Box<dyn Connection>>);

impl Connected for Served {
    type ConnectInfo = InsertConnectInfo;

    fn connect_info(&self) -> InsertConnectInfo {
        self.0.get_ref().erased_connect_info()
    }
}

impl AsyncRead for Served {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Served {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Adds a connection's `ConnectInfo`, of any type, to the extensions of a request.
#[derive(Clone)]
pub struct InsertConnectInfo(Arc<dyn Fn(&mut Extensions) + Send + Sync>);

/// The streams that a connection may still open. Each of its requests has this extension.
#[derive(Clone)]
pub struct StreamSlots(pub Arc<Semaphore>);

impl StreamSlots {
    /// Enough for a program that watches every app of a large cluster.
    pub const COUNT: u32 = 1000;
}
