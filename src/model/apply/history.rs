//! Limits an app's history of releases and deployments.

use crate::app::DeploymentStatus;
use crate::app::canary::Weights;
use crate::ids::{AppKey, ReleaseNumber};
use crate::state::ClusterState;
use std::collections::BTreeSet;

/// The last releases of an app that are kept. Changes of routes count towards neither limit.
const RELEASES_KEPT: usize = 50;
/// Finished deployments of an app that are kept: they explain the releases.
const DEPLOYMENTS_KEPT: usize = 50;
/// The changes of routes that stay in an app's history although a later one has followed them.
const SUPERSEDED_KEPT: usize = 50;

impl ClusterState {
    /// Keeps the newest releases and deployments, and every release that is in use.
    pub(super) fn forget_old(&mut self, key: &AppKey) {
        let Some(app) = self.apps.get(key).cloned() else { return };
        let in_use: Vec<ReleaseNumber> = self.instances_of(key).map(|i| i.release).collect();

        let origins = self.route_origins(key);
        let numbers = self.releases_of(key).map(|it| (it.number, !origins.contains_key(&it.number)));
        let mut surplus = beyond_limit(numbers.collect(), RELEASES_KEPT);
        surplus.extend(self.forget_route_deployments(key));
        let mut secrets = BTreeSet::new();
        let rotated = self.surplus_value_releases(key);
        for number in surplus.into_iter().chain(rotated.iter().copied()) {
            let shares = |weights: &Weights| weights.contains_key(&number);
            let has_share = app.split.as_ref().is_some_and(|split| shares(&split.wanted))
                || app.deployment.is_some() && shares(&self.shared_before(&app));
            if !has_share
                && app.target != Some(number)
                && app.serving != Some(number)
                && !in_use.contains(&number)
                && let Some(release) = self.releases.remove(&(key.clone(), number))
            {
                secrets.extend(release.spec.all_secrets().into_iter().map(|secret| secret.name.clone()));
            }
        }
        self.drop_versions(&key.tenant, secrets);

        let of_rotated = self.deployments_of(key).filter(|it| rotated.contains(&it.release));
        let forgotten = of_rotated.filter(|it| self.release(key, it.release).is_none()).map(|it| it.id);
        for id in forgotten.collect::<Vec<_>>() {
            self.deployments.remove(&(key.clone(), id));
        }

        let over = self.deployments_of(key).filter(|it| it.status.is_over());
        let over = over.map(|it| (it.id, !self.is_route_deployment(it))).collect();
        for id in beyond_limit(over, DEPLOYMENTS_KEPT) {
            self.deployments.remove(&(key.clone(), id));
        }
    }

    /// Forgets the oldest changes of routes that another has followed. The last one of each rollout stays, because a
    /// rollback returns to it. Returns the releases that have left the history.
    fn forget_route_deployments(&mut self, key: &AppKey) -> Vec<ReleaseNumber> {
        let done = self.deployments_of(key).filter(|it| it.status == DeploymentStatus::Done);
        let done: Vec<_> = done.cloned().collect();
        let superseded = done.windows(2).filter(|pair| pair.iter().all(|it| self.is_route_deployment(it)));
        let surplus: Vec<_> = superseded.map(|pair| &pair[0]).rev().skip(SUPERSEDED_KEPT).collect();

        for deployment in &surplus {
            self.deployments.remove(&(key.clone(), deployment.id));
        }
        let mut releases: Vec<ReleaseNumber> = surplus.iter().map(|it| it.release).collect();
        releases.retain(|number| self.deployments_of(key).all(|it| it.release != *number));
        releases
    }
}

/// The items before the last `limit` of those that count. `items` are oldest first.
fn beyond_limit<T: Copy>(items: Vec<(T, bool)>, limit: usize) -> Vec<T> {
    let counted = items.iter().enumerate().rev().filter(|(_, (_, counts))| *counts);
    let first_kept = counted.map(|(index, _)| index).nth(limit - 1).unwrap_or(0);
    items[..first_kept].iter().map(|(item, _)| *item).collect()
}
