//! The invariants, one per file. Each sees every fact, keeps its own state, and describes a violation.

mod assigned;
mod deadline;
mod delay;
mod drained;
mod exclusive;
mod floor;
mod gate;
mod in_place;
mod indexes;
mod observed;
mod one_attempt;
mod one_deployment;
mod one_writer;
mod placement;
mod same_state;
mod serving;
mod successor;
mod time;
mod uptested;
mod versions;
mod wanted;

use crate::world::{Fact, World};

pub trait Invariant {
    fn name(&self) -> &'static str;

    /// # Errors
    /// Returns a description of the violation, if any.
    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String>;
}

pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<assigned::Assigned>::default(),
        Box::<placement::avoided::Avoided>::default(),
        Box::<placement::capacity::Capacity>::default(),
        Box::<placement::closed_nodes::ClosedNodes>::default(),
        Box::<deadline::Deadline>::default(),
        Box::<delay::Delay>::default(),
        Box::<placement::doubles::Doubles>::default(),
        Box::<drained::Drained>::default(),
        Box::<exclusive::Exclusive>::default(),
        Box::<floor::Floor>::default(),
        Box::<gate::Gate>::default(),
        Box::<in_place::InPlace>::default(),
        Box::<indexes::Indexes>::default(),
        Box::<observed::Observed>::default(),
        Box::<one_attempt::OneAttempt>::default(),
        Box::<one_deployment::OneDeployment>::default(),
        Box::<one_writer::OneWriter>::default(),
        Box::<placement::preemption::Preemption>::default(),
        Box::<same_state::SameState>::default(),
        Box::<serving::Serving>::default(),
        Box::<successor::Successor>::default(),
        Box::<time::Time>::default(),
        Box::<uptested::Uptested>::default(),
        Box::<versions::Versions>::default(),
        Box::<wanted::Wanted>::default(),
    ]
}

pub fn spec_of<'a>(
    state: &'a nodectl_model::ClusterState,
    instance: &nodectl_model::instance::Instance,
) -> Option<&'a nodectl_model::app::ProcessSpec> {
    state.release(&instance.app, instance.release)?.spec.processes.get(&instance.process)
}

/// The instances that the command at the end of `after` has placed.
pub fn placed<'a>(
    before: &nodectl_model::ClusterState,
    after: &'a nodectl_model::ClusterState,
) -> impl Iterator<Item = &'a nodectl_model::instance::Instance> {
    use nodectl_model::ids::InstanceId;
    (before.next_instance + 1..=after.next_instance)
        .filter_map(|id| after.instance(InstanceId(id)).map(|i| &**i))
}
