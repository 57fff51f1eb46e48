//! Obtains and renews certificates through ACME (RFC 8555) for routes with `tls = "auto"`.
//!
//! ```text
//! state ─► plan ─► order (one task per host) ─► state ─► every node's proxy
//!                    │  ▲                                      ▲
//!                    ▼  │                                      │ validation
//!                     CA ──────────────────────────────────────┘
//! ```
//! Only the leader talks to the CA. The order's URL, its key, the challenge and the backoff are all
//! in the replicated state, so a new leader resumes an order instead of placing another.
//! `arrival` holds an order back until its name leads to the cluster.
//! `renewal` asks the CA when each certificate should be replaced, and `on_demand` admits the names of
//! routes with `tls = "on-demand"`. The records of dns-01 are written by `crate::dns`.

mod account;
mod arrival;
mod error;
mod http;
mod locate;
mod on_demand;
mod order;
mod plan;
mod renewal;

pub use account::account_url;
pub use on_demand::admit;

use crate::settings::write_settings;
use crate::store::StoreError;
use crate::vault::Vault;
use error::Error;
use nodectl_base::background;
use nodectl_base::fair_queue::{Limits, Owner};
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ingress::acme_directory;
use nodectl_model::ingress::certificates::CertificateIndex;
use nodectl_raft::Handle;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// Keeps the request rate far below the limits of public CAs.
const ORDERS: Limits = Limits { per_tenant: 4, total: 8, reserve: 4 };
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// With an unchanged state, only the passing of time can make an order due.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The dependencies that all orders share.
struct Issuer {
    raft: Handle,
    vault: Vault,
    /// The HTTP listener of this node's proxy, through which apps are asked about on-demand names.
    proxy: SocketAddr,
    /// Held while the account is loaded, so that concurrent orders register only one.
    account_lock: tokio::sync::Mutex<account::Replacements>,
}

impl Issuer {
    async fn write(&self, writes: Vec<SettingWrite>) -> Result<(), StoreError> {
        write_settings(&self.raft, &self.vault, "acme", writes).await
    }
}

/// Issues certificates during one term. Never returns; dropping it cancels all orders.
pub(crate) async fn run(raft: Handle, vault: Vault, has_local_ca: bool, proxy: SocketAddr) {
    let issuer = Arc::new(Issuer { raft, vault, proxy, account_lock: tokio::sync::Mutex::default() });
    tokio::join!(
        place_orders(Arc::clone(&issuer), has_local_ca),
        arrival::run(&issuer),
        renewal::run(&issuer, has_local_ca),
        account::register_when_chosen(&issuer),
    );
}

/// The hosts of the apps' routes. The others, such as the dashboard's, are the cluster's.
fn owners_of_hosts(state: &ClusterState) -> BTreeMap<String, Owner> {
    let mut owners = BTreeMap::new();
    for app in state.apps.keys().cloned().chain(state.declared_service_keys()) {
        owners.extend(state.acme_hosts_of(&app).into_iter().map(|host| (host, Owner::from(&app.tenant))));
    }
    owners
}

async fn place_orders(issuer: Arc<Issuer>, has_local_ca: bool) {
    let mut running: BTreeMap<String, (Owner, AbortOnDropHandle<()>)> = BTreeMap::new();
    let mut planned: Option<(ClusterState, Instant)> = None;
    let mut certificates = CertificateIndex::default();
    loop {
        rest::poll(POLL_INTERVAL).await;
        // Before reading the state, so that it includes the last write of every finished order.
        running.retain(|_, (_, task)| !task.is_finished());

        let state = issuer.raft.view().state;
        let Some(directory) = acme_directory(&state, has_local_ca) else {
            running.clear();
            planned = None;
            continue;
        };

        let is_current = |(seen, at): &(ClusterState, Instant)| {
            seen.settings.ptr_eq(&state.settings)
                && seen.apps.ptr_eq(&state.apps)
                && at.elapsed() < IDLE_INTERVAL
        };
        if planned.as_ref().is_some_and(is_current) {
            continue;
        }

        match &planned {
            Some((seen, _)) => certificates.follow(seen, &state),
            None => certificates = CertificateIndex::of(&state),
        }
        let hosts = state.hosts_to_order(&state.acme_hosts());
        let plan = plan::plan(&state, &certificates, hosts, directory, issuer.raft.now().unix_ms);
        let owners = if plan.order.is_empty() { BTreeMap::new() } else { owners_of_hosts(&state) };
        for host in plan.order {
            let on_demand = || state.acme_order(&host)?.app.map(|app| Owner::from(&app.tenant));
            let owner = owners.get(&host).cloned().or_else(on_demand).unwrap_or(Owner::Cluster);
            let has_room = ORDERS.admit(&owner, running.values().map(|(owner, _)| owner)).is_ok();
            if has_room && !running.contains_key(&host) {
                tracing::info!(host, "ordering a certificate");
                let attempt =
                    order::attempt(Arc::clone(&issuer), state.clone(), directory.to_owned(), host.clone());
                running.insert(host, (owner, AbortOnDropHandle::new(background::spawn(attempt))));
            }
        }

        if !plan.cleanup.is_empty()
            && let Err(error) = issuer.write(plan.cleanup).await
        {
            tracing::debug!(%error, "could not remove obsolete ACME records");
        }
        planned = Some((state, Instant::now()));
    }
}
