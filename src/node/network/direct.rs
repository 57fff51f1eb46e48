//! Keeps the paths that bypass the proxy in step with the routing table and this node's containers.

use nodectl_base::background::{self, Policy, Tasks};
use nodectl_base::errors::chain;
use nodectl_base::telemetry::Health;
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::direct::{Container, Containers, Offers, Paths};
use nodectl_model::routes::policy::Caller;
use nodectl_runtime::group::HOLDER_ATTEMPT;
use nodectl_runtime::network::{Namespace, Namespaces, Network};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, OnceCell, watch};

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Time for a stopping service to accept the connections that the kernel has already completed.
const ACCEPT_TIME: Duration = Duration::from_millis(250);
/// Without a quorum, the first table follows the timeout for the node's reports.
const FIRST_TABLE_TIMEOUT: Duration = super::REPORTS_TIMEOUT.saturating_add(Duration::from_secs(2));

type Tables = watch::Receiver<Option<Arc<RoutingTable>>>;

pub(crate) struct DirectPaths {
    network: Arc<Network>,
    tables: Tables,
    first_table: FirstTable,
    /// By the runtime's key.
    attached: Mutex<BTreeMap<String, Attached>>,
    /// Locked during an update, so that updates stay in order.
    written: tokio::sync::Mutex<Written>,
    failed: Notify,
}

struct Attached {
    address: Ipv4Addr,
    namespace: Arc<Namespace>,
    /// `None` until it is identified.
    container: Option<Container>,
}

#[derive(Default)]
struct Written {
    paths: Arc<Paths>,
    /// The inputs of `paths`; `None` unless the kernel has them.
    offers: Option<Offers>,
}

/// Delays new containers until a starting node has a routing table. Before that they would have no internal names, no
/// direct paths and no IPv6.
#[derive(Default)]
struct FirstTable(OnceCell<()>);

impl FirstTable {
    /// Times out only once, because a node whose state is behind its proxy's may publish no table for a long time.
    async fn wait(&self, mut tables: Tables, limit: Duration) {
        let arrival = || async move {
            let published = async { tables.wait_for(Option::is_some).await.is_ok() };
            if tokio::time::timeout(limit, published).await.is_err() {
                tracing::warn!("starting containers before the first routing table");
            }
        };
        self.0.get_or_init(arrival).await;
    }
}

impl DirectPaths {
    pub fn new(network: Arc<Network>, tables: Tables) -> Self {
        Self {
            network,
            tables,
            first_table: FirstTable::default(),
            attached: Mutex::default(),
            written: Default::default(),
            failed: Notify::new(),
        }
    }

    pub fn attach(&self, key: &str, address: IpAddr, namespace: Namespace) {
        if let IpAddr::V4(address) = address {
            let attached = Attached { address, namespace: Arc::new(namespace), container: None };
            self.attached().insert(key.to_owned(), attached);
        }
    }

    /// Returns once the container has its paths, because its first connections may last as long as it does.
    pub async fn identify(&self, key: &str, identity: Caller) {
        self.set_identity(key, identity);
        self.first_table.wait(self.tables.clone(), FIRST_TABLE_TIMEOUT).await;
        self.update_or_retry_later().await;
    }

    /// Adds a container of the previous node process. Call it before the first table is published.
    pub fn adopt(&self, container: &nodectl_runtime::Container) {
        if let Some((address, namespace)) = container.address().zip(container.network_namespace()) {
            self.attach(container.key(), address, namespace);
            self.set_identity(container.key(), container.identity());
        }
    }

    /// Sends the new connections of a container's services to the proxy, and gives it up to `limit` to accept the others.
    pub async fn drain(&self, key: &str, limit: Duration) {
        let Some((address, container)) = self.mark_draining(key) else { return };
        self.update_or_retry_later().await;

        let paths = Arc::clone(&self.written.lock().await.paths);
        let is_service = self.tables.borrow().as_ref().is_some_and(|table| container.is_service(table));
        if is_service && paths.callers.values().any(|steering| steering.callees.contains(&address)) {
            tokio::time::sleep(ACCEPT_TIME.min(limit)).await;
        }
    }

