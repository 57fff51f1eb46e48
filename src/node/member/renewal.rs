//! Certificates are short-lived: a node renews its own and its proxy's while it runs.

use super::{Cluster, RETRY_EVERY};
use anyhow::Context;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_pki::{Credentials, Request, Role};
use nodectl_proto::v1;
use nodectl_proxy::Supervisor;
use std::sync::Arc;
use std::time::Duration;

impl Cluster {
    /// A server issues its own certificate, which needs no quorum.
    pub(crate) async fn renew_own(&self) -> anyhow::Result<()> {
        let authority = self.authority.clone().context("this node is not a server")?;
        loop {
            let current = self.credentials.current();
            let lifetime = self.settings().certificate_life();
            wait_for_renewal(&current).await;
            let renewed = authority.credentials(current.identity(), clock::now(), lifetime)?;
            // Use it before storing it, so that a slow disk cannot let the old one expire.
            self.credentials.replace(renewed.clone());
            if current.not_before() > clock::now() {
                self.dialer.reconnect();
            }
            self.keyring.put_credentials(&renewed)?;
            tracing::debug!("this node's certificate was renewed");
        }
    }

    /// A certificate for this node's proxy.
    ///
    /// # Errors
    /// No server was reachable.
    pub async fn proxy_credentials(&self) -> anyhow::Result<Credentials> {
        let identity = nodectl_pki::Identity { role: Role::Proxy, ..self.credentials.current().identity() };
        let lifetime = self.settings().certificate_life();
        if let Some(authority) = &self.authority {
            return Ok(authority.credentials(identity, clock::now(), lifetime)?);
        }

        let request = Request::generate()?;
        let reply = self.renew_at_a_server(request.der(), true).await?;
        let roots = self.credentials.current().roots().to_vec();
        let root = roots.first().cloned().context("this node has no CA certificate")?;
        Ok(request.into_credentials(reply.certificate.to_vec().into(), root)?)
    }

    /// Keeps the proxy's certificate renewed; connections between proxies need it.
    pub fn spawn_proxy_identity(&self, tasks: &mut Tasks, supervisor: Arc<Supervisor>) {
        let cluster = self.clone();
        let work = async move {
            loop {
                match cluster.proxy_credentials().await {
                    Ok(credentials) => {
                        supervisor.set_identity(credentials.clone());
                        wait_for_renewal(&credentials).await;
                    }
                    Err(error) => {
                        tracing::warn!("the proxy has no certificate yet: {error:#}");
                        tokio::time::sleep(RETRY_EVERY * 2).await;
                    }
                }
            }
        };
        tasks.spawn_until_shutdown("proxy certificate", Policy::Essential, work);
    }

    pub async fn renew_at_a_server(&self, request: &[u8], proxy: bool) -> anyhow::Result<v1::RenewReply> {
        let mut last = anyhow::anyhow!("no server is known");
        for (server, _) in self.settings().hints() {
            let mut client = v1::access_client::AccessClient::new(self.dialer.channel(server));
            let message =
                v1::RenewRequest { certificate_request: bytes::Bytes::copy_from_slice(request), proxy };
            match tokio::time::timeout(Duration::from_secs(10), client.renew(message)).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) => last = anyhow::anyhow!("{}", status.message()),
                Err(_) => last = anyhow::anyhow!("timed out"),
            }
        }

        Err(last)
    }
}

/// Waits until two thirds of the certificate's lifetime have passed, or until it turns out to be dated in the
/// future, because a clock ran ahead when it was issued.
pub async fn wait_for_renewal(current: &Credentials) {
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
