//! Decides from the checks of a commit whether its CI has passed. Pure; start at [`Tracker::update`].

use super::client::{Check, CheckState};
use nodectl_project::label::some_of;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// A quick check can pass before a slow one has reported that it exists.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// Above the settling time, even with the jitter of a poll.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(6);
const POLL_INTERVAL_MAX: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Passed,
    /// The commit has no check.
    Unreported,
    Pending {
        running: Vec<String>,
        /// Required checks that the commit does not have.
        missing: Vec<String>,
    },
    Failed(Vec<String>),
}

/// The checks of the commit that waits, and the time of their last change.
#[derive(Default)]
pub(crate) struct Tracker {
    seen: Option<(String, Vec<Check>, Instant)>,
}

impl Tracker {
    /// Without `required`, all checks count. `None` while those have passed too recently to be sure that they are all.
    pub fn update(
        &mut self,
        commit: &str,
        checks: Vec<Check>,
        required: &[String],
        now: Instant,
    ) -> Option<Verdict> {
        let verdict = Verdict::of(&checks, required);
        let unchanged = self.seen.as_ref().filter(|(seen, before, _)| seen == commit && *before == checks);
        let changed_at = unchanged.map_or(now, |(.., at)| *at);
        self.seen = Some((commit.to_owned(), checks, changed_at));

        let is_settling =
            verdict == Verdict::Passed && required.is_empty() && now < changed_at + SETTLING_TIME;
        (!is_settling).then_some(verdict)
    }

    /// `None` if no commit waits. It grows while nothing changes, since a failed commit may wait for days.
    pub fn poll_interval(&self, now: Instant) -> Option<Duration> {
        let (.., changed_at) = self.seen.as_ref()?;
        Some((now.duration_since(*changed_at) / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX))
    }
}

impl Verdict {
    fn of(checks: &[Check], required: &[String]) -> Self {
        let is_required = |check: &&Check| required.is_empty() || required.contains(&check.name);
        // No forge says why it skipped a job, so the job stands for all that may have come before it.
        let skipped = checks.iter().filter(is_required).filter(|check| check.state == CheckState::Skipped);
        let suites: BTreeSet<Option<u64>> = skipped.map(|check| check.suite).collect();

        let names = |state: CheckState| -> Vec<String> {
            let counted = checks.iter().filter(|check| is_required(check) || suites.contains(&check.suite));
            let in_state = counted.filter(|check| check.state == state);
            Vec::from_iter(in_state.map(|check| check.name.clone()).collect::<BTreeSet<_>>())
        };
        let failed = names(CheckState::Failed);
        let running = names(CheckState::Pending);
        let mut missing = required.to_vec();
        missing.retain(|name| checks.iter().all(|check| check.name != *name));

        if !failed.is_empty() {
            Self::Failed(failed)
        } else if !running.is_empty() || !missing.is_empty() {
            Self::Pending { running, missing }
        } else if checks.is_empty() {
            Self::Unreported
        } else {
            Self::Passed
        }
    }

    /// The reason that the commit is not deployed, for `repo ls`.
    pub fn message(&self) -> String {
        match self {
            Self::Passed => String::new(),
            Self::Unreported => "waiting for CI, which has not reported on this commit".to_owned(),
            Self::Pending { running, missing } => {
                let mut lines = Vec::new();
                if !running.is_empty() {
                    lines.push(format!("waiting for these checks to finish: {}", some_of(running)));
                }
                if !missing.is_empty() {
                    lines.push(format!("waiting for these checks to be reported: {}", some_of(missing)));
                }
                lines.join("\n")
            }
            Self::Failed(names) => {
                format!("these checks failed: {}\nthe commit is deployed if a rerun passes", some_of(names))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CheckState::{Failed, Passed, Pending, Skipped};
    use super::*;

    fn checks(states: &[(&str, CheckState)]) -> Vec<Check> {
        states
            .iter()
            .map(|(name, state)| Check { name: (*name).to_owned(), state: *state, suite: None })
            .collect()
    }

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn all_checks_count_unless_some_are_named() {
        let pending =
            |running, missing| Verdict::Pending { running: names(running), missing: names(missing) };
        for (states, required, expected) in [
            (&[][..], "", Verdict::Unreported),
            (&[("lint", Passed), ("test", Passed)], "", Verdict::Passed),
            (&[("lint", Passed), ("test", Pending)], "", pending("test", "")),
            (&[("lint", Failed), ("test", Pending)], "", Verdict::Failed(names("lint"))),
            (&[("lint", Failed), ("test", Passed)], "test", Verdict::Passed),
            (&[("test", Passed), ("test", Failed)], "test", Verdict::Failed(names("test"))),
            (&[("lint", Passed)], "lint test", pending("", "test")),
            (&[], "test", pending("", "test")),
            (&[("build", Failed), ("test", Skipped)], "test", Verdict::Failed(names("build"))),
            (&[("build", Pending), ("test", Skipped)], "test", pending("build", "")),
            (&[("build", Passed), ("test", Skipped)], "test", Verdict::Passed),
            (&[("docs", Skipped), ("lint", Failed), ("test", Passed)], "test", Verdict::Passed),
        ] {
            assert_eq!(Verdict::of(&checks(states), &names(required)), expected, "{states:?} {required}");
        }
    }

    #[test]
    fn a_skipped_job_does_not_depend_on_another_workflow() {
        let mut checks = checks(&[("fuzz", Failed), ("test", Skipped)]);
        checks[0].suite = Some(1);
        checks[1].suite = Some(2);
        assert_eq!(Verdict::of(&checks, &names("test")), Verdict::Passed);
    }

    #[test]
    fn a_pass_counts_once_no_further_check_has_appeared() {
        let start = Instant::now();
        let mut tracker = Tracker::default();
        let mut update = |seconds, commit, states: &[(&str, CheckState)]| {
            tracker.update(commit, checks(states), &[], start + Duration::from_secs(seconds))
        };
        let both = [("lint", Passed), ("test", Passed)];

        assert_eq!(update(0, "a", &both[..1]), None);
        assert_eq!(update(6, "a", &both), None);
        assert_eq!(update(7, "a", &both), None);
        assert_eq!(update(12, "a", &both), Some(Verdict::Passed));
        assert_eq!(update(18, "b", &both), None);
        assert_eq!(tracker.poll_interval(start + Duration::from_secs(218)), Some(Duration::from_secs(20)));
    }
}
