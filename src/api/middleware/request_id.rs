//! Applies a write with a request id at most once, and answers a repetition with the first result.
//!
//! The id is committed with the write's first command, so a concurrent repetition on another server is rejected
//! in `apply`. The result follows in a second command; see `model::cluster::requests`. A call that fails before it
//! has changed anything leaves no record, and can be repeated.

use super::completion::Pending;
use crate::Store;
use crate::auth::Call;
use crate::auth::authorizer::{Authorizer, catch_up};
use crate::public::audit::peek;
use bytes::Bytes;
use data_encoding::BASE64;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use nodectl_controller::store::request::Progress;
use nodectl_controller::vault::Vault;
use nodectl_model::cluster::requests;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_proto::policy::{self, Effect};
use nodectl_proto::raw::REQUEST_ID_KEY;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tonic::{Code, Status};

const ID_BYTES_MAX: usize = 256;
/// Every server keeps the results in memory. Most have a few hundred bytes.
const RESULT_BYTES_MAX: usize = 16 * 1024;
/// The longest that a reply waits for its result to be stored. The write may have removed this server.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest that a repetition waits for the first call to end.
const RESULT_TIMEOUT: Duration = Duration::from_secs(15);
/// Deeper than any map in a request.
const FINGERPRINT_DEPTH: u32 = 6;

/// A write that has a request id.
pub(super) struct IdentifiedWrite {
    store: Arc<dyn Store>,
    vault: Vault,
    progress: Arc<Progress>,
    caller: String,
    key: String,
    is_unary: bool,
    effect: Effect,
}

#[derive(Message)]
struct StoredResult {
    /// The fingerprint of the request.
    #[prost(bytes = "vec", tag = "1")]
    request: Vec<u8>,
    #[prost(int32, tag = "2")]
    code: i32,
    #[prost(string, tag = "3")]
    error: String,
    /// The body of the response. Empty if the call failed, or its reply is a stream or too large.
    #[prost(bytes = "bytes", tag = "4")]
    reply: Bytes,
}

impl IdentifiedWrite {
    /// `None` for a call without an id, and for one that needs no quorum, such as a read or a shell.
    pub fn of(authorizer: &Authorizer, call: &Call, headers: &HeaderMap) -> Result<Option<Self>, Status> {
        let Some(id) = headers.get(REQUEST_ID_KEY).filter(|id| !id.is_empty()) else { return Ok(None) };
        if id.len() > ID_BYTES_MAX {
            return Err(Status::invalid_argument(format!("a request id has at most {ID_BYTES_MAX} bytes")));
        }

        let Some(method) = policy::find_path(&call.method).filter(|method| method.takes_request_id()) else {
            return Ok(None);
        };
        let Some((vault, progress)) = authorizer.vault.clone().zip(Progress::current()) else {
            return Ok(None);
        };
        // The log of such a cluster may have no field for the id, and `node rm` must work there.
        if authorizer.store.shared_view().state.is_below_floor() {
            return Ok(None);
        }

        // The name of a login can change, and the tenant is part of the request.
        let caller = short_hash(&call.caller.identity().map_or(0, |identity| identity.id).to_be_bytes());
        let scope = format!("{} {} ", call.tenant, call.method);
        let key = requests::key(&caller, &short_hash(&[scope.as_bytes(), id.as_bytes()].concat()));
        Ok(Some(Self {
            store: authorizer.store.clone(),
            vault,
            progress,
            caller,
            key,
            is_unary: method.is_unary,
            effect: method.audit.map_or(Effect::Command, |audit| audit.effect),
        }))
    }

    pub async fn run(
        self,
        request: Request<Body>,
        handle: impl FnOnce(Request<Body>) -> Pending,
    ) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let (message, body) = peek(body).await;
        let fingerprint = fingerprint(&message, FINGERPRINT_DEPTH).to_vec();

        // These calls may commit no command that `apply` could reject.
        if !self.is_unary || self.effect == Effect::OnNodes {
            catch_up(&*self.store).await;
        }
        if self.is_recorded() {
            return self.first_result(&fingerprint).await;
        }

