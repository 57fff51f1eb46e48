//! Tracks open connections by member, so that removing a member closes them.

use crate::Identity;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time for the API to end a removed login's calls with the reason. It refuses new ones meanwhile.
const LOGIN_GRACE: Duration = Duration::from_secs(1);

/// All live connections. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ConnectionRegistry(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    next: u64,
    live: BTreeMap<u64, (Identity, CancellationToken)>,
}

/// A connection's registration, removed on drop.
#[derive(Debug)]
pub struct Lifeline {
    all: ConnectionRegistry,
    number: u64,
    pub cut: CancellationToken,
}

impl ConnectionRegistry {
    pub fn hold(&self, identity: Identity) -> Lifeline {
        let cut = CancellationToken::new();
        let mut inner = self.0.lock().expect("no panic while it is locked");
        inner.next += 1;
        let number = inner.next;
        inner.live.insert(number, (identity, cut.clone()));
        Lifeline { all: self.clone(), number, cut }
    }

    /// Closes every connection whose identity is no longer a member.
    pub fn keep(&self, is_member: impl Fn(&Identity) -> bool) {
        let inner = self.0.lock().expect("no panic while it is locked");
        for (identity, cut) in inner.live.values().filter(|(identity, _)| !is_member(identity)) {
            match tokio::runtime::Handle::try_current().ok().filter(|_| identity.role.is_login()) {
                Some(runtime) => _ = runtime.spawn(super::accept::cancel_after(LOGIN_GRACE, cut.clone())),
                None => cut.cancel(),
            }
        }
    }
}

impl Drop for Lifeline {
    fn drop(&mut self) {
        self.cut.cancel();
        if let Ok(mut inner) = self.all.0.lock() {
            inner.live.remove(&self.number);
        }
    }
}
