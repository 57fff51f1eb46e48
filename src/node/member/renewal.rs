//! Certificates are short-lived: a node renews its own and its proxy's while it runs.

use super::{Cluster, RETRY_EVERY};
use anyhow::Context;
use nodectl_api::RENEWAL_PROOF_KEY;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_pki::{Credentials, Request, Role};
use nodectl_proto::v1;
use nodectl_proxy::Supervisor;
use std::sync::Arc;
use std::time::Duration;
use tonic::metadata::MetadataValue;

impl Cluster {
    pub(crate) async fn keep_renewed(&self) -> anyhow::Result<()> {
        loop {
            let current = self.credentials.current();
            wait_for_renewal(&current).await;

            let changing = self.rotation_step.lock().await;
            match self.issue(current.identity().role).await {
                Ok(renewed) => {
                    // Use it before storing it, so that a slow disk cannot let the old one expire.
                    self.credentials.replace(renewed.clone());
                    // A server checks a certificate once per connection, and the old one may be invalid.
                    if self.keys.is_none() || current.not_before() > clock::now() {
                        self.dialer.reconnect();
                    }
                    self.keyring.put_credentials(&renewed)?;
                    tracing::info!("renewed this node's certificate");
                }
                Err(error) => {
                    drop(changing);
                    tracing::warn!("this node's certificate could not be renewed yet: {error:#}");
                    self.servers.pause_about(RETRY_EVERY * 4).await;
                }
            }
        }
    }

    /// New credentials for this node or its proxy, which trust the CAs that the node trusts. A server issues
    /// them itself, which needs no quorum.
    ///
    /// # Errors
    /// This is a worker, and no server was reachable.
    pub(super) async fn issue(&self, role: Role) -> anyhow::Result<Credentials> {
        let own = self.credentials.current();
        let issued = match &self.keys {
            Some(keys) => {
                let (identity, keys) = (nodectl_pki::Identity { role, ..own.identity() }, keys.get());
                keys.current.authority.credentials(
                    identity,
                    clock::now(),
                    self.settings().certificate_life(),
                )?
            }
            None => {
                let request = Request::generate()?;
                let reply = self.renew_at_a_server(request.der(), role == Role::Proxy).await?;
                let issuer = own.roots().iter().find(|root| root[..] == reply.authority[..]);
                let issuer = issuer.context("the server uses a CA that this node does not trust")?;
                request.into_credentials(reply.certificate.to_vec().into(), issuer.clone())?
            }
        };
        Ok(issued.with_roots(own.roots().to_vec()))
    }

    /// Keeps the proxy's certificate renewed, and its CAs the same as the node's; connections between proxies
    /// need it.
    pub fn spawn_proxy_identity(&self, tasks: &mut Tasks, supervisor: Arc<Supervisor>) {
        let cluster = self.clone();
        let work = async move {
            if let Some(stored) = cluster.stored_proxy_credentials() {
                supervisor.set_identity(stored);
            }

            let mut changes = cluster.credentials.subscribe();
            loop {
                let own = cluster.credentials.current();
                match cluster.issue(Role::Proxy).await {
                    Ok(credentials) => {
                        supervisor.set_identity(credentials.clone());
                        cluster.proxy_identity.send_replace(Some(credentials.clone()));
                        cluster.store_proxy_credentials(&credentials);
                        let rotated =
                            async { changes.wait_for(|now| !now.has_authorities_of(&own)).await.is_ok() };
                        tokio::select! {
                            () = wait_for_renewal(&credentials) => {}
                            _ = rotated => {}
                        }
                    }
                    Err(error) => {
                        tracing::warn!("the proxy has no certificate yet: {error:#}");
                        cluster.servers.pause_about(RETRY_EVERY * 2).await;
                    }
                }
            }
        };
        tasks.spawn_until_shutdown("proxy certificate", Policy::Essential, work);
    }

    /// The proxy's credentials from before this start, if they are still valid. With them, a worker forwards
    /// requests although no server can issue new ones.
    fn stored_proxy_credentials(&self) -> Option<Credentials> {
        let stored = self.keyring.proxy_credentials().unwrap_or_else(|error| {
            tracing::warn!(%error, "could not read the proxy's stored certificate");
            None
        })?;

        let own = self.credentials.current();
        let is_valid = stored.identity() == nodectl_pki::Identity { role: Role::Proxy, ..own.identity() }
            && own.roots().contains(stored.issuer())
            && clock::now() < stored.not_after();
        is_valid.then_some(stored)
    }

    fn store_proxy_credentials(&self, credentials: &Credentials) {
        if self.keys.is_none()
            && let Err(error) = self.keyring.put_proxy_credentials(credentials)
        {
            tracing::warn!(%error, "could not store the proxy's certificate");
        }
    }

    async fn renew_at_a_server(&self, request: &[u8], proxy: bool) -> anyhow::Result<v1::RenewReply> {
        let reply = self.servers.call(Duration::from_secs(10), |channel| {
            let message =
                v1::RenewRequest { certificate_request: bytes::Bytes::copy_from_slice(request), proxy };
            let mut message = tonic::Request::new(message);
            if let Some(proof) = self.keyring.renewal_proof() {
                message.metadata_mut().insert_bin(RENEWAL_PROOF_KEY, MetadataValue::from_bytes(&proof));
            }
            async move { v1::access_client::AccessClient::new(channel).renew(message).await }
        });
        reply.await.map_err(|status| anyhow::anyhow!("{}", status.message()))
    }
}

/// Waits until two thirds of the certificate's lifetime have passed, or until it turns out to be dated in the
/// future, because a clock ran ahead when it was issued.
async fn wait_for_renewal(current: &Credentials) {
    let made = clock::now();
    let at = current.renew_at(made.min(current.not_after()));
    loop {
        let left = at.since(clock::now());
        if left.is_zero() {
            return;
        }
        // Sleep in steps, to notice a clock change or a suspended machine.
        tokio::time::sleep(left.min(Duration::from_secs(5))).await;
        // Checked after the pause, because an issuer whose clock is still ahead returns another such certificate.
        if clock::now() < current.not_before() {
            return;
        }
    }
}