        self.progress.set_request_key(self.key.clone());
        let response = handle(Request::from_parts(parts, body)).await;
        if !self.progress.has_committed() && self.is_recorded() {
            return self.first_result(&fingerprint).await;
        }
        self.remember(fingerprint, response).await
    }

    fn is_recorded(&self) -> bool {
        self.store.shared_view().state.setting(&self.key).is_some()
    }

    async fn remember(&self, request: Vec<u8>, response: Response<Body>) -> Result<Response<Body>, Status> {
        let mut result = StoredResult { request, ..StoredResult::default() };
        if let Some(error) = Status::from_header_map(response.headers()).filter(|it| it.code() != Code::Ok) {
            // A client repeats a call after UNAVAILABLE, so that cannot be its final result.
            if self.progress.has_committed() && error.code() != Code::Unavailable {
                result.code = error.code().into();
                result.error = error.message().to_owned();
                self.store_result(&result).await;
            }
            return Ok(response);
        }
        if !self.is_unary {
            self.store_result(&result).await;
            return Ok(response);
        }

        let (parts, body) = response.into_parts();
        let body = body.collect().await?;
        let trailers = body.trailers().cloned().unwrap_or_default();
        let reply = body.to_bytes();
        if reply.len() <= RESULT_BYTES_MAX {
            result.reply = reply.clone();
        }
        self.store_result(&result).await;
        Ok(Response::from_parts(parts, body_of(reply, trailers)))
    }

    async fn store_result(&self, result: &StoredResult) {
        let sealed = self.vault.seal_result(&self.key, &result.encode_to_vec());
        let mut changes = self.store.shared_view().state.plan_request_expiry(&self.caller, self.store.now());
        changes.push(SettingChange::set(self.key.clone(), BASE64.encode(&sealed)));

        let proposal = self.store.propose("api", Action::ChangeSettings(changes));
        match tokio::time::timeout(STORE_TIMEOUT, proposal).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::info!(%error, "could not store the result of a request"),
            Err(_) => tracing::info!("timed out storing the result of a request"),
        }
    }

    async fn first_result(&self, request: &[u8]) -> Result<Response<Body>, Status> {
        let unknown = || {
            Status::already_exists(
                "a request with this id was already applied, but its result is not available: read the present state",
            )
        };
        let stored = tokio::time::timeout(RESULT_TIMEOUT, self.wait_for_result()).await;
        let result = stored.ok().flatten().ok_or_else(unknown)?;

        if result.request != request {
            return Err(Status::invalid_argument(
                "this request id was used for a different request: use a new id",
            ));
        }
        if result.code != 0 {
            return Err(Status::new(result.code.into(), result.error));
        }
        if result.reply.is_empty() {
            return Err(unknown());
        }

        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers)?;
        let mut response = Response::new(body_of(result.reply, trailers));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        Ok(response)
    }

    /// `None` if the record has expired or cannot be decrypted.
    async fn wait_for_result(&self) -> Option<StoredResult> {
        let mut watch = self.store.watch();
        loop {
            let state = watch.changed().await?.state;
            let value = &state.setting(&self.key)?.value;
            if !value.is_empty() {
                let result = self.vault.open_result(&self.key, &BASE64.decode(value.as_bytes()).ok()?)?;
                return StoredResult::decode(result.expose()).ok();
            }
        }
    }
}

fn short_hash(bytes: &[u8]) -> String {
    hex::encode(&blake3::hash(bytes).as_bytes()[..16])
}

fn body_of(reply: Bytes, trailers: HeaderMap) -> Body {
    let frames = [Frame::data(reply), Frame::trailers(trailers)].map(Ok::<_, Status>);
    Body::new(StreamBody::new(futures_util::stream::iter(frames)))
}

/// A hash that ignores the order of fields, because encoders write the entries of a map in any order.
fn fingerprint(bytes: &[u8], depth: u32) -> [u8; 32] {
    match depth.checked_sub(1).and_then(|depth| field_hashes(bytes, depth)) {
        Some(mut hashes) => {
            hashes.sort_unstable();
            blake3::hash(hashes.as_flattened()).into()
        }
        None => blake3::hash(bytes).into(),
    }
}

/// `None` if `bytes` are not a message, or have more fields than a real request.
fn field_hashes(mut bytes: &[u8], depth: u32) -> Option<Vec<[u8; 32]>> {
    const FIELDS_MAX: usize = 10_000;

    let mut hashes = Vec::new();
    while !bytes.is_empty() && hashes.len() < FIELDS_MAX {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let start = bytes;
        skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
        let mut value = &start[..start.len() - bytes.len()];

        let is_nested = wire_type == WireType::LengthDelimited;
        if is_nested {
            decode_varint(&mut value).ok()?;
        }
        let value = fingerprint(value, if is_nested { depth } else { 0 });
        hashes.push(blake3::keyed_hash(&value, &number.to_be_bytes()).into());
    }
    bytes.is_empty().then_some(hashes)
}
