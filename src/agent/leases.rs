//! Leases for exclusive instances: which ones may run, and when the lease was requested. The node
//! renews leases and the shims enforce them.

use nodectl_model::app::placement::EXCLUSIVE_FRESH;
use nodectl_model::ids::InstanceId;
use nodectl_runtime::BootTime;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

/// A quorum's confirmation that, at some time after `asked_at`, these instances were assigned here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Confirmed {
    pub asked_at: BootTime,
    pub instances: BTreeSet<InstanceId>,
}

/// The latest confirmation. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Leases(watch::Sender<Confirmed>);

impl Default for Leases {
    fn default() -> Self {
        Self(watch::Sender::new(Confirmed::default()))
    }
}

/// How long a start waits for a confirmation. Covers several requests.
const PATIENCE: Duration = Duration::from_secs(10);

impl Leases {
    /// Stores a confirmation unless a newer one is known.
    pub fn put(&self, confirmed: Confirmed) {
        self.0.send_if_modified(|known| {
            let is_newer = confirmed.asked_at > known.asked_at;
            if is_newer {
                *known = confirmed;
            }
            is_newer
        });
    }

    pub fn watch(&self) -> watch::Receiver<Confirmed> {
        self.0.subscribe()
    }

    /// Waits for a confirmation fresh enough to start the instance, and returns when it was requested.
    ///
    /// # Errors
    /// The servers do not confirm the instance or are unreachable.
    pub async fn fresh(&self, instance: InstanceId) -> Result<BootTime, String> {
        self.fresh_within(instance, PATIENCE).await
    }

    async fn fresh_within(&self, instance: InstanceId, timeout: Duration) -> Result<BootTime, String> {
        let is_fresh = |known: &Confirmed| {
            known.instances.contains(&instance) && known.asked_at.age() <= EXCLUSIVE_FRESH
        };
        let mut words = self.watch();
        match tokio::time::timeout(timeout, words.wait_for(is_fresh)).await {
            Ok(Ok(known)) => Ok(known.asked_at),
            _ => Err("waiting for a server to grant its exclusive lease".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(ago_ms: u64, instances: &[u64]) -> Confirmed {
        let asked_at = BootTime(BootTime::now().0.saturating_sub(ago_ms));
        Confirmed { asked_at, instances: instances.iter().copied().map(InstanceId).collect() }
    }

    /// Uses a short timeout, since no confirmation arrives during the wait.
    async fn fresh(leases: &Leases, instance: u64) -> Result<BootTime, String> {
        leases.fresh_within(InstanceId(instance), Duration::from_millis(1)).await
    }

    #[tokio::test]
    async fn start_requires_a_fresh_lease_for_the_instance() {
        let leases = Leases::default();
        leases.put(word(100, &[1]));
        assert!(fresh(&leases, 1).await.is_ok());

        fresh(&leases, 2).await.expect_err("nobody spoke of it");
        // An older response that arrives late is ignored.
        leases.put(word(200, &[1, 2]));
        fresh(&leases, 2).await.expect_err("an old word was taken");
        leases.put(word(50, &[2]));
        assert!(fresh(&leases, 2).await.is_ok());

        fresh(&leases, 1).await.expect_err("it was confirmed no more");
        let leases = Leases::default();
        leases.put(word(6000, &[1]));
        fresh(&leases, 1).await.expect_err("the word was too old");
    }
}
