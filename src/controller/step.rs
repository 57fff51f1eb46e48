//! The controller's synchronous step: decides the next action from the state, leadership and time.

use super::canary_analysis::{self, Counts, Uncounted};
use super::waits::Waits;
use super::{Applied, Leadership};
use nodectl_model::ClusterState;
use nodectl_model::backoff::Backoff;
use nodectl_model::command::{Change, ChangeKind, Touched};
use nodectl_model::ids::AppKey;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::{WorkQueue, plan};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The loop's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    Propose {
        term: u64,
        changes: Vec<Change>,
    },
    /// Idle until that time or until the state changes.
    WaitUntil(Option<Timestamp>),
}

/// The backoff doubles with each failed proposal. An election takes about a second.
const RETRY: Backoff = Backoff::from_millis(50, 2000);
/// A concurrent state change causes a few rejections at most. This many in a row indicates a bug, so the
/// controller backs off instead of filling the log at disk speed.
const REFUSALS_IN_A_ROW: u32 = 10;

/// The controller's state between steps.
pub struct Controller {
    /// Request counters for canary analysis.
    counts: Arc<dyn Counts>,
    /// The term and its work queue. `None` while this node is not the leader.
    led: Option<(u64, WorkQueue)>,
    /// Reset with each term.
    waits: Waits,
    /// Apps with a delayed change, and the monotonic time at which to replan them.
    held: BTreeMap<AppKey, Duration>,
    /// The apps of the last proposal.
    proposed: BTreeSet<AppKey>,
    /// The number of changes in the last proposal.
    changes: usize,
    failures: u32,
    /// Consecutive proposals in which every change was rejected.
    refusals: u32,
    /// The delay before the next step after a proposal.
    pause: Option<Duration>,
}

impl Default for Controller {
    fn default() -> Self {
        Self::new(Arc::new(Uncounted))
    }
}

impl Controller {
    pub fn new(counts: Arc<dyn Counts>) -> Self {
        Self {
            counts,
            led: None,
            waits: Waits::default(),
            held: BTreeMap::new(),
            proposed: BTreeSet::new(),
            changes: 0,
            failures: 0,
            refusals: 0,
            pause: None,
        }
    }

    /// Queues the apps that applied commands touched. `steady`: as in [`Self::step`].
    pub fn touch(&mut self, state: &ClusterState, touched: &Touched, steady: Duration) {
        if let Some((_, queue)) = &mut self.led {
            queue.touch(state, touched);
            self.waits.update(state, Some(&touched.nodes), steady);
        }
    }

    /// Plans the queued apps. A new term starts with every app queued. `steady` is this server's monotonic
    /// clock, with an arbitrary origin.
    pub fn step(
        &mut self,
        state: &ClusterState,
        leadership: Leadership,
        now: Timestamp,
        steady: Duration,
    ) -> Next {
        if !leadership.is_leader {
            self.led = None;
            return Next::WaitUntil(None);
        }

        let term = leadership.term;
        if self.led.as_ref().is_none_or(|(led, _)| *led != term) {
            self.led = Some((term, WorkQueue::full()));
            (self.waits, self.held) = Default::default();
            self.waits.update(state, None, steady);
            self.failures = 0;
        }
        let Some((_, queue)) = &mut self.led else { return Next::WaitUntil(None) };

        // Cluster time never goes back, whatever this node's clock says.
        let now = now.max(state.now);
        queue.wake(now);
        queue.again(self.held.extract_if(.., |_, until| *until <= steady).map(|(app, _)| app));

        let wait = |queue: &WorkQueue, held: &BTreeMap<AppKey, Duration>| {
            let held = held.values().min().map(|until| now.saturating_add(until.saturating_sub(steady)));
            Next::WaitUntil(queue.wake_at().into_iter().chain(held).min())
        };
        if queue.is_empty() {
            return wait(queue, &self.held);
        }

        let planned = plan(state, queue.dirty(), now);
        queue.planned(state, &planned);
        let mut changes = planned.changes;
        let counts = &*self.counts;
        changes
            .extend(planned.trials.iter().filter_map(|app| canary_analysis::look(state, app, counts, now)));
        changes.retain(|change| {
            let Some(until) = self.waits.holds(state, change, steady) else { return true };
            self.held.extend(app_of(state, change).map(|app| (app, until)));
            false
        });
        if changes.is_empty() {
            return wait(queue, &self.held);
        }

        self.changes = changes.len();
        self.proposed = changes.iter().filter_map(|change| app_of(state, change)).collect();
        Next::Propose { term, changes }
    }

    /// Records an applied proposal, and replans if changes were rejected. `steady`: as in [`Self::step`].
    pub fn applied(&mut self, applied: &Applied, steady: Duration) {
        self.failures = 0;
        self.refusals = if applied.refused as usize >= self.changes { self.refusals + 1 } else { 0 };
        if self.refusals >= REFUSALS_IN_A_ROW {
            tracing::warn!(apps = ?self.proposed, "planned changes keep being rejected; backing off");
            let until = steady.saturating_add(RETRY.longest);
            self.held.extend(std::mem::take(&mut self.proposed).into_iter().map(|app| (app, until)));
        }
        self.again(applied.refused > 0);
        self.pause = Some(Duration::ZERO);
    }

    /// Records a proposal with an unknown outcome. Its apps are replanned from the latest state; if a change
    /// was applied after all, its duplicate is rejected.
    pub fn failed(&mut self) {
        self.again(true);
        self.pause = Some(RETRY.delay(self.failures));
        self.failures += 1;
    }

    /// How long to wait before the next step, unless something changes.
    pub fn pause(&mut self) -> Option<Duration> {
        self.pause.take()
    }

    fn again(&mut self, again: bool) {
        let apps = std::mem::take(&mut self.proposed);
        if let Some((_, queue)) = self.led.as_mut().filter(|_| again) {
            queue.again(apps);
        }
    }
}

fn app_of(state: &ClusterState, change: &Change) -> Option<AppKey> {
    match &change.kind {
        ChangeKind::Place { app, .. }
        | ChangeKind::EndDeployment { app, .. }
        | ChangeKind::Advance { app, .. }
        | ChangeKind::Judged { app, .. }
        | ChangeKind::Warn { app, .. }
        | ChangeKind::ExtendWatch { app }
        | ChangeKind::AdoptPort { app, .. }
        | ChangeKind::ShareRequests { app }
        | ChangeKind::OpenPeriods { app, .. }
        | ChangeKind::ForgetApp { app } => Some(app.clone()),
        ChangeKind::Preempt { by, .. } => Some(by.process.app.clone()),
        ChangeKind::Stop { instance, .. }
        | ChangeKind::Evict { instance, .. }
        | ChangeKind::Forget { instance, .. } => state.instance(*instance).map(|i| i.app.clone()),
    }
}
