//! Takes the steps of a standby, which `scheduler::standby` chooses.
//!
//! Every write names the version of the record that the step was planned from.

use crate::effect::{FromReply, Level, StandbyEffect, Usage, VolumeEffect};
use crate::replay::Replay;
use crate::{Effect, Error, Request};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::standby::{Phase, SealedRound, Standby};
use nodectl_model::app::volume::trash::{DeletedVolume, Selection, VolumeChange};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::standby::{Step, plan_new, plan_step, promotion};
use std::sync::Arc;
use std::time::Duration;

const SWEEP_INTERVAL_MS: u64 = 3_600_000;

/// The kind of step that a standby needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Its driver is dropped once it is no longer due: a round that waits for a dead node must not delay the failover.
    Round,
    Change,
}

pub fn due(state: &ClusterState, standby: &Standby, now: Timestamp) -> Option<Due> {
    let step = plan_step(state, standby, now)?;
    Some(if matches!(step, Step::Round(_)) { Due::Round } else { Due::Change })
}

/// The command that creates a missing standby with this id.
pub fn create(state: &ClusterState, id: u64) -> Option<Action> {
    plan_new(state, id).map(|standby| write(state, &standby))
}

/// A record that only routes a request to `node` and names it in errors. The volumes may no longer exist.
pub fn address(standby: &Standby, node: NodeId) -> VolumeRecord {
    let name = standby.volumes.keys().next().cloned().unwrap_or_default();
    VolumeRecord {
        key: VolumeKey { app: standby.app_key(), name, slot: standby.slot },
        process: ProcessName::new("standby").expect("a valid name"),
        node,
        created_at: Timestamp::default(),
        modified: 0,
        former_apps: Vec::new(),
    }
}

pub(crate) fn next(replay: &mut Replay, state: &ClusterState, id: u64) -> Result<(), Error> {
    let now = replay.latest.now;
    let Some(mut standby) = state.volume_standbys().find(|standby| standby.id == id) else { return Ok(()) };
    let Some(step) = plan_step(state, &standby, now) else { return Ok(()) };

    let mut attempt = StandbyAttempt { replay, state, standby: standby.clone() };
    let result = attempt.call_nodes(&step);
    let action = match (step, result) {
        (Step::Round(_), result) => {
            if let Err(error) = &result {
                attempt.log(Level::Warning, &format!("dropped a round of a standby: {error}"))?;
            }
            record_round(&mut standby, SealedRound { at: now, index: state.index }, result);
            write(state, &standby)
        }
        (_, Err(error)) => {
            if standby.problem.replace(error.to_string()) != standby.problem {
                attempt.propose(write(state, &standby))?;
            }
            return Err(error);
        }
        (Step::Save(next), Ok(())) => {
            attempt.log(Level::Info, &format!("updating a standby in phase {:?}", next.phase))?;
            write(state, &next)
        }
        (Step::Promote(records), Ok(())) => {
            attempt.log(Level::Warning, &format!("failing over to a standby on node {}", standby.node))?;
            promotion(state, &standby, records, attempt.replay.latest.now)
        }
        (Step::Trash(_), Ok(())) => {
            attempt.log(Level::Info, "retiring the standby of replaced volumes")?;
            write(state, &Standby { phase: Phase::Retired, ..standby })
        }
        (Step::Discard, Ok(())) => Action::ChangeSettings(vec![SettingChange::remove(standby.key())]),
    };
    attempt.propose(action)
}

fn write(state: &ClusterState, standby: &Standby) -> Action {
    Action::ChangeSettings(vec![standby.write(state)])
}

fn record_round(standby: &mut Standby, round: SealedRound, result: Result<(), Error>) {
    standby.attempted_at = round.at;
    match result {
        Ok(()) => {
            standby.sealed = Some(round);
            standby.failures = 0;
            standby.problem = None;
            standby.approved_outage = None;
            standby.full_nodes.clear();
        }
        Err(error) => {
            if matches!(error, Error::TooLarge(_)) {
                let own = standby.node;
                standby.full_nodes.retain(|(node, _)| *node != own);
                standby.full_nodes.push((own, round.at));
            }
            standby.failures += u32::from(!matches!(error, Error::Unavailable(_)));
            standby.problem = Some(error.to_string());
        }
    }
}

struct StandbyAttempt<'a> {
    replay: &'a mut Replay,
    state: &'a ClusterState,
    standby: Standby,
}

