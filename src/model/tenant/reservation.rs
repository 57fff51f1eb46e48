//! The amounts that count against a quota. `images.rs`, `volumes.rs` and `tasks.rs` have their own shares.
//!
//! An app reserves its desired state, not its running instances, so that no rollout or replacement
//! stalls on a quota. During a deployment it reserves the larger of the old and the new release.
//! Surge is not counted.

use crate::ClusterState;
use crate::app::canary::{Weights, slots};
use crate::app::placement::Extent;
use crate::app::{App, ProcessSpec, Release};
use crate::ids::{ProcessName, TenantName, Zone};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    pub cpu_milli: u64,
    pub memory_bytes: u64,
    pub instances: u64,
    pub builds: u64,
    pub image_bytes: u64,
    pub volumes: u64,
    pub volume_bytes: u64,
}

impl Reservation {
    pub fn of(process: &ProcessSpec, count: u32) -> Self {
        let instances = u64::from(count);
        Self {
            cpu_milli: process.total_cpu_milli().saturating_mul(instances),
            memory_bytes: process.total_memory_bytes().saturating_mul(instances),
            instances,
            ..Self::default()
        }
    }

    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Never below zero.
    pub(super) fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    pub(super) fn max(self, other: Self) -> Self {
        self.combine(other, u64::max)
    }

    /// Keeps the amounts that exceed those of `other`. The rest become zero.
    pub(super) fn where_above(self, other: Self) -> Self {
        self.combine(other, |own, other| if own > other { own } else { 0 })
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            cpu_milli: operation(self.cpu_milli, other.cpu_milli),
            memory_bytes: operation(self.memory_bytes, other.memory_bytes),
            instances: operation(self.instances, other.instances),
            builds: operation(self.builds, other.builds),
            image_bytes: operation(self.image_bytes, other.image_bytes),
            volumes: operation(self.volumes, other.volumes),
            volume_bytes: operation(self.volume_bytes, other.volume_bytes),
        }
    }
}

impl std::iter::Sum for Reservation {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Self::plus)
    }
}

impl ClusterState {
    pub fn tenant_usage(&self, tenant: &TenantName) -> Reservation {
        let apps: Reservation = self.apps_of(tenant).map(|app| self.app_reservation(app)).sum();
        let images = Reservation { image_bytes: self.image_usage(tenant, None), ..Reservation::default() };
        apps.plus(self.task_reservation(tenant)).plus(self.orphaned_volume_reservation(tenant)).plus(images)
    }

    /// The most that the app needs in any state that it can reach without another checked command.
    pub(super) fn app_reservation(&self, app: &App) -> Reservation {
        self.instance_reservation(app).plus(self.volume_reservation(&app.key, Some(app)))
    }

    pub(crate) fn instance_reservation(&self, app: &App) -> Reservation {
        if app.stopped {
            return self.suspended_reservation(&app.key);
        }

        // A deployment that does not finish restores the split that it found.
        let splits = match app.deployment.and_then(|id| self.deployments.get(&(app.key.clone(), id))) {
            Some(deployment) => vec![&deployment.shared],
            None => app.split.iter().flat_map(|split| [&split.wanted, &split.live]).collect(),
        };
        let whole =
            self.current_releases(app).map(|release| self.release_reservation(app, release, |count| count));
        let split = splits.into_iter().map(|weights| self.split_reservation(app, weights));
        whole.chain(split).fold(Reservation::default(), Reservation::max)
    }

    /// The largest release command of the app's current releases.
    pub(super) fn release_command_need(&self, app: &App) -> Reservation {
        let commands = self.current_releases(app).filter_map(|release| release.spec.release_command());
        commands
            .map(|(_, process)| Reservation::of(process, 1))
            .fold(Reservation::default(), Reservation::max)
    }

    fn split_reservation(&self, app: &App, weights: &Weights) -> Reservation {
        let releases = weights.keys().filter_map(|number| self.release(&app.key, *number));
        releases
            .map(|release| {
                let share = |count| slots(count, weights).get(&release.number).copied().unwrap_or(0);
                self.release_reservation(app, release, share)
            })
            .sum()
    }

    /// `share` maps a process's count to the part that runs this release.
    fn release_reservation(&self, app: &App, release: &Release, share: impl Fn(u32) -> u32) -> Reservation {
        let processes = release.spec.processes.iter().filter(|(_, spec)| !spec.once);
        processes.map(|(name, spec)| Reservation::of(spec, share(self.reserved_count(app, name, spec)))).sum()
    }

    pub(super) fn reserved_count(&self, app: &App, name: &ProcessName, spec: &ProcessSpec) -> u32 {
        // Nodes that are down or cordoned count too, because they can return at any time.
        let placement = &spec.placement;
        let nodes = self.nodes.values().filter(|node| {
            !node.witness
                && placement.pool.has(node)
                && placement.constraints.iter().all(|rule| rule.holds(node))
        });
        match placement.extent {
            Extent::Everywhere => nodes.count() as u32,
            Extent::PerZone(count) => {
                let zones: BTreeSet<&Zone> = nodes.map(|node| &node.zone).collect();
                count.saturating_mul(zones.len() as u32)
            }
            // A sleeping process keeps one instance reserved, so that it can always wake. A schedule keeps
            // its peak, so that no window finds the quota used up.
            Extent::Count if !app.scale.contains_key(name) => {
                app.count(name, spec).max(spec.autoscale.is_some().into()).max(spec.scheduled_peak())
            }
            Extent::Count => app.count(name, spec),
        }
    }
}
