//! Refuses blocked clients, and the visitors of an app in maintenance mode.

use crate::http::pages::Problem;
use nodectl_base::clock;
use nodectl_model::ingress::controls::{self, AppMaintenance, NetworkSet};
use nodectl_model::routes::options::Maintenance;
use std::collections::BTreeMap;
use std::net::IpAddr;

const DEFAULT_MESSAGE: &str = "This site is under maintenance. Try again later.";

/// The loaded form of [`controls::Controls`].
#[derive(Debug, Default)]
pub struct Controls {
    blocked: NetworkSet,
    apps: BTreeMap<u16, AppControls>,
}

#[derive(Debug)]
struct AppControls {
    blocked: NetworkSet,
    maintenance: Option<AppMaintenance>,
}

impl Controls {
    pub fn new(config: controls::Controls) -> Self {
        let load = |(number, app): (u16, controls::AppControls)| {
            (number, AppControls { blocked: NetworkSet::new(app.blocked), maintenance: app.maintenance })
        };
        Self { blocked: NetworkSet::new(config.blocked), apps: config.apps.into_iter().map(load).collect() }
    }

    /// The response that `client` gets instead of the app's. `app_number` is `None` for a request that has no app.
    pub fn refusal(&self, client: IpAddr, app_number: impl FnOnce() -> Option<u16>) -> Option<Problem> {
        if self.blocked.contains(client, now_ms) {
            return Some(Problem::Blocked);
        }
        if self.apps.is_empty() {
            return None;
        }

        let app = self.apps.get(&app_number()?)?;
        if app.blocked.contains(client, now_ms) {
            return Some(Problem::Blocked);
        }
        let maintenance = app.maintenance.as_ref()?;
        if maintenance.allow.iter().any(|network| network.contains(client)) {
            return None;
        }
        let message = if maintenance.message.is_empty() { DEFAULT_MESSAGE } else { &maintenance.message };
        Some(Problem::Maintenance(Maintenance::Message(message.to_owned())))
    }
}

fn now_ms() -> u64 {
    clock::now().unix_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_apply_to_their_own_app_and_a_block_wins() {
        let network = |text: &str| text.parse::<controls::Network>().unwrap();
        let maintenance = AppMaintenance { allow: vec![network("10.0.0.0/8")], ..AppMaintenance::default() };
        let app = controls::AppControls {
            blocked: [(network("10.0.0.2"), None), (network("10.0.0.3"), Some(1))].into(),
            maintenance: Some(maintenance),
        };
        let blocked = [(network("10.0.0.1"), None)].into();
        let controls = Controls::new(controls::Controls { version: 1, blocked, apps: [(7, app)].into() });

        for (client, app_number, status) in [
            ("10.0.0.1", None, Some(403)),
            ("10.0.0.1", Some(7), Some(403)),
            ("10.0.0.2", Some(7), Some(403)),
            ("10.0.0.2", Some(8), None),
            ("10.0.0.3", Some(7), None),
            ("192.0.2.1", Some(7), Some(503)),
            ("192.0.2.1", Some(8), None),
        ] {
            let refusal = controls.refusal(client.parse().unwrap(), || app_number);
            assert_eq!(refusal.map(|it| it.status().as_u16()), status, "{client} {app_number:?}");
        }
    }
}
