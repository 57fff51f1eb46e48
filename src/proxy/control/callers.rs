//! The node's list of container identities, which the proxy needs to apply the network policy.
//!
//! The list does not depend on the cluster state: it covers every container of the node from before
//! its first packet until it is detached, whether or not it is ready or an instance at all.

use super::wire;
use crate::{ANSWER_TIMEOUT, Error};
use nodectl_model::routes::policy::{Caller, Callers};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// The applied version while no running proxy uses the list. Nothing waits then: the next proxy
/// starts with the newest list.
pub(super) const NOT_NEEDED: u64 = u64::MAX;

/// One version of the list.
#[derive(Debug, Default)]
pub(super) struct CallerList {
    version: u64,
    /// By container key.
    containers: BTreeMap<String, (IpAddr, Arc<Caller>)>,
    /// False until the node has adopted its containers. The proxy keeps its own list until then.
    is_complete: bool,
}

/// Edits the list. The supervisor sends each version to the proxy.
#[derive(Debug, Default)]
pub struct CallerHandle {
    pub(super) list: watch::Sender<CallerList>,
    /// The newest version that the proxy has confirmed.
    pub(super) applied: watch::Sender<u64>,
}

impl CallerHandle {
    /// Starts the list with the containers that an earlier node process left running.
    pub fn restore(&self, adopted: Vec<(String, IpAddr, Caller)>) {
        self.edit(|list| {
            let entries =
                adopted.into_iter().map(|(key, address, caller)| (key, (address, Arc::new(caller))));
            list.containers.extend(entries);
            list.is_complete = true;
        });
    }

    pub fn insert(&self, key: &str, address: IpAddr, caller: Caller) {
        self.edit(|list| {
            list.containers.retain(|_, (other, _)| *other != address);
            list.containers.insert(key.to_owned(), (address, Arc::new(caller)));
        });
    }

    pub fn remove(&self, key: &str) {
        self.edit(|list| drop(list.containers.remove(key)));
    }

    /// Waits until the proxy has every edit made so far.
    ///
    /// # Errors
    /// A running proxy did not confirm them in time.
    pub async fn flush(&self) -> Result<(), Error> {
        let version = self.list.borrow().version;
        let mut applied = self.applied.subscribe();
        let confirmed = async { applied.wait_for(|applied| *applied >= version).await.is_ok() };
        match tokio::time::timeout(ANSWER_TIMEOUT, confirmed).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(Error::NoAnswer),
        }
    }

    fn edit(&self, change: impl FnOnce(&mut CallerList)) {
        self.list.send_modify(|list| {
            change(list);
            list.version += 1;
        });
    }
}

impl CallerList {
    pub(super) fn to_wire(&self) -> Option<wire::Callers> {
        self.is_complete.then(|| {
            let callers: Callers = self.containers.values().cloned().collect();
            let json = serde_json::to_vec(&callers).expect("callers serialize to JSON");
            wire::Callers { version: self.version, json }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use nodectl_model::ids::TenantName;

    fn caller(tenant: &str) -> Caller {
        Caller::of_tenant(TenantName::new(tenant).unwrap())
    }

    fn sent(handle: &CallerHandle) -> Option<Vec<Caller>> {
        let callers: Callers = serde_json::from_slice(&handle.list.borrow().to_wire()?.json).unwrap();
        Some(callers.into_values().map(Arc::unwrap_or_clone).collect())
    }

    #[test]
    fn a_reused_address_belongs_to_its_newest_container() {
        let (handle, address) = (CallerHandle::default(), IpAddr::from([10, 0, 0, 2]));
        handle.remove("0.1");
        assert_eq!(sent(&handle), None, "an incomplete list would replace the proxy's");

        handle.restore(vec![("9.1".into(), address, caller("old"))]);
        handle.insert("10.1", address, caller("new"));
        assert_eq!(sent(&handle), Some(vec![caller("new")]));

        handle.remove("9.1");
        assert_eq!(sent(&handle), Some(vec![caller("new")]));
        handle.remove("10.1");
        assert_eq!(sent(&handle), Some(vec![]));
    }

    #[tokio::test]
    async fn flush_waits_until_the_proxy_has_confirmed_the_edits() {
        let handle = CallerHandle::default();
        handle.insert("1.1", IpAddr::from([10, 0, 0, 2]), caller("store"));
        assert!(handle.flush().now_or_never().is_none());
        handle.applied.send_replace(1);
        handle.flush().await.unwrap();
    }
}
