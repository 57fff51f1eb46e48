//! One attempt at a step: its view of the state, the time and the record, and its requests for effects.

use crate::effect::{FromReply, Level};
use crate::replay::Replay;
use crate::volume_move::CopyProgress;
use crate::{Effect, Error, Leader, Request};
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Command};
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{ACTIVE, Actor, Operation, Plan, Step};
use nodectl_model::time::Timestamp;
use std::time::Duration;

/// The result of an attempt that has not failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Done,
    /// The step is attempted again until its deadline. Each new reason is a log entry, and viewers see it.
    Waiting(String),
    /// The record is stored, and the next attempt follows at once.
    Continue,
}

pub(crate) fn waiting(reason: impl Into<String>) -> Result<Progress, Error> {
    Ok(Progress::Waiting(reason.into()))
}

pub(crate) fn unknown_step(step: Step) -> Result<Progress, Error> {
    Err(Error::Internal(format!("this kind of operation has no step {step}")))
}

/// The leader's memory of the current step. A new leader starts without it.
#[derive(Clone, Default)]
pub(crate) struct StepMemory {
    /// The driver's uptime at the first attempt.
    pub began: Option<Duration>,
    pub failures: u32,
    /// Kept only after [`Progress::Continue`].
    pub copy: Option<CopyProgress>,
}

pub(crate) struct Attempt {
    /// Changes are stored after the attempt, or earlier by [`Attempt::save`].
    pub operation: Operation,
    /// A linearizable read from the start of the attempt, or from [`Attempt::refresh`].
    pub state: ClusterState,
    pub leader: Leader,
    pub memory: StepMemory,
    pub replay: Replay,
    stored: Operation,
    /// In terms of [`Attempt::elapsed`].
    deadline: Duration,
    /// The record at the moment that an effect passed the deadline.
    timed_out: Option<Operation>,
}

impl Attempt {
    pub fn new(operation: Operation, leader: Leader, memory: StepMemory, replay: Replay) -> Self {
        Self {
            stored: operation.clone(),
            operation,
            state: replay.latest.state.clone(),
            leader,
            memory,
            replay,
            deadline: Duration::MAX,
            timed_out: None,
        }
    }

    pub fn now(&self) -> Timestamp {
        self.replay.latest.now
    }

    /// The time that this leader has spent on the step.
    pub fn elapsed(&self) -> Duration {
        self.memory.began.map_or(Duration::ZERO, |began| self.replay.latest.uptime.saturating_sub(began))
    }

    /// The leader's local state after the latest effect.
    pub fn local_state(&self) -> &ClusterState {
        &self.replay.latest.state
    }

    pub fn actor(&self) -> Actor {
        Actor { operation: Some(self.operation.id.clone()) }
    }

    pub fn perform(&mut self, effect: impl Into<Effect>) -> Result<(), Error> {
        self.query(effect)
    }

    /// Performs an effect, and returns the content of its reply.
    pub fn query<T: FromReply>(&mut self, effect: impl Into<Effect>) -> Result<T, Error> {
        self.request(false, |_, _| effect.into())
    }

    /// Performs a long effect, which is dropped if the operation is cancelled.
    pub fn unless_cancelled<T: FromReply>(&mut self, effect: impl Into<Effect>) -> Result<T, Error> {
        self.request(true, |_, _| effect.into())
    }

    pub fn propose(&mut self, action: Action) -> Result<(), Error> {
        self.perform(Effect::Propose(Box::new(action)))
    }

    /// Checks that the actions would be accepted, in a copy of the state.
    pub fn rehearse(&self, actions: Vec<Action>) -> Result<(), Error> {
        let mut state = self.state.clone();
        for action in actions {
            state.check_holds(&action, &self.actor())?;
            let command = Command::new(self.now(), self.operation.author.name.clone(), action);
            let index = state.index + 1;
            state.apply(index, &command).0.into_result()?;
        }
        Ok(())
    }

    /// Reads the state again, and checks that no other leader has taken over.
    pub fn refresh(&mut self) -> Result<(), Error> {
        self.perform(Effect::Read)?;
        self.state = self.local_state().clone();
        if self.state.setting_version(&self.operation.key(ACTIVE)) != self.operation.version {
            return Err(Error::Unavailable("the operation's record has changed".into()));
        }
        Ok(())
    }

    /// Stores the record if it has changed. A step calls this before an effect that a repeat or an undo must know of.
    pub fn save(&mut self) -> Result<(), Error> {
        if self.operation == self.stored {
            return Ok(());
        }
        self.request::<()>(false, |state, operation| {
            let notices = final_notices(operation);
            Effect::Store(Box::new(Action::Record { changes: operation.write(state), notices }))
        })?;
        self.mark_stored();
        Ok(())
    }

