//! Runs a loop under `background` for as long as this server is the leader.

use crate::store::Store;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_raft::{Handle, Leadership};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// For the changes that nothing announces: a store's leader, the feature level and the end of a rehearsal.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Well below the smallest step by which cluster time is set back.
const REWIND_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Calls `start` with the term whenever this server becomes the leader, and drops the returned loop when
/// that term ends. It starts afresh when cluster time is set back, because the timers in its memory are then
/// wrong. A loop that panics or returns has ended, and `policy` says what that means.
pub(crate) fn spawn_while_leader<F>(
    tasks: &mut Tasks,
    name: &'static str,
    policy: Policy,
    mut leader: LeaderWatch,
    mut start: impl FnMut(u64) -> F + Send + 'static,
) where
    F: Future<Output = ()> + Send + 'static,
{
    tasks.spawn_until_shutdown(name, policy, async move {
        loop {
            let Some(term) = leader.term() else {
                leader.changed_from(None).await;
                continue;
            };

            tracing::debug!(name, term, "starting a leader loop");
            let rewound = leader.clone().rewound();
            tokio::select! {
                biased;
                () = rewound => tracing::debug!(name, term, "restarting a leader loop after a time change"),
                () = leader.changed_from(Some(term)) => tracing::debug!(name, term, "stopped a leader loop"),
                () = start(term) => return Ok(()),
            }
        }
    });
}

/// Tells whether a leader loop should run. In a rehearsal or below the feature floor it should not, unless it
/// opts in.
#[derive(Clone)]
pub(crate) struct LeaderWatch {
    store: Arc<dyn Store>,
    /// `None` if the store must be polled.
    leadership: Option<watch::Receiver<Leadership>>,
    runs_below_floor: bool,
    stops_at_rewind: bool,
    runs_in_rehearsal: bool,
}

impl LeaderWatch {
    pub fn of_raft(raft: &Handle) -> Self {
        Self {
            store: Arc::new(raft.clone()),
            leadership: Some(raft.leadership()),
            runs_below_floor: false,
            stops_at_rewind: true,
            runs_in_rehearsal: false,
        }
    }

    /// Follows [`Store::leader`], by which a leader that has lost its quorum no longer counts.
    pub fn of_store(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            leadership: None,
            runs_below_floor: false,
            stops_at_rewind: true,
            runs_in_rehearsal: false,
        }
    }

    /// For a loop that changes only the membership.
    pub fn also_below_floor(self) -> Self {
        Self { runs_below_floor: true, ..self }
    }

    /// For a loop that changes nothing outside the cluster, or checks the gate itself.
    pub fn also_in_rehearsal(self) -> Self {
        Self { runs_in_rehearsal: true, ..self }
    }

    /// Keeps the loop running when cluster time is set back.
    pub fn across_rewinds(self) -> Self {
        Self { stops_at_rewind: false, ..self }
    }

    /// Completes when cluster time has gone back.
    async fn rewound(self) {
        let mut last = self.store.now();
        loop {
            clock::tick(REWIND_POLL_INTERVAL).await;
            let now = self.store.now();
            if self.stops_at_rewind && std::mem::replace(&mut last, now).since(now) > REWIND_POLL_INTERVAL {
                return;
            }
        }
    }

    /// The current term, if the loop should run.
    fn term(&self) -> Option<u64> {
        self.leading_term().filter(|_| {
            let state = self.store.view().state;
            (self.runs_below_floor || !state.is_below_floor())
                && (self.runs_in_rehearsal || !state.is_rehearsal())
        })
    }

    fn leading_term(&self) -> Option<u64> {
        let Some(leadership) = &self.leadership else {
            let leader = self.store.leader();
            return leader.is_this.then_some(leader.term);
        };
        let leadership = *leadership.borrow();
        leadership.is_leader.then_some(leadership.term)
    }

    async fn changed_from(&mut self, term: Option<u64>) {
        while self.term() == term {
            let waits_for_level = term.is_none() && self.leading_term().is_some();
            let was_notified = match &mut self.leadership {
                Some(leadership) if !waits_for_level => leadership.changed().await.is_ok(),
                _ => false,
            };
            if !was_notified {
                nodectl_base::rest::poll(POLL_INTERVAL).await;
            }
        }
    }
}
