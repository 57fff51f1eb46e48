//! Opens the SSH port for `git push` while the cluster has SSH keys. A worker relays to a server.

use super::local_host::LocalHost;
use crate::member::Cluster;
use nodectl_api::IngressStatus;
use nodectl_api::git::{Receiver, SSH_PORT, ssh};
use nodectl_base::background;
use nodectl_base::background::{Policy, Tasks};
use nodectl_controller::vault::Vault;
use nodectl_pki::mesh;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// Connections that have not logged in; the oldest makes room for a new one.
const PENDING_MAX: usize = 128;
const BIND_RETRY: Duration = Duration::from_secs(30);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Clone)]
enum Backend {
    Local(ssh::Server),
    Relay(mesh::Servers),
}

/// Listens beside the API port, or on loopback for a `dev` node, which has none.
pub(crate) fn spawn(tasks: &mut Tasks, host: &LocalHost, vault: Option<&Vault>, cluster: Option<&Cluster>) {
    let ip = cluster.map_or([127, 0, 0, 1].into(), |cluster| cluster.settings().listen.ip());
    let backend = match (host.state_source.store().zip(vault), cluster.cloned()) {
        (Some((raft, vault)), _) => {
            tasks.spawn_until_shutdown("git cache", Policy::Finite, prune(host.git.clone(), raft.clone()));
            Backend::Local(ssh::Server::new(vault, host.git.clone()))
        }
        (None, Some(cluster)) => Backend::Relay(Arc::new(move || ssh_addresses(&cluster))),
        (None, None) => return,
    };
    tasks.spawn_until_shutdown(
        "git ssh",
        Policy::Finite,
        run(SocketAddr::new(ip, SSH_PORT), backend, host.ingress.clone()),
    );
}

fn ssh_addresses(cluster: &Cluster) -> Vec<String> {
    let settings = cluster.settings();
    let addresses = settings.servers.values().flatten();
    addresses.filter_map(|address| Some(format!("{}:{SSH_PORT}", address.rsplit_once(':')?.0))).collect()
}

async fn run(
    address: SocketAddr,
    backend: Backend,
    mut status: watch::Receiver<IngressStatus>,
) -> anyhow::Result<()> {
    // The status closes when the node shuts down.
    while status.wait_for(|status| status.has_ssh_keys).await.is_ok() {
        let disabled = async { status.wait_for(|status| !status.has_ssh_keys).await.map(drop) };
        match TcpListener::bind(address).await {
            Ok(listener) => tokio::select! {
                () = accept(listener, &backend) => {}
                _ = disabled => {}
            },
            Err(error) => {
                tracing::warn!(%error, %address, "could not listen for git over SSH; retrying");
                tokio::time::sleep(BIND_RETRY).await;
            }
        }
    }

    Ok(())
}

async fn accept(listener: TcpListener, backend: &Backend) {
    let pending = mesh::HandshakeLimiter::of(PENDING_MAX);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };

        let (backend, slot) = (backend.clone(), pending.enter());
        background::spawn(async move {
            match backend {
                Backend::Local(server) => {
                    if let Err(error) = server.serve(stream, slot.out.cancelled()).await {
                        tracing::debug!(%error, "an SSH connection failed");
                    }
                }
                // The server limits unauthenticated connections, and its closing ends the relay.
                Backend::Relay(servers) => mesh::pass_on(stream, servers).await,
            }
        });
    }
}

async fn prune(receiver: Arc<Receiver>, raft: nodectl_raft::Handle) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        if let Err(error) = receiver.prune(&raft.view().state).await {
            tracing::warn!(%error, "could not delete the repository of a removed app");
        }
    }
}
