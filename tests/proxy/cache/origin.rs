//! An app or a site whose responses name everything that they depend on. A word in the path chooses the behaviour.

use crate::support::{Body, empty, full};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use std::io::Read;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    App,
    Site,
    /// An app that passes on the responses of another app's site, with all their headers.
    RelayOfSite,
}

pub struct Origin {
    pub address: SocketAddr,
    seen: Arc<AtomicU64>,
}

impl Origin {
    /// `version` is in each body, and is the ETag.
    pub async fn start(kind: Kind, version: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = Self { address: listener.local_addr().unwrap(), seen: Arc::default() };

        let seen = Arc::clone(&origin.seen);
        let version: Arc<str> = version.into();
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            seen.fetch_add(1, Ordering::SeqCst);
            let version = Arc::clone(&version);
            async move {
                if request.uri().query() == Some("slowly") {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                }
                Ok::<_, hyper::Error>(respond(kind, &version, &request))
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        origin
    }

    pub fn seen(&self) -> u64 {
        self.seen.load(Ordering::SeqCst)
    }
}

fn respond(kind: Kind, version: &str, request: &Request<Incoming>) -> Response<Body> {
    let header = |name: &str| request.headers().get(name).map_or("", |value| value.to_str().unwrap());
    let is = |word: &str| request.uri().path().contains(word);
    let is_app = kind == Kind::App;

    let is_personal = is("private") || is("session") || is("varied") || header("host") == "staff";
    let user = match header("authorization") {
        _ if !is_app => "",
        "" if is_personal => header("cookie"),
        credentials => credentials,
    };
    let accepted = if is("fallback") { header("accept") } else { "" };
    let line =
        format!("{version} {} {} {} {user} {accepted}\n", header("host"), request.uri(), header("x-side"));
    let lines = if is("large") {
        300_000
    } else if is("medium") {
        30_000
    } else {
        100
    };
    let text = line.repeat(lines) + "end";

    let cache_control = match kind {
        Kind::App if is("private") => "private, max-age=600",
        Kind::App if is("brief") => "public, max-age=1",
        _ => "public, max-age=600",
    };
    let tag = format!("\"{version}\"");
    let mut response = Response::builder()
        .header("content-type", if is("fallback") { "text/html" } else { "text/javascript" })
        .header("cache-control", cache_control)
        .header("etag", &tag)
        .header("x-request-id", header("x-request-id"));
    response = match kind {
        Kind::Site if is("fallback") => response.header("nodectl-site", "other"),
        Kind::Site => response.header("nodectl-site", "default/shop/web"),
        Kind::RelayOfSite => response.header("nodectl-site", "default/docs/web"),
        Kind::App if is("session") => response.header("set-cookie", format!("session={user}")),
        Kind::App if is("varied") => response.header("vary", "Cookie"),
        Kind::App => response,
    };

    let response = if header("if-none-match").trim_start_matches("W/") == tag {
        response.status(StatusCode::NOT_MODIFIED).body(empty())
    } else if header("range") == "bytes=2-21" && request.method() == "GET" {
        let response = response.header("content-range", format!("bytes 2-21/{}", text.len()));
        response.status(StatusCode::PARTIAL_CONTENT).body(full(text[2..=21].to_owned()))
    } else if is_app
        && is("packed")
        && header("accept-encoding").contains("gzip")
        && header("range").is_empty()
    {
        let mut packed = Vec::new();
        flate2::read::GzEncoder::new(text.as_bytes(), flate2::Compression::fast())
            .read_to_end(&mut packed)
            .unwrap();
        response.header("content-encoding", "gzip").body(full(packed))
    } else if is("large") || is("chunked") {
        let chunks = [Ok::<_, hyper::Error>(Frame::data(Bytes::from(text)))];
        response.body(BodyExt::boxed(StreamBody::new(tokio_stream::iter(chunks))))
    } else {
        response.body(full(text))
    };
    response.unwrap()
}
