//! `git push` over HTTPS (git's smart HTTP protocol), and the service that manages SSH keys.

use crate::api::http::{BASIC_CHALLENGE, header_text, mount, query};
use crate::api::{Api, Fault};
use crate::git::keys::{self, SSH_KEYS};
use crate::git::{self, Mode};
use crate::model::cluster::members::TokenKind;
use crate::model::cluster::settings::SettingWrite;
use crate::proto::v1;
use futures_util::TryStreamExt;
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Limited, StreamBody};
use std::io::{self, Read};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

pub(in crate::api) const PREFIX: &str = "/git";
/// Clients compress only requests that they have buffered, which are small.
const GZIP_BYTES_MAX: usize = 16 << 20;
/// A client may pause while it packs a large repository.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const NAME_CHARS_MAX: usize = 100;

type Refusal = (StatusCode, String);

/// `routes`, plus `/git/APP.git/…`.
pub(in crate::api) fn with_git(routes: Routes, api: Api) -> Routes {
    mount(routes, PREFIX, move |request, body| {
        let api = api.clone();
        async move { api.receive_push(&request, body).await.unwrap_or_else(refuse) }
    })
}

impl Api {
    async fn receive_push(&self, request: &Parts, body: Body) -> Result<http::Response<Body>, Refusal> {
        let Some(by) = self.authenticate(request, TokenKind::Push).await.map(|call| call.name) else {
            return Err((
                StatusCode::UNAUTHORIZED,
                "use a token from `nodectl token create --kind push` as the password".into(),
            ));
        };
        let Some(((path, mode), receiver)) = endpoint(request).zip(self.host.git()) else {
            return Err((
                StatusCode::FORBIDDEN,
                "this server supports only `git push`, to /git/APP.git".into(),
            ));
        };
        let app = git::app_of(path).map_err(refusal)?;
        tracing::info!(%app, by, ?mode, "git push over HTTPS");
        let mut input =
            decode(request, body).await.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
        let repository = receiver.open(app).await.map_err(refusal)?;
        let (mut output, reader) = tokio::io::duplex(64 << 10);
        tokio::spawn(self.stopping.clone().run_until_cancelled_owned(async move {
            if let Err(error) = repository.receive(mode, &mut input, &mut output).await {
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

    async fn ssh_keys(&self) -> Result<Vec<v1::SshKey>, Fault> {
        let state = self.view(false).await?.state;
        let keys = state.settings_under(SSH_KEYS);
        Ok(keys
            .map(|(fingerprint, setting)| v1::SshKey {
                name: setting.value.clone(),
                fingerprint: fingerprint.into(),
            })
            .collect())
    }

    fn key_list(&self, keys: Vec<v1::SshKey>) -> Result<Response<v1::SshKeyList>, Status> {
        let address =
            self.node.and_then(|node| self.store.view().state.nodes.get(&node)?.addresses.first().cloned());
        Ok(Response::new(v1::SshKeyList {
            keys,
            host_key: keys::fingerprint(git::ssh::host_key(self.vault()?).public_key()),
            ssh_port: git::SSH_PORT.into(),
            api_address: address.unwrap_or_default(),
            authority_pem: self
                .gatekeeper
                .as_ref()
                .map(|keeper| keeper.authority.certificate_pem())
                .unwrap_or_default(),
        }))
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
        git::Error::Refused(_) => StatusCode::BAD_REQUEST,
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

#[tonic::async_trait]
impl v1::ssh_keys_server::SshKeys for Api {
    async fn add(&self, request: Request<v1::AddSshKeysRequest>) -> Result<Response<v1::SshKeyList>, Status> {
        let v1::AddSshKeysRequest { public_keys, name } = request.into_inner();
        let (mut added, mut writes) = (Vec::new(), Vec::new());
        for (fingerprint, comment) in
            keys::parse(&public_keys).map_err(|error| Fault::Invalid(error.to_string()))?
        {
            let name =
                [name.as_str(), &comment].into_iter().find(|name| !name.is_empty()).unwrap_or("unnamed");
            if name.chars().count() > NAME_CHARS_MAX || name.contains(char::is_control) {
                let problem = format!(
                    "a key's name must be at most {NAME_CHARS_MAX} printable characters: set one with --name"
                );
                return Err(Fault::Invalid(problem).into());
            }
            writes.push(SettingWrite::set(format!("{SSH_KEYS}{fingerprint}"), name));
            added.push(v1::SshKey { name: name.to_owned(), fingerprint });
        }
        self.write_settings(writes).await?;
        self.key_list(added)
    }

    async fn list(&self, _: Request<v1::ListSshKeysRequest>) -> Result<Response<v1::SshKeyList>, Status> {
        self.key_list(self.ssh_keys().await?)
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveSshKeysRequest>,
    ) -> Result<Response<v1::SshKeyList>, Status> {
        let wanted = request.into_inner().key;
        let mut removed = self.ssh_keys().await?;
        removed.retain(|key| key.name == wanted || key.fingerprint == wanted);
        if removed.is_empty() {
            return Err(Fault::NotFound(format!("there is no key {wanted:?}: see `nodectl key ls`")).into());
        }
        let writes = removed
            .iter()
            .map(|key| SettingWrite::remove(format!("{SSH_KEYS}{}", key.fingerprint)))
            .collect();
        self.write_settings(writes).await?;
        self.key_list(removed)
    }
}