    /// Ends the paths to a container, before its address can be reused.
    pub async fn remove(&self, key: &str) {
        self.attached().remove(key);
        self.update_or_retry_later().await;
    }

    /// Follows the routing table.
    pub fn spawn(self: Arc<Self>, tasks: &mut Tasks) {
        let mut tables = self.tables.clone();
        tasks.spawn_until_shutdown("direct paths", Policy::Essential, async move {
            let mut health = Health::new("updating the containers' direct paths");
            loop {
                let is_current = health.record(self.update().await);
                tokio::select! {
                    Ok(()) = tables.changed() => {}
                    () = self.failed.notified() => {}
                    () = tokio::time::sleep(RETRY_AFTER), if !is_current => {}
                }
            }
        });
    }

    fn set_identity(&self, key: &str, identity: Caller) {
        if let Some(attached) = self.attached().get_mut(key) {
            attached.container = Some(Container { identity, is_draining: false });
        }
    }

    fn mark_draining(&self, key: &str) -> Option<(Ipv4Addr, Container)> {
        let mut all = self.attached();
        // The network of an instance with sidecars is attached to its holder.
        let holder = format!("{}.{HOLDER_ATTEMPT}", key.split_once('.')?.0);
        let key = if all.contains_key(key) { key } else { holder.as_str() };
        let attached = all.get_mut(key)?;
        let container = attached.container.as_mut()?;
        container.is_draining = true;
        Some((attached.address, container.clone()))
    }

    /// A failure stops no container, because the proxy carries its connections meanwhile.
    async fn update_or_retry_later(&self) {
        if self.update().await.is_err() {
            self.failed.notify_one();
        }
    }

    async fn update(&self) -> anyhow::Result<()> {
        let mut written = self.written.lock().await;
        let table = self.tables.borrow().clone();
        let Some(table) = table else { return Ok(()) };
        let (containers, namespaces) = self.identified();
        let offers = Offers::new(&table, &containers, &written.paths);
        if written.offers.as_ref() == Some(&offers) {
            return Ok(());
        }

        // The plan takes quadratic time in the number of containers.
        let previous = Arc::clone(&written.paths);
        let plan = move || Ok((offers.paths(&previous), offers));
        let (paths, offers) = background::blocking(plan, anyhow::Error::msg::<String>).await?;

        if written.offers.take().is_none() || *written.paths != paths {
            written.paths = Arc::new(paths);
            let result = self.network.set_paths(Arc::clone(&written.paths), namespaces).await;
            result.map_err(|error| anyhow::Error::msg(chain(&error)))?;
            tracing::debug!(containers = written.paths.callers.len(), "updated the direct paths");
        }
        written.offers = Some(offers);
        Ok(())
    }

    fn identified(&self) -> (Containers, Namespaces) {
        let mut containers = Containers::new();
        let mut namespaces = Namespaces::new();
        for attached in self.attached().values() {
            if let Some(container) = &attached.container {
                containers.insert(attached.address, container.clone());
                namespaces.insert(attached.address, Arc::clone(&attached.namespace));
            }
        }
        (containers, namespaces)
    }

    fn attached(&self) -> MutexGuard<'_, BTreeMap<String, Attached>> {
        self.attached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn containers_wait_for_the_first_table() {
        let (publisher, tables) = watch::channel(None);
        let first = FirstTable::default();
        let mut waiting = Box::pin(first.wait(tables, Duration::MAX));
        assert!(waiting.as_mut().now_or_never().is_none());

        publisher.send_replace(Some(Arc::default()));
        assert!(waiting.now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_missing_table_delays_containers_only_once() {
        let (_publisher, tables) = watch::channel(None);
        let first = FirstTable::default();
        first.wait(tables.clone(), Duration::ZERO).await;
        assert!(first.wait(tables, Duration::MAX).now_or_never().is_some());
    }
}