    /// Stores the plan's progress.
    pub fn save_plan(&mut self, plan: Plan) -> Result<(), Error> {
        self.operation.plan = plan;
        self.save()
    }

    /// Stores the plan's progress and applies `actions`, in one command. Neither takes effect if the record has
    /// changed, so a proposal that arrives late cannot cross an undo.
    pub fn commit(&mut self, plan: Plan, actions: Vec<Action>) -> Result<(), Error> {
        let operation = Operation { plan, ..self.operation.clone() };
        let mut steps = vec![Action::ChangeSettings(operation.write(&self.state))];
        steps.extend(actions);
        self.perform(Effect::Store(Box::new(Action::Transaction { reads: Default::default(), steps })))?;

        self.operation = operation;
        self.mark_stored();
        Ok(())
    }

    /// Suspends or resumes an app, unless a later command has stopped it.
    pub fn set_suspended(&mut self, app: &AppKey, suspended: bool) -> Result<(), Error> {
        let action = self.state.suspension_action(&self.operation.id, app, suspended);
        match self.propose(action) {
            Err(_) if self.local_state().is_overridden(&self.operation, app) => Ok(()),
            result => result,
        }
    }

    /// Shows a progress message at once.
    pub fn announce(&mut self, text: String) -> Result<(), Error> {
        self.operation.note(text);
        self.save()
    }

    /// Writes a warning to the leader's log.
    pub fn warn(&mut self, text: String) -> Result<(), Error> {
        self.perform(Effect::Log(Level::Warning, text))
    }

    /// Lets a test kill the leader between an effect and its record.
    pub fn failpoint(&mut self, name: &str) -> Result<(), Error> {
        let operation = &self.operation;
        let name = format!("{}.{}.{}.{name}", operation.id, operation.state_name(), operation.position);
        self.perform(Effect::Failpoint(name))
    }

    /// Runs `work` until the step has taken `deadline`. Nothing that it does after a timeout has any effect.
    pub fn with_deadline(
        &mut self,
        deadline: Duration,
        work: impl FnOnce(&mut Self) -> Result<Progress, Error>,
    ) -> Result<Progress, Error> {
        self.deadline = deadline;
        let result = work(self);
        self.deadline = Duration::MAX;

        let Some(operation) = self.timed_out.take() else { return result };
        self.operation = operation;
        Err(Error::TimedOut)
    }

    /// `effect` is not called during a replay.
    fn request<T: FromReply>(
        &mut self,
        is_cancellable: bool,
        effect: impl FnOnce(&ClusterState, &Operation) -> Effect,
    ) -> Result<T, Error> {
        if self.timed_out.is_some() {
            return Err(Error::TimedOut);
        }

        let timeout = self.deadline.saturating_sub(self.elapsed());
        let result = self.replay.perform(|| Request {
            effect: effect(&self.state, &self.operation),
            state: self.state.clone(),
            operation: Some(self.operation.clone()),
            timeout,
            is_cancellable,
        });
        if matches!(result, Err(Error::TimedOut)) {
            self.timed_out = Some(self.operation.clone());
        }
        result
    }

    fn mark_stored(&mut self) {
        self.operation.version = self.local_state().setting_version(&self.operation.key(ACTIVE));
        self.stored = self.operation.clone();
    }
}

/// An abandoned move ends its hold here, and only a notice makes the scheduler start each of its apps again.
fn final_notices(operation: &Operation) -> Vec<Notice> {
    let Some(notice) = final_notice(operation) else { return Vec::new() };
    if !matches!(operation.plan, Plan::VolumeMove(_)) {
        return vec![notice];
    }
    operation.apps().into_iter().map(|app| Notice { app: Some(app), ..notice.clone() }).collect()
}

/// The event for an operation that has ended or is blocked. A project's rollouts have events of their own.
fn final_notice(operation: &Operation) -> Option<Notice> {
    let kind = match operation.plan {
        _ if operation.is_advancing() => return None,
        Plan::ProjectRollout(_) => return None,
        Plan::ProjectData(_) | Plan::DataRollback(_) => EventKind::VolumeChanged,
        Plan::DatabaseReplacement(_) | Plan::DatabasePassword(_) => EventKind::Database,
        Plan::NodeRestart(_) | Plan::NodeLeave(_) => EventKind::NodeChanged,
        Plan::VolumeMove(_) => EventKind::VolumeChanged,
    };
    Some(Notice {
        kind,
        app: operation.apps().into_iter().next(),
        target: operation.plan.subject().to_owned(),
        node: None,
        message: operation.to_string(),
        fact: None,
    })
}
