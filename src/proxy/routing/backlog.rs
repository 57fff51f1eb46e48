//! The requests that wait for the node to archive them, and the budgets that select them.
//!
//! A worker only copies a selected request. The node takes the backlog every second, and formats it. A full
//! backlog keeps its oldest requests, because they show how an outage began.

use super::access_log::LoggedRequest;
use nodectl_model::ids::ProcessKey;
use prost::{Enumeration, Message};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The budgets of one service in one worker. docs/history.md states them.
const SAMPLES: Budget = Budget { burst: 1000, interval_ms: 100 };
const PROBLEMS: Budget = Budget { burst: 20_000, interval_ms: 10 };
/// About a megabyte a day, so that retention has no need to delete these.
const ONSETS: Budget = Budget { burst: 200, interval_ms: 5000 };

thread_local! {
    /// The backlogs that are not empty. They outlive their services until the node has taken them.
    static WAITING: RefCell<Vec<Rc<Backlog>>> = const { RefCell::new(Vec::new()) };
    static WAITING_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The archive has separate space for each class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum RequestClass {
    /// Neither failed nor slow.
    Sample = 0,
    /// Failed or slow.
    Problem = 1,
    /// The first failed or slow requests after a calm period, and a few of those that follow.
    Onset = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Ordinary,
    Failed,
    SlowHead,
    /// The head came in time. Downloads and event streams are like this all day.
    SlowBody,
}

/// The backlogs of all workers. A message on the control socket.
#[derive(Clone, PartialEq, Message)]
pub struct Backlogs {
    #[prost(uint64, tag = "1")]
    pub request: u64,
    #[prost(message, repeated, tag = "2")]
    pub services: Vec<ServiceBacklog>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ServiceBacklog {
    /// `APP` or `APP.TENANT`.
    #[prost(string, tag = "1")]
    pub app: String,
    #[prost(uint32, tag = "2")]
    pub app_number: u32,
    #[prost(string, tag = "3")]
    pub process: String,
    #[prost(message, repeated, tag = "4")]
    pub requests: Vec<LoggedRequest>,
    #[prost(message, optional, tag = "5")]
    pub skipped_samples: Option<SkippedPeriod>,
    #[prost(message, optional, tag = "6")]
    pub skipped_problems: Option<SkippedPeriod>,
}

/// The times of the first and the last request that were over budget.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct SkippedPeriod {
    #[prost(uint64, tag = "1")]
    pub from_nanos: u64,
    #[prost(uint64, tag = "2")]
    pub until_nanos: u64,
}

/// The backlog of one service in one worker.
#[derive(Debug, Default)]
pub struct Backlog {
    owner: RefCell<Option<(ProcessKey, u16)>>,
    waiting: RefCell<Option<Box<ServiceBacklog>>>,
    samples: Bucket,
    failed: ProblemBuckets,
    slow_heads: ProblemBuckets,
    slow_bodies: Bucket,
}

#[derive(Debug, Default)]
struct ProblemBuckets {
    onsets: Bucket,
    others: Bucket,
}

#[derive(Clone, Copy)]
struct Budget {
    burst: u64,
    interval_ms: u64,
}

/// A token bucket, stored as the time at which it is full again.
#[derive(Debug, Default)]
struct Bucket(Cell<u64>);

/// Empties this worker's backlogs.
pub fn take() -> Vec<ServiceBacklog> {
    WAITING_BYTES.set(0);
    let backlogs = WAITING.take().into_iter().filter_map(|backlog| {
        let waiting = backlog.waiting.take()?;
        let (key, app_number) = backlog.owner.borrow().clone()?;
        Some(ServiceBacklog {
            app: key.app.dotted(),
            app_number: app_number.into(),
            process: key.process.to_string(),
            ..*waiting
        })
    });
    backlogs.collect()
}

impl Backlog {
    pub fn set_owner(&self, key: &ProcessKey, app_number: u16) {
        self.owner.replace(Some((key.clone(), app_number)));
    }

    /// Keeps a request if its budget allows, and otherwise notes the gap. `now_ms` is monotonic.
    pub fn offer(
        self: &Rc<Self>,
        verdict: Verdict,
        at_nanos: u64,
        now_ms: u64,
        copy: impl FnOnce() -> LoggedRequest,
    ) {
        let mut waiting = self.waiting.borrow_mut();
        let waiting = waiting.get_or_insert_with(|| {
            // The list is gone if the thread is ending.
            let _ = WAITING.try_with(|all| all.borrow_mut().push(Rc::clone(self)));
            Box::default()
        });

        if let Some(class) = self.admit(verdict, now_ms).filter(|class| has_capacity(*class)) {
            let request = LoggedRequest { class: class.into(), ..copy() };
            WAITING_BYTES.set(WAITING_BYTES.get() + request.memory_bytes());
            waiting.requests.push(request);
            return;
        }

        let skipped = match verdict {
            Verdict::Ordinary => &mut waiting.skipped_samples,
            _ => &mut waiting.skipped_problems,
        };
        skipped.get_or_insert(SkippedPeriod { from_nanos: at_nanos, until_nanos: 0 }).until_nanos = at_nanos;
    }

    fn admit(&self, verdict: Verdict, now_ms: u64) -> Option<RequestClass> {
        match verdict {
            Verdict::Ordinary => self.samples.take(SAMPLES, now_ms).then_some(RequestClass::Sample),
            Verdict::Failed => self.failed.admit(now_ms),
            Verdict::SlowHead => self.slow_heads.admit(now_ms),
            Verdict::SlowBody => self.slow_bodies.take(PROBLEMS, now_ms).then_some(RequestClass::Problem),
        }
    }
}

impl ProblemBuckets {
    fn admit(&self, now_ms: u64) -> Option<RequestClass> {
        if self.onsets.take(ONSETS, now_ms) {
            return Some(RequestClass::Onset);
        }
        self.others.take(PROBLEMS, now_ms).then_some(RequestClass::Problem)
    }
}

impl Bucket {
    fn take(&self, budget: Budget, now_ms: u64) -> bool {
        let full_at_ms = self.0.get().max(now_ms) + budget.interval_ms;
        let has_token = full_at_ms <= now_ms + budget.burst * budget.interval_ms;
        if has_token {
            self.0.set(full_at_ms);
        }
        has_token
    }
}

/// Bounds a worker's memory while the node is down. Each class leaves space for the more important ones.
fn has_capacity(class: RequestClass) -> bool {
    let limit_bytes = match class {
        RequestClass::Sample => 1 << 20,
        RequestClass::Problem => 6 << 20,
        RequestClass::Onset => 8 << 20,
    };
    WAITING_BYTES.get() < limit_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};

    fn backlog() -> Rc<Backlog> {
        let app = AppKey { tenant: TenantName::new("red").unwrap(), app: AppName::new("shop").unwrap() };
        let backlog = Rc::new(Backlog::default());
        backlog.set_owner(&ProcessKey { app, process: ProcessName::new("web").unwrap() }, 7);
        backlog
    }

    fn counts(taken: &ServiceBacklog) -> [usize; 3] {
        [0, 1, 2].map(|class| taken.requests.iter().filter(|request| request.class == class).count())
    }

    #[test]
    fn floods_spend_only_their_own_budgets_and_are_noted() {
        let backlog = backlog();
        for at in 1..=30_000 {
            backlog.offer(Verdict::Ordinary, at, 1, LoggedRequest::default);
            backlog.offer(Verdict::Failed, at, 1, LoggedRequest::default);
        }
        backlog.offer(Verdict::SlowHead, 30_001, 1, LoggedRequest::default);

        let taken = take().remove(0);
        assert_eq!(counts(&taken), [1000, 20_000, 201]);
        assert_eq!(taken.skipped_samples, Some(SkippedPeriod { from_nanos: 1001, until_nanos: 30_000 }));
        assert_eq!(taken.skipped_problems, Some(SkippedPeriod { from_nanos: 20_201, until_nanos: 30_000 }));

        (0..50).for_each(|at| backlog.offer(Verdict::Ordinary, at, 1001, LoggedRequest::default));
        assert_eq!(counts(&take()[0]), [10, 0, 0]);
    }

    #[test]
    fn backlog_is_bounded_without_a_node_and_outlives_its_service() {
        let backlog = backlog();
        (0..100_000).for_each(|at| backlog.offer(Verdict::Ordinary, at, at * 1000, LoggedRequest::default));
        backlog.offer(Verdict::Failed, 100_000, 100_000_000, LoggedRequest::default);
        drop(backlog);

        let taken = take().remove(0);
        assert_eq!(taken.app, "shop.red");
        assert!(matches!(counts(&taken), [1000..10_000, 0, 1]), "{:?}", counts(&taken));
        assert!(take().is_empty());
    }
}
