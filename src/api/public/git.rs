//! `git push` over HTTPS (git's smart HTTP protocol). `gate.rs` authorizes pushes over HTTPS and SSH,
//! `keys.rs` manages the SSH keys, and `fetch.rs` deploys from another repository.

mod dry_run;
mod fetch;
mod gate;
pub(super) mod keys;

pub(crate) use gate::PushGate;
pub(crate) use keys::sponsor_of_key;

use crate::Api;
use crate::git::{self, Mode};
use crate::http::{BASIC_CHALLENGE, header_text, mount, query};
use futures_util::TryStreamExt;
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Limited, StreamBody};
use nodectl_base::background;
use nodectl_base::background::Tasks;
use nodectl_model::cluster::members::TokenKind;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;

pub(crate) const PREFIX: &str = "/git";
/// Clients compress only requests that they have buffered, which are small.
const GZIP_BYTES_MAX: usize = 16 << 20;
/// A client may pause while it packs a large repository.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(300);

type Refusal = (StatusCode, String);

/// `routes`, plus `/git/[TENANT/]APP.git/…`. Pushes and connected repositories deploy through the services of
/// `routes`.
pub(crate) fn with_git(routes: Routes, api: Api, tasks: &mut Tasks) -> Routes {
    let gate = Arc::new(PushGate { api: api.clone(), services: routes.clone() });
    api.push_gate.get_or_init(|| Arc::downgrade(&gate));
    nodectl_forge::leader::spawn(tasks, api.forge(), gate.clone());
    if let Some(receiver) = api.host.git() {
        receiver.set_gate(Some(gate.clone()));
        // The gate refers to the receiver, so neither would ever be dropped.
        background::spawn(async move {
            api.stopping.cancelled().await;
            receiver.set_gate(None);
        });
    }

    let fetches = nodectl_proto::v1::git_deploys_server::GitDeploysServer::from_arc(gate.clone());
    let routes = routes.add_service(fetches.max_decoding_message_size(fetch::REQUEST_BYTES_MAX));
    let routes =
        routes.add_service(nodectl_proto::v1::projects_server::ProjectsServer::from_arc(gate.clone()));
    mount(routes, PREFIX, move |request, body| {
        let gate = gate.clone();
        async move { gate.receive_push(&request, body).await.unwrap_or_else(refuse) }
    })
}

impl PushGate {
    async fn receive_push(&self, request: &Parts, body: Body) -> Result<http::Response<Body>, Refusal> {
        let Some(call) = self.api.authenticate(request, TokenKind::Push).await else {
            return Err((
                StatusCode::UNAUTHORIZED,
                "use a token from `nodectl user token add --kind push --role deployer` as the password"
                    .into(),
            ));
        };
        let Some(((path, mode), receiver)) = endpoint(request).zip(self.api.host.git()) else {
            return Err((
                StatusCode::FORBIDDEN,
                "this server supports only `git push`, to /git/APP.git".into(),
            ));
        };

        let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        let git::Destination { app, subdirectory } =
            git::destination_of(&path, &call.tenant).map_err(refusal)?;
        let push = self.admit_call(call, app, mode).await.map_err(refusal)?;
        let mut input =
            decode(request, body).await.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
        let repository = receiver.open(&push.app, &push.directory).await.map_err(refusal)?;
        let (mut output, reader) = tokio::io::duplex(64 << 10);
        background::spawn(self.api.stopping.clone().run_until_cancelled_owned(async move {
            if let Err(error) = repository.receive(push, &subdirectory, mode, &mut input, &mut output).await {
                tracing::debug!(%error, "a push over HTTPS failed");
            }
        }));

        // Some clients stop uploading when a response starts, so it waits for git's first output.
        let mut reader = BufReader::new(reader);
        reader.fill_buf().await.map_err(|error| refusal(error.into()))?;

        let (content_type, preamble) = match mode {
            Mode::Advertise => {
                ("application/x-git-receive-pack-advertisement", "001f# service=git-receive-pack\n0000")
            }
            Mode::Stateless | Mode::Session => ("application/x-git-receive-pack-result", ""),
        };

        let frames = ReaderStream::new(AsyncReadExt::chain(preamble.as_bytes(), reader))
            .map_ok(http_body::Frame::data);
        Ok(response(content_type, Body::new(StreamBody::new(frames))))
    }
}

/// The repository's path and the protocol step, if the request is part of a push.
fn endpoint(request: &Parts) -> Option<(&str, Mode)> {
    let path = request.uri.path().strip_prefix(PREFIX)?;
    match request.method.as_str() {
        "GET" if query(request, "service")? == "git-receive-pack" => {
            Some((path.strip_suffix("/info/refs")?, Mode::Advertise))
        }
        // Requiring the type keeps a web page from posting with a browser's remembered password.
        "POST" if header_text(request, header::CONTENT_TYPE)? == "application/x-git-receive-pack-request" => {
            Some((path.strip_suffix("/git-receive-pack")?, Mode::Stateless))
        }
        _ => None,
    }
}

async fn decode(request: &Parts, body: Body) -> io::Result<std::pin::Pin<Box<dyn AsyncRead + Send>>> {
    if !matches!(header_text(request, header::CONTENT_ENCODING), Some("gzip" | "x-gzip")) {
        let chunks = tokio_stream::StreamExt::timeout(body.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
        return Ok(Box::pin(StreamReader::new(tokio_stream::StreamExt::map(chunks, flatten))));
    }

    let compressed =
        Body::new(Limited::new(body, GZIP_BYTES_MAX)).collect().await.map_err(io::Error::other)?.to_bytes();
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(&compressed[..]).take(GZIP_BYTES_MAX as u64 + 1).read_to_end(&mut plain)?;
    if plain.len() > GZIP_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a gzip request may hold at most {} MiB",
            GZIP_BYTES_MAX >> 20
        )));
    }

    Ok(Box::pin(io::Cursor::new(plain)))
}

fn flatten(chunk: Result<Result<bytes::Bytes, Status>, tokio_stream::Elapsed>) -> io::Result<bytes::Bytes> {
    chunk?.map_err(io::Error::other)
}

fn refusal(error: git::Error) -> Refusal {
    let status = match error {
        git::Error::Busy(_) => StatusCode::CONFLICT,
        git::Error::Denied(_) => StatusCode::FORBIDDEN,
        git::Error::Refused(_) | git::Error::DeployFailed { .. } => StatusCode::BAD_REQUEST,
        git::Error::GitMissing | git::Error::Io(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, error.to_string())
}

/// Git prints a plain-text error body to the user.
fn refuse((status, message): Refusal) -> http::Response<Body> {
    let mut response = response("text/plain; charset=utf-8", Body::new(message + "\n"));
    *response.status_mut() = status;
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(BASIC_CHALLENGE));
    }
    response
}

fn response(content_type: &'static str, body: Body) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
