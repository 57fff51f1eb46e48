//! At most one deployment of an app runs, and the app names it.

use super::Invariant;
use crate::world::{Fact, World};
use nodectl_model::app::DeploymentStatus;

#[derive(Default)]
pub struct OneDeployment;

impl Invariant for OneDeployment {
    fn name(&self) -> &'static str {
        "one_deployment"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, after, .. } = fact else { return Ok(()) };
        for key in &world.log.entries[*index as usize - 1].outcome.touched.apps {
            let running: Vec<_> = after
                .deployments_of(key)
                .filter(|d| d.status == DeploymentStatus::Running)
                .map(|d| d.id)
                .collect();
            let named: Vec<_> = after.app(key).and_then(|app| app.deployment).into_iter().collect();
            if running != named {
                return Err(format!("{key} names {named:?} and {running:?} run"));
            }
        }

        Ok(())
    }
}
