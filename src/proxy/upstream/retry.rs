//! Decides whether a failed attempt is followed by another, and on which backends. Pure; `exchange.rs` does
//! the I/O.

use super::backend::Key;
use super::balance::Drawn;
use super::exchange::{By, Failed, Failure};
use crate::http::pages::Problem;
use nodectl_model::backoff::Backoff;
use std::time::Duration;

/// Repeats of a request that may have reached the app. One, because the request may be the cause of the failure.
const DEFAULT_RETRIES: u8 = 1;
/// Maximum attempts in total, most of them refused before anything was sent. Allows for a release with many
/// instances that has just been replaced.
pub const MAX_ATTEMPTS: usize = 24;
/// Backoff while an owner's table is behind ours. Nodes learn of a change within milliseconds of each other;
/// the waits add up to a second, and apply only if no other backend is available.
const TABLE_WAIT: Backoff = Backoff::from_millis(8, 600);
/// Maximum attempts on one backend that find their connection closed just before use.
const MAX_CLOSED: usize = 3;

/// The state of one request between its attempts.
#[derive(Debug)]
pub struct Retries {
    /// The release to pick a backend from.
    pub release: Drawn,
    /// Backends that the next attempt must not use.
    pub excluded: Vec<Key>,
    /// Backends that broke an attempt or share a zone with a lost node. Used only if no other is healthy.
    pub avoided: Vec<Key>,
    pub broken: BrokenAttempts,
    /// The next attempt bypasses the connection pool.
    pub needs_new_connection: bool,
    /// The excluded backends whose owners have an older table than ours.
    lagging: Vec<Key>,
    table_wait: Duration,
    closed_attempts: usize,
    problem: Problem,
    is_sent: bool,
}

/// The attempts of one request that failed after it was sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct BrokenAttempts {
    total: u8,
    pub last: Option<By>,
}

/// An attempt that ended without a response.
#[derive(Debug)]
pub struct FailedAttempt {
    pub failure: Failure,
    pub backend: Key,
    pub resend: Resend,
    /// The route's `retries`.
    pub max_retries: Option<u8>,
}

/// The condition under which a request can be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resend {
    /// It is idempotent, or no backend has received any of its body.
    Always,
    IfUnprocessed,
    /// The start of its body is no longer buffered, or the client has aborted it.
    Never,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Retry,
    /// Retry if the worker's retry budget allows it.
    RetryWithinBudget,
    GiveUp,
}

impl BrokenAttempts {
    /// Whether the request may be repeated if its current attempt breaks too.
    pub fn allows_repeat(self, max_retries: Option<u8>) -> bool {
        self.total < max_retries.unwrap_or(DEFAULT_RETRIES)
    }
}

impl Retries {
    pub fn new(release: Drawn, needs_new_connection: bool) -> Self {
        Self {
            release,
            excluded: Vec::new(),
            needs_new_connection,
            lagging: Vec::new(),
            table_wait: TABLE_WAIT.first,
            avoided: Vec::new(),
            broken: BrokenAttempts::default(),
            closed_attempts: 0,
            problem: Problem::NothingReady,
            is_sent: false,
        }
    }

    pub fn handle_failure(&mut self, attempt: FailedAttempt) -> Decision {
        let decision = match &attempt.failure {
            Failure::NotSent(problem) => self.exclude(attempt.backend, problem.clone()),
            Failure::Refused => self.exclude(attempt.backend, Problem::Unreachable),
            Failure::OwnerLags => self.handle_lagging_owner(attempt.backend),
            Failure::Closed => self.handle_closed(attempt.backend),
            Failure::NodeSuspected => self.handle_broken(&attempt, By::Node),
            Failure::Broken(by) => self.handle_broken(&attempt, *by),
            Failure::Final(problem) => {
                self.problem = problem.clone();
                self.is_sent = true;
                Decision::GiveUp
            }
        };

        if attempt.resend == Resend::Never { Decision::GiveUp } else { decision }
    }

    /// Returns the delay after which the backends of lagging owners are worth another attempt, if there are any.
    pub fn handle_no_backend(&mut self) -> Option<Duration> {
        if self.lagging.is_empty() {
            return None;
        }

        self.excluded.retain(|backend| !self.lagging.contains(backend));
        self.lagging.clear();

        let delay = self.table_wait;
        self.table_wait = TABLE_WAIT.after(delay);
        Some(delay)
    }

    /// While all instances are being replaced, the attempts may run out before one accepts the request, so an
    /// unsent request may wait even if backends are left.
    pub fn give_up(self, has_backends_left: bool) -> Failed {
        Failed { problem: self.problem, sent: self.is_sent, may_wait: !has_backends_left || !self.is_sent }
    }

