//! Copies the trash of a leaving node to other nodes. An entry that stays is a loss, which needs consent.

use super::{KEEPERS_TRIED_MAX, NOTED_MAX};
use crate::Error;
use crate::attempt::Attempt;
use crate::effect::{Round, Usage, VolumeEffect};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::{DeletedVolume, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_scheduler::volume_move::obstacle;
use std::time::Duration;

/// The length of one effect. The trash does not change, so a copy needs a single round.
const COPY_SLICE: Duration = Duration::from_mins(5);

pub(super) fn hand_over(attempt: &mut Attempt, leaving: NodeId) -> Result<(), Error> {
    attempt.refresh()?;
    let state = attempt.state.clone();
    let mut keepers = state.keeper_candidates(leaving);
    let entries = state.trash_to_move(leaving, attempt.now());
    if keepers.is_empty() || entries.is_empty() {
        return Ok(());
    }

    attempt.announce("copying the volumes in its trash to other nodes".to_owned())?;
    let mut problems = Vec::new();
    for deleted in entries {
        // Once it is undeleted, its instance must run on that node.
        keepers.sort_by_key(|node| {
            (obstacle(&state, &deleted.record.key, node).is_some(), !node.accepts_volumes())
        });
        // A node tells the copies of a volume apart by the time of their creation.
        let is_twin =
            |it: &VolumeRecord| it.key == deleted.record.key && it.created_at == deleted.record.created_at;
        let suitable = keepers.iter().filter(|node| !state.volumes_kept_on(node.id).any(is_twin));
        for keeper in suitable.take(KEEPERS_TRIED_MAX) {
            match move_entry(attempt, &deleted, keeper.id) {
                Ok(()) => break,
                Err(Error::Conflict(problem) | Error::NotFound(problem) | Error::TooLarge(problem)) => {
                    problems.push(format!(
                        "warning: {} cannot take {}: {problem}",
                        keeper.name, deleted.record.key
                    ));
                }
                Err(error) => return Err(error),
            }
        }
    }

    problems.into_iter().take(NOTED_MAX).for_each(|problem| attempt.operation.note(problem));
    Ok(())
}

fn move_entry(attempt: &mut Attempt, deleted: &DeletedVolume, keeper: NodeId) -> Result<(), Error> {
    let original = &deleted.record;
    let copy = VolumeRecord { node: keeper, ..original.clone() };

    // A volume that was never mounted has no data.
    if let Some(usage) = attempt.query::<Option<Usage>>(VolumeEffect::Measure(original.clone()))? {
        if let Some(problem) =
            attempt.query::<Option<String>>(VolumeEffect::CheckSpace(copy.clone(), usage))?
        {
            return Err(Error::TooLarge(problem));
        }
        match copy_data(attempt, original, &copy) {
            Err(error @ Error::Conflict(_)) => {
                attempt.perform(VolumeEffect::Discard(copy))?;
                return Err(error);
            }
            result => result?,
        }
    }

    let change = VolumeChange::MoveDeleted { copy: copy.clone(), id: deleted.id };
    attempt.propose(Action::Maintain(Maintenance::ChangeVolumes(change)))?;
    attempt.perform(VolumeEffect::Close(copy))
}

fn copy_data(attempt: &mut Attempt, original: &VolumeRecord, copy: &VolumeRecord) -> Result<(), Error> {
    let mut unfinished = None;
    loop {
        let round: Round = attempt.unless_cancelled(VolumeEffect::Copy {
            original: original.clone(),
            copy: copy.clone(),
            is_final: true,
            round: unfinished.take(),
            duration: COPY_SLICE,
        })?;
        if round.is_complete {
            return attempt.perform(VolumeEffect::Seal { copy: copy.clone(), round: round.id });
        }
        unfinished = Some(round);
    }
}