impl StandbyAttempt<'_> {
    fn call_nodes(&mut self, step: &Step) -> Result<(), Error> {
        match step {
            Step::Save(_) => Ok(()),
            Step::Round(spec) => self.send_round(spec.max_pause),
            Step::Promote(records) => self.perform(StandbyEffect::Promote(records.clone())),
            Step::Trash(entries) => self.trash(entries),
            Step::Discard => self.discard(),
        }
    }

    fn send_round(&mut self, max_pause: Duration) -> Result<(), Error> {
        if self.standby.is_out_of_space() && self.standby.sealed.is_none() {
            self.check_space()?;
        }
        self.perform(StandbyEffect::Round { max_pause })?;

        let interval_of = |at: Timestamp| at.unix_ms / SWEEP_INTERVAL_MS;
        let now = self.replay.latest.now;
        if self.standby.sealed.is_some_and(|previous| interval_of(previous.at) != interval_of(now)) {
            self.perform(StandbyEffect::SweepOrphans)?;
        }
        Ok(())
    }

    /// Keeps a first round that did not fit from being sent again in vain. It needs space for its log and the copies.
    fn check_space(&mut self) -> Result<(), Error> {
        let mut required = Usage::default();
        for record in self.standby.originals(self.state) {
            let usage = self.measure(record)?.unwrap_or_default();
            required.bytes += 2 * usage.bytes;
            required.files += usage.files;
        }

        let copy = address(&self.standby, self.standby.node);
        let shortage: Option<String> = self.query(VolumeEffect::CheckSpace(copy.clone(), required).into())?;
        let Some(reason) = shortage else { return Ok(()) };
        let node = self.state.nodes.get(&copy.node).map_or("a former node", |node| node.name.as_str());
        Err(Error::Unavailable(format!(
            "the standby of {} does not fit on {node}: {reason}; free space there (see `nodectl volume ls --deleted`), \
             or add a node",
            copy.key
        )))
    }

    fn trash(&mut self, entries: &[Arc<DeletedVolume>]) -> Result<(), Error> {
        let is_redundant = entries.iter().all(|entry| self.has_original(&entry.record.key));
        for entry in entries {
            if is_redundant {
                self.propose(purge(entry))?;
            } else {
                self.perform(StandbyEffect::Trash(Box::new(entry.record.clone())))?;
            }
        }
        Ok(())
    }

    /// Whether the standby's source confirms that it has the volume, live or in its trash.
    fn has_original(&mut self, key: &VolumeKey) -> bool {
        let state = self.state;
        let source = self.standby.source;
        let original = state.volumes_kept_on(source).find(|it| it.key == *key && self.standby.is_of(it));
        match original.filter(|_| state.outage_of(source).is_none()) {
            Some(record) => matches!(self.measure(VolumeRecord::clone(record)), Ok(Some(_))),
            None => false,
        }
    }

    fn discard(&mut self) -> Result<(), Error> {
        // A source that is down drops its mirror by itself.
        if self.state.outage_of(self.standby.source).is_none() {
            self.perform(StandbyEffect::CloseSource)?;
        }
        if self.state.nodes.contains_key(&self.standby.node) {
            self.perform(StandbyEffect::DiscardCopy)?;
        }
        Ok(())
    }

    fn measure(&mut self, record: VolumeRecord) -> Result<Option<Usage>, Error> {
        self.query(VolumeEffect::Measure(record).into())
    }

    fn perform(&mut self, effect: StandbyEffect) -> Result<(), Error> {
        self.query(Effect::Standby(Box::new(self.standby.clone()), effect))
    }

    fn propose(&mut self, action: Action) -> Result<(), Error> {
        self.query(Effect::Propose(Box::new(action)))
    }

    fn log(&mut self, level: Level, text: &str) -> Result<(), Error> {
        self.query(Effect::Log(level, format!("volume {}: {text}", self.standby.name())))
    }

    fn query<T: FromReply>(&mut self, effect: Effect) -> Result<T, Error> {
        self.replay.perform(|| Request {
            effect,
            state: self.state.clone(),
            operation: None,
            timeout: Duration::MAX,
            is_cancellable: false,
        })
    }
}

fn purge(entry: &DeletedVolume) -> Action {
    let VolumeKey { app, name, slot } = entry.record.key.clone();
    let change = VolumeChange::PurgeDeleted(Selection { app, name, slot: Some(slot), id: Some(entry.id) });
    Action::Maintain(Maintenance::ChangeVolumes(change))
}
