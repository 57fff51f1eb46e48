//! An instance's observed (attempt, step) never decreases.

use super::Invariant;
use crate::world::{Fact, World};
use nodectl_model::command::Action;
use nodectl_model::instance::Instance;

#[derive(Default)]
pub struct Observed;

impl Invariant for Observed {
    fn name(&self) -> &'static str {
        "observed"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, before, after } = fact else { return Ok(()) };
        let Action::Observe { reports, .. } = &world.log.entries[*index as usize - 1].command.action else {
            return Ok(());
        };

        for report in reports {
            let (Some(old), Some(new)) = (before.instance(report.instance), after.instance(report.instance))
            else {
                continue;
            };
            let version = |i: &Instance| (i.observed.attempt, i.observed.step);
            if version(new) < version(old) || (version(new) == version(old) && new.observed != old.observed) {
                return Err(format!("{} fell from {:?} to {:?}", new.name(), old.observed, new.observed));
            }
        }

        Ok(())
    }
}
