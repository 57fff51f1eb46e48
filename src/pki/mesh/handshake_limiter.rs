//! Limits unauthenticated connections by evicting the oldest. Legitimate peers finish quickly, so
//! only stalled connections are evicted.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
pub struct HandshakeLimiter {
    most: usize,
    /// In arrival order. Finished entries are removed when a new one finds the queue full.
    inside: Mutex<VecDeque<CancellationToken>>,
}

impl HandshakeLimiter {
    pub fn of(most: usize) -> Arc<Self> {
        Arc::new(Self { most, inside: Mutex::default() })
    }

    /// Admits a connection, evicting the oldest if the limit is reached.
    pub fn enter(&self) -> Guest {
        let guest = Guest { out: CancellationToken::new() };
        let mut inside = self.inside.lock().unwrap_or_else(PoisonError::into_inner);
        if inside.len() >= self.most {
            inside.retain(|other| !other.is_cancelled());
        }
        while inside.len() >= self.most {
            inside.pop_front().expect("there are some").cancel();
        }

        inside.push_back(guest.out.clone());
        guest
    }
}

/// An admitted connection's slot. `out` is cancelled on eviction or drop.
#[derive(Debug)]
pub struct Guest {
    pub out: CancellationToken,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.out.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_limiter_evicts_the_oldest_pending_handshake() {
        let crowd = HandshakeLimiter::of(2);
        let (first, second) = (crowd.enter(), crowd.enter());
        drop(first);
        let third = crowd.enter();
        assert!(!second.out.is_cancelled() && !third.out.is_cancelled());
        let fourth = crowd.enter();
        assert!(second.out.is_cancelled());
        assert!(!third.out.is_cancelled() && !fourth.out.is_cancelled());
    }
}
