//! Balances an outside service and its app as one service, in which the old server is one more release.
//!
//! The balancer, the affinity cookie and the search for a page's assets are therefore those of a canary. Only the
//! accounts stay apart: the app's requests count for its own canaries, autoscaling and metrics.

use crate::table::Service;
use crate::upstream::backend::Backend;
use crate::upstream::balance::Balance;
use crate::upstream::sticky;
use nodectl_model::ids::ReleaseNumber;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The release of outside servers. Those of an app count from 1.
pub const OLD_SERVER: ReleaseNumber = ReleaseNumber(0);

type Weights = BTreeMap<ReleaseNumber, u32>;

/// The app's part in an outside service.
#[derive(Debug)]
pub struct Share {
    app: Rc<Service>,
    app_percent: u32,
    /// The backends of a side without a share, which serve only the assets of its earlier pages.
    pub idle: Vec<Rc<Backend>>,
}

impl Service {
    /// Adds the app's `instances` to the backends of an outside service.
    pub fn share_with(
        &mut self,
        app: Rc<Service>,
        instances: Vec<(Rc<Backend>, bool)>,
        app_weights: &Weights,
        app_percent: u32,
        random: impl FnOnce() -> u64,
    ) {
        let servers: Vec<_> = self.backends.iter().map(|server| (Rc::clone(server), true)).collect();
        let idle = match app_percent {
            0 => instances,
            100.. => {
                self.backends = Balance::new(instances, app_weights, random);
                self.cookie.clone_from(&app.cookie);
                servers
            }
            _ => {
                let releases = instances.iter().map(|(instance, _)| instance.release);
                let weights = weights(releases.collect(), app_weights, app_percent);
                self.backends = Balance::new([servers, instances].concat(), &weights, random);
                self.cookie = Some(sticky::name(&self.key).into());
                Vec::new()
            }
        };

        let idle = idle.into_iter().map(|(backend, _)| backend).collect();
        self.share = Some(Share { app, app_percent, idle });
    }

    /// Returns the service that counts a request and queues it, and the release that it should go to. `affinity` is
    /// the release in the client's cookie.
    #[inline]
    pub fn assign(
        self: &Rc<Self>,
        affinity: Option<ReleaseNumber>,
        random: impl Fn() -> u64,
    ) -> (&Rc<Self>, Option<ReleaseNumber>) {
        match &self.share {
            None => (self, affinity),
            Some(share) => share.assign(self, affinity, &random),
        }
    }
}

impl Share {
    fn assign<'a>(
        &'a self,
        service: &'a Rc<Service>,
        affinity: Option<ReleaseNumber>,
        random: &dyn Fn() -> u64,
    ) -> (&'a Rc<Service>, Option<ReleaseNumber>) {
        let app = &self.app;
        let is_apps_client = affinity.map(|release| release != OLD_SERVER);
        let wanted = match self.app_percent {
            0 => return (service, None),
            100.. => return (app, affinity),
            // A sleeping app has no backend that could take its turn.
            percent if app.is_asleep() => {
                let wakes = is_apps_client.unwrap_or_else(|| random() % 100 < u64::from(percent));
                return (if wakes { app } else { service }, None);
            }
            // A deploy must not send the clients of the app's last release back to the old server.
            _ if is_apps_client == Some(true) => {
                app.backends.pick(app.backends.draw(affinity), &[], random).map(|backend| backend.release)
            }
            _ => affinity,
        };

        let release = service.backends.release(service.backends.draw(wanted));
        (if release == Some(OLD_SERVER) { service } else { app }, release)
    }
}

/// Whether `release` only stood in for the client's own side, to which the client returns.
#[inline]
pub fn is_other_side(affinity: Option<ReleaseNumber>, release: ReleaseNumber) -> bool {
    affinity.is_some_and(|own| (own == OLD_SERVER) != (release == OLD_SERVER))
}

/// Divides the app's percentage among the `releases` of its instances: by its own weights, or else by instance.
fn weights(releases: Vec<ReleaseNumber>, app_weights: &Weights, app_percent: u32) -> Weights {
    let mut weights = app_weights.clone();
    weights.retain(|release, weight| *weight > 0 && releases.contains(release));
    if weights.is_empty() {
        releases.into_iter().for_each(|release| *weights.entry(release).or_default() += 1);
    }

    let total: u32 = weights.values().sum();
    weights.values_mut().for_each(|weight| *weight = weight.saturating_mul(app_percent));
    weights.insert(OLD_SERVER, total.max(1).saturating_mul(100 - app_percent));
    weights
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_apps_percentage_holds_whatever_its_releases() {
        // The releases of the instances, the app's weights, and the weights from the old server on, at 10 percent.
        for (releases, own, expected) in [
            (&[1][..], &[][..], &[90, 10][..]),
            (&[1, 1, 2], &[], &[270, 20, 10]),
            (&[1, 2], &[(1, 95), (2, 5)], &[9000, 950, 50]),
            (&[1, 2], &[(1, 1)], &[90, 10]),
            (&[1], &[(1, 5), (2, 95)], &[450, 50]),
            (&[], &[], &[90]),
        ] {
            let releases = releases.iter().copied().map(ReleaseNumber).collect();
            let own = own.iter().map(|(release, weight)| (ReleaseNumber(*release), *weight)).collect();
            assert_eq!(Vec::from_iter(weights(releases, &own, 10).into_values()), expected);
        }
    }
}
