//! Decides the agent's next actions from the assignments, instance state and time. Pure; `run.rs`
//! performs them.

use super::track::{State, Track};
use nodectl_model::app::ProcessSpec;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Desired, Phase};
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Fetch, unpack, create, start.
    Start { instance: InstanceId, attempt: u32 },
    /// Leave routing, wait for what is in flight, signal, wait, kill, remove.
    Stop { instance: InstanceId, attempt: u32 },
    /// Kill an instance that failed its health checks for too long. A restart follows.
    Kill { instance: InstanceId, attempt: u32 },
    /// It passed its first health check: run its uptests before it gets traffic.
    RunUptests { instance: InstanceId, attempt: u32 },
    /// Report the instance's status to the cluster.
    Report { instance: InstanceId },
    /// Drop an instance that is no longer assigned and has no container.
    Forget { instance: InstanceId },
}

/// The actions to perform now, and when to step again if no event arrives first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub actions: Vec<Action>,
    pub wake_at: Option<Timestamp>,
}

/// Advances every track.
///
/// `confirmed` lists the exclusive instances that may start. Every start needs a confirmation, because this
/// node's view may be stale and another copy may run elsewhere. `may_stop` is false until the view reaches
/// the index that this node last acted on, so a stale view stops nothing.
pub fn step(
    assigned: &Assignments,
    tracks: &mut BTreeMap<InstanceId, Track>,
    confirmed: &BTreeSet<InstanceId>,
    may_stop: bool,
    now: Timestamp,
) -> Step {
    step_withholding(assigned, tracks, confirmed, &BTreeSet::new(), may_stop, now)
}

/// Like [`step`], but starts none of the instances in `withheld`.
pub(crate) fn step_withholding(
    assigned: &Assignments,
    tracks: &mut BTreeMap<InstanceId, Track>,
    confirmed: &BTreeSet<InstanceId>,
    withheld: &BTreeSet<InstanceId>,
    may_stop: bool,
    now: Timestamp,
) -> Step {
    let mut step = Step::default();
    let mut known = BTreeSet::new();
    for assignment in &assigned.instances {
        let id = assignment.instance.id;
        known.insert(id);

        let track = tracks.entry(id).or_insert_with(|| Track::absent(id, &assignment.instance.observed, now));
        if !is_planted(Bug::IgnoresWhatWasHeard) {
            track.catch_up(&assignment.instance.observed, now);
        }

        match assignment.instance.desired {
            Desired::Run => {
                let is_exclusive = assignment.process().is_some_and(|p| p.placement.exclusive);
                let may_start =
                    !is_exclusive || confirmed.contains(&id) || is_planted(Bug::StartsUnconfirmed);
                run(assignment, track, may_start && !withheld.contains(&id), now, &mut step);
            }
            Desired::Stop if may_stop => stop(track, &mut step),
            Desired::Stop => {}
        }

        // Report again if the cluster is behind: a report was lost in a leader failure, or was ignored
        // because the previous node process had sent a later one.
        let observed = &assignment.instance.observed;
        let current = track.observed();
        if (observed.attempt, observed.step) < (current.attempt, current.step) {
            step.report(id);
        }
    }

    let unknown: Vec<InstanceId> = tracks.keys().copied().filter(|id| !known.contains(id)).collect();
    for id in unknown {
        let track = tracks.get_mut(&id).expect("its key was just read");
        if !track.may_exist() {
            // A stale view may not list the instance yet, and its attempt number is still needed.
            if may_stop {
                step.actions.push(Action::Forget { instance: id });
            }
        } else if may_stop && matches!(track.state, State::Up | State::Killed) {
            track.begin_stop();
            step.actions.push(Action::Stop { instance: id, attempt: track.attempt });
        }
    }

    step
}

impl Step {
    fn report(&mut self, instance: InstanceId) {
        let report = Action::Report { instance };
        if !self.actions.contains(&report) {
            self.actions.push(report);
        }
    }
    fn wake_by(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |old| old.min(at)));
    }
}

fn run(assignment: &Assignment, track: &mut Track, may_start: bool, now: Timestamp, step: &mut Step) {
    let id = assignment.instance.id;
    let is_over = assignment.instance.observed.phase == Phase::Stopped;
    let has_one_attempt = |process: &ProcessSpec| {
        process.once && (is_over || process.container.restart.retries().unwrap_or(0) == 0)
    };

    match track.state {
        State::Idle { .. } if track.has_exited() => {}
        State::Idle { .. } if track.has_begun() && assignment.process().is_some_and(has_one_attempt) => {
            if track.end_unseen(&assignment.instance.observed) {
                step.report(id);
            }
        }
        // A lease confirmation, a newer view or an exit triggers the next step.
        State::Idle { not_before } if not_before <= now && !may_start => {}
        State::Idle { not_before } if not_before <= now => {
            track.begin_attempt();
            step.actions.push(Action::Start { instance: id, attempt: track.attempt });
            step.report(id);
        }
        State::Idle { not_before } => step.wake_by(not_before),
        State::Killed => {
            if track.take_kill() {
                step.actions.push(Action::Kill { instance: id, attempt: track.attempt });
                if is_planted(Bug::RestartsBeforeTheEnd) {
                    track.state = State::Idle { not_before: now };
                }
            }
        }
        State::Up => {
            let was_ready = track.ready;
            if let Some(at) = track.settle(assignment.process(), now) {
                step.wake_by(at);
            }
            if track.take_uptests() {
                step.actions.push(Action::RunUptests { instance: id, attempt: track.attempt });
            }
            if track.ready && !was_ready {
                step.report(id);
            }
        }
        State::Preparing | State::Stopping | State::Gone => {}
    }
}

fn stop(track: &mut Track, step: &mut Step) {
    let id = track.instance;
    match track.state {
        State::Idle { .. } if !track.has_sidecars() => {
            track.finish();
            step.report(id);
        }
        State::Idle { .. } | State::Up | State::Killed => {
            track.begin_stop();
            step.actions.push(Action::Stop { instance: id, attempt: track.attempt });
            step.report(id);
        }
        // A preparing instance is stopped once it is up or has failed.
        State::Preparing | State::Stopping | State::Gone => {}
    }
}
