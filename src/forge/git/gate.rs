//! The interface through which the API decides who may push, and serves a push's deploy.

use super::Error;
use futures_util::future::BoxFuture;
use nodectl_model::ids::AppKey;
use std::net::IpAddr;
use tokio::net::UnixListener;

/// Authorizes SSH keys, which are named by fingerprint.
#[tonic::async_trait]
pub trait Gate: Send + Sync {
    /// Whether the key may push to any app.
    fn accepts(&self, fingerprint: &str) -> bool;

    /// Authorizes and records a push.
    async fn admit(&self, fingerprint: &str, app: AppKey, source: Option<IpAddr>) -> Result<Push, Error>;
}

/// Serves the API with the pusher's rights, and returns when those are revoked.
pub type Serve = Box<dyn FnOnce(UnixListener) -> BoxFuture<'static, ()> + Send>;

/// An authorized push.
pub struct Push {
    pub app: AppKey,
    /// From [`super::directory_name`].
    pub directory: String,
    pub serve: Serve,
}
