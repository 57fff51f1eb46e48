//! A deployment always ends: by its deadline, and the time that a cluster with a steady
//! leader needs to say so.

use super::Invariant;
use crate::world::{Fact, World};
use nodectl_model::app::{Deployment, DeploymentStatus};
use std::time::Duration;

const STEADY_MS: u64 = 15_000;
/// A proposal, a slow one too.
const SLACK: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct Deadline;

impl Invariant for Deadline {
    fn name(&self) -> &'static str {
        "deadline"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Tick = fact else { return Ok(()) };
        let steady =
            world.log.leader.is_some() && world.now - world.log.led_since > STEADY_MS && world.faults.is_over;
        // Operations reboot servers.
        let has_faults = world.faults.are_on || world.has_operations();
        let calm = !has_faults || (steady && world.now > world.faults.end_at + STEADY_MS);
        if !calm {
            return Ok(());
        }

        let now = world.cluster_now();
        let late = |d: &Deployment| {
            d.status == DeploymentStatus::Running
                && d.paused_at.is_none()
                && now > d.deadline_at.saturating_add(SLACK)
        };
        match world.log.truth.deployments.values().find(|d| late(d)) {
            Some(deployment) => {
                Err(format!("the deployment of {} is overdue: {deployment:?}", deployment.app))
            }
            None => Ok(()),
        }
    }
}
