//! A victim has no volume and a lower priority than its preemptor. The preemptor is below its count, and fits
//! on the victim's node once the instances that are stopping there have gone.

use crate::invariants::{Invariant, spec_of};
use crate::world::{Fact, World};
use nodectl_model::ClusterState;
use nodectl_model::app::priority::{NORMAL, Preemptor};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Change, ChangeKind};
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::resources::Resources;

#[derive(Default)]
pub struct Preemption;

impl Invariant for Preemption {
    fn name(&self) -> &'static str {
        "preemption"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, .. } = fact else { return Ok(()) };
        let entry = &world.log.entries[*index as usize - 1];
        // Judge a plan by the state that it was made from.
        let (Some(known), Action::Apply { changes, .. }) = (&entry.planned_from, &entry.command.action)
        else {
            return Ok(());
        };

        for change in changes {
            let ChangeKind::Preempt { instance, by } = &change.kind else { continue };
            let victim = known.instance(*instance).ok_or("an unknown instance was preempted")?;
            if let Some(fault) = fault(known, changes, victim, by) {
                return Err(format!(
                    "{} ({}) was preempted by {} although {fault}",
                    victim.name(),
                    victim.id,
                    by.process
                ));
            }
        }

        Ok(())
    }
}

/// Whether the command preempts the instance. Such a stop is outside its app's own limits.
pub fn is_victim(action: &Action, id: InstanceId) -> bool {
    let Action::Apply { changes, .. } = action else { return false };
    changes.iter().any(|change| matches!(change.kind, ChangeKind::Preempt { instance, .. } if instance == id))
}

fn fault(
    state: &ClusterState,
    changes: &[Change],
    victim: &Instance,
    by: &Preemptor,
) -> Option<&'static str> {
    let (app, name) = (state.app(&by.process.app)?, &by.process.process);
    let spec = state.release(&app.key, by.release)?.spec.processes.get(name)?;
    let (victim_spec, node) = (spec_of(state, victim)?, state.nodes.get(&victim.node)?);

    let runs = |i: &Instance| i.desired == Desired::Run && i.observed.phase != Phase::Stopped;
    let stays =
        |i: &Instance| state.nodes.get(&i.node).is_some_and(|n| n.status == NodeStatus::Up && !n.draining);
    let running = state.instances_of(&app.key).filter(|i| i.process == *name && runs(i) && stays(i)).count();

    let is_stopped = |id: InstanceId| {
        changes.iter().any(|change| match change.kind {
            ChangeKind::Stop { instance, .. }
            | ChangeKind::Evict { instance, .. }
            | ChangeKind::Preempt { instance, .. } => instance == id,
            _ => false,
        })
    };
    let remaining = state.instances_on(node.id).filter(|i| runs(i) && !is_stopped(i.id));
    let used = remaining.map(|i| state.need_of(i)).fold(Resources::default(), Resources::saturating_add);

    if victim_spec.has_volumes() {
        Some("it has a volume")
    } else if victim_spec.priority.unwrap_or(NORMAL) >= spec.priority.unwrap_or(NORMAL) {
        Some("its priority is not lower")
    } else if running >= nodectl_scheduler::wanted(state, app, name, spec) as usize {
        Some("that has all its instances")
    } else if !node.accepts_instances() {
        Some("its node accepts no instances")
    } else if !node.capacity.saturating_sub(used).covers(spec.need()) {
        Some("that does not make enough room")
    } else {
        None
    }
}
