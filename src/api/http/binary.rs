//! `GET /binary`: this server's own program, for a machine that has a join token and no nodectl yet.

use super::{header_text, mount, presented_token};
use crate::Api;
use crate::auth::Call;
use crate::listen::Origin;
use futures_util::TryStreamExt;
use http::request::Parts;
use http::{Method, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::StreamBody;
use nodectl_model::cluster::members::TokenKind;
use nodectl_pki::Kind;
use tokio_util::io::ReaderStream;
use tonic::body::Body;
use tonic::service::Routes;

pub(super) const PATH: &str = "/binary";
const CHUNK_BYTES: usize = 256 << 10;

pub(crate) fn with_binary(routes: Routes, api: Api) -> Routes {
    mount(routes, PATH, move |request, _| {
        let api = api.clone();
        async move { api.send_binary(&request).await }
    })
}

impl Api {
    async fn send_binary(&self, request: &Parts) -> Response<Body> {
        if request.method != Method::GET {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET");
        }
        if !self.has_join_token(request).await {
            let reason = "not a valid join token";
            self.audit.record_refusal(
                &Call::anonymous(Origin::of(&request.extensions), "Http/Binary"),
                "",
                reason,
            );
            return plain(StatusCode::UNAUTHORIZED, reason);
        }

        match tokio::fs::File::open("/proc/self/exe").await {
            Ok(program) => {
                let frames = ReaderStream::with_capacity(program, CHUNK_BYTES).map_ok(Frame::data);
                Response::new(Body::new(StreamBody::new(frames)))
            }
            Err(error) => {
                plain(StatusCode::INTERNAL_SERVER_ERROR, &format!("could not open the program: {error}"))
            }
        }
    }

    /// The download does not count as a use of the token.
    async fn has_join_token(&self, request: &Parts) -> bool {
        let Some(token) = header_text(request, header::AUTHORIZATION).and_then(presented_token) else {
            return false;
        };
        let kind = if token.kind == Kind::Worker { TokenKind::Worker } else { TokenKind::Server };
        self.authorizer()
            .verify_token(&token, kind)
            .await
            .is_some_and(|known| known.may_join(self.store.now()))
    }
}

fn plain(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::new(format!("{text}\n")));
    *response.status_mut() = status;
    response
}