    fn exclude(&mut self, backend: Key, problem: Problem) -> Decision {
        self.problem = problem;
        self.excluded.push(backend);
        Decision::Retry
    }

    fn handle_lagging_owner(&mut self, backend: Key) -> Decision {
        if self.table_wait < TABLE_WAIT.longest {
            self.lagging.push(backend);
        }
        self.exclude(backend, Problem::NothingReady)
    }

    fn handle_closed(&mut self, backend: Key) -> Decision {
        self.problem = Problem::Unreachable;
        self.needs_new_connection = true;
        self.closed_attempts += 1;
        if self.closed_attempts == MAX_CLOSED {
            self.excluded.push(backend);
        }
        Decision::Retry
    }

    fn handle_broken(&mut self, attempt: &FailedAttempt, by: By) -> Decision {
        let is_exhausted = !self.broken.allows_repeat(attempt.max_retries);
        self.needs_new_connection = true;
        self.problem = Problem::Unreachable;
        self.is_sent = true;
        self.broken.total = self.broken.total.saturating_add(1);
        self.broken.last = Some(by);
        if by == By::Node {
            self.excluded.push(attempt.backend);
        } else {
            self.avoided.push(attempt.backend);
        }
        if by == By::App {
            // This release may be faulty, so fall back to the one with the largest share.
            self.release = Drawn::default();
        }

        if attempt.resend != Resend::Always || is_exhausted {
            return Decision::GiveUp;
        }

        match by {
            // The retry uses a new connection, so this happens once per request, and an app that closes after
            // each response is not down.
            By::PooledConnection => Decision::Retry,
            // The remaining nodes take over the load of the first that fails.
            By::Node if self.broken.total == 1 => Decision::Retry,
            By::Node | By::App => Decision::RetryWithinBudget,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::*;
    use super::*;
    use nodectl_model::ids::InstanceId;

    const BACKEND: Key = (InstanceId(1), 0);

    fn fail(retries: &mut Retries, failure: Failure, resend: Resend) -> Decision {
        let attempt = FailedAttempt { failure, backend: BACKEND, resend, max_retries: Some(2) };
        retries.handle_failure(attempt)
    }

    #[test]
    fn request_is_retried_only_if_that_is_safe() {
        for (failure, resend, expected, is_sent) in [
            (Failure::Refused, Resend::IfUnprocessed, Retry, false),
            (Failure::Refused, Resend::Never, GiveUp, false),
            (Failure::Closed, Resend::IfUnprocessed, Retry, false),
            (Failure::Broken(By::PooledConnection), Resend::Always, Retry, true),
            (Failure::Broken(By::PooledConnection), Resend::IfUnprocessed, GiveUp, true),
            (Failure::Broken(By::App), Resend::Always, RetryWithinBudget, true),
            (Failure::Final(Problem::TimedOut), Resend::Always, GiveUp, true),
        ] {
            let (mut retries, case) =
                (Retries::new(Drawn::default(), false), format!("{failure:?} {resend:?}"));
            assert_eq!(fail(&mut retries, failure, resend), expected, "{case}");
            assert_eq!(retries.give_up(true).sent, is_sent, "{case}");
        }
    }

    #[test]
    fn first_node_failure_is_free_and_the_route_limits_the_rest() {
        let mut retries = Retries::new(Drawn::default(), false);
        let decisions = [(); 3].map(|()| fail(&mut retries, Failure::NodeSuspected, Resend::Always));
        assert_eq!(decisions, [Retry, RetryWithinBudget, GiveUp]);
    }

    #[test]
    fn request_is_repeated_once_by_default() {
        for by in [By::App, By::PooledConnection, By::Node] {
            let mut retries = Retries::new(Drawn::default(), false);
            let decisions = std::iter::repeat_with(|| {
                retries.handle_failure(FailedAttempt {
                    failure: Failure::Broken(by),
                    backend: BACKEND,
                    resend: Resend::Always,
                    max_retries: None,
                })
            });
            assert_eq!(decisions.take_while(|decision| *decision != GiveUp).count(), 1, "{by:?}");
        }
    }

    #[test]
    fn lagging_owner_is_tried_again_for_about_a_second() {
        let mut retries = Retries::new(Drawn::default(), false);
        let delays = std::iter::from_fn(|| {
            assert!(retries.excluded.is_empty());
            fail(&mut retries, Failure::OwnerLags, Resend::IfUnprocessed);
            Some(retries.handle_no_backend()?.as_millis())
        });
        assert_eq!(Vec::from_iter(delays), [8, 16, 32, 64, 128, 256, 512]);
    }
}
