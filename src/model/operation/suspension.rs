//! Suspension: an operation stops an app, which keeps its quota and its places on the nodes.
//!
//! The record is stored with the operation's data, and ends with it. It outlasts the resumption, because the
//! scheduler reads the places until the new instances have taken them.

use super::DATA;
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::records::Record;
use crate::cluster::settings::Setting;
use crate::command::{Action, Rejection, Reply};
use crate::ids::{AppKey, AppName, InstanceId, NodeId, ProcessName, TenantName};
use crate::instance::{Desired, Phase};
use crate::planted::{Bug, is_planted};
use crate::resources::Resources;
use crate::tenant::reservation::Reservation;
use serde::{Deserialize, Serialize};

/// Keeps the record within the size of a setting. Further instances of an app are placed like new ones.
const PLACES_MAX: usize = 250;
const SUFFIX: &str = "/suspension";

static SUSPENSION: Record<Suspension> = Record::new(DATA);

#[derive(Serialize, Deserialize)]
struct Suspension {
    /// The app's share of its tenant's quota, with the next two fields.
    cpu_milli: u64,
    memory_bytes: u64,
    instances: u64,
    places: Vec<Place>,
    /// Instances with a higher id were placed after the suspension.
    last_instance: InstanceId,
}

/// The node and the capacity of a suspended instance.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Place {
    instance: InstanceId,
    pub process: ProcessName,
    pub node: NodeId,
    cpu_milli: u64,
    memory_bytes: u64,
    disk_bytes: u64,
}

impl Place {
    pub fn need(&self) -> Resources {
        Resources { cpu_milli: self.cpu_milli, memory_bytes: self.memory_bytes, disk_bytes: self.disk_bytes }
    }
}

impl ClusterState {
    /// The action with which the operation with this id suspends or resumes an app.
    pub fn suspension_action(&self, operation: &str, app: &AppKey, suspended: bool) -> Action {
        if is_planted(Bug::SuspendsLikeStop) {
            return Action::SetStopped { app: app.clone(), stopped: suspended };
        }
        Action::SetSuspended { app: app.clone(), operation: operation.to_owned(), suspended }
    }

    /// The places that the app's suspended instances have left, and that no new instance has taken yet.
    pub fn kept_places(&self, app: &AppKey) -> Vec<Place> {
        let Some(Suspension { mut places, last_instance, .. }) = self.suspension(app) else {
            return Vec::new();
        };

        for new in self.instances_of(app).filter(|instance| instance.id > last_instance) {
            let of_process = places.iter().enumerate().filter(|(_, place)| place.process == new.process);
            if let Some((index, _)) = of_process.min_by_key(|(_, place)| place.node != new.node) {
                places.remove(index);
            }
        }
        places.retain(|place| {
            self.instance(place.instance).is_none_or(|it| it.observed.phase == Phase::Stopped)
        });
        places
    }

    /// The [`Self::kept_places`] of all apps.
    pub fn all_kept_places(&self) -> Vec<(AppKey, Place)> {
        let mut all = Vec::new();
        for app in self.settings_under(DATA).filter_map(|(path, _)| suspended_app(path)) {
            all.extend(self.kept_places(&app).into_iter().map(|place| (app.clone(), place)));
        }
        all
    }

    /// The quota that a stopped app keeps; none unless it is suspended.
    pub(crate) fn suspended_reservation(&self, app: &AppKey) -> Reservation {
        let Some(Suspension { cpu_milli, memory_bytes, instances, .. }) = self.suspension(app) else {
            return Reservation::default();
        };
        Reservation { cpu_milli, memory_bytes, instances, ..Reservation::default() }
    }

    pub(crate) fn set_suspended(
        &mut self,
        fx: &mut Effects<'_>,
        app: &AppKey,
        operation: &str,
        suspended: bool,
    ) -> Result<Reply, Rejection> {
        let record = self.living_app(app)?;
        if suspended && !record.stopped {
            let Reservation { cpu_milli, memory_bytes, instances, .. } = self.instance_reservation(&record);
            let suspension = Suspension {
                cpu_milli,
                memory_bytes,
                instances,
                places: self.occupied_places(app),
                last_instance: InstanceId(self.next_instance),
            };
            self.change_settings(&[SUSPENSION.set(key(operation, app), &suspension)])?;
        }
        self.set_stopped(fx, app, suspended)
    }

    /// Exchanges the suspensions of two databases, whose sizes and nodes move with their data.
    pub(crate) fn swap_suspensions(&mut self, one: &AppKey, other: &AppKey) {
        let mut moved = Vec::new();
        for (from, to) in [(one, other), (other, one)] {
            let Some((operation, _)) = self.suspension_setting(from) else { continue };
            let old_key = key(operation, from);
            let new_key = key(operation, to);
            moved.extend(self.settings.remove(&old_key).map(|setting| (new_key, setting)));
        }
        for (key, setting) in moved {
            self.settings.insert(key, setting);
        }
    }

    fn occupied_places(&self, app: &AppKey) -> Vec<Place> {
        let running = self.instances_of(app).filter(|instance| instance.desired == Desired::Run);
        let places = running.take(PLACES_MAX).map(|instance| {
            let Resources { cpu_milli, memory_bytes, disk_bytes } = self.need_of(instance);
            let process = instance.process.clone();
            Place { instance: instance.id, process, node: instance.node, cpu_milli, memory_bytes, disk_bytes }
        });
        places.collect()
    }

    fn suspension(&self, app: &AppKey) -> Option<Suspension> {
        let (_, setting) = self.suspension_setting(app)?;
        self.app(app).filter(|app| !app.removing).and_then(|_| setting.readable(&SUSPENSION))
    }

    /// The app's record, with the id of its operation.
    fn suspension_setting(&self, app: &AppKey) -> Option<(&str, &Setting)> {
        self.settings_under(DATA).find_map(|(path, setting)| {
            let [tenant, operation, name] = split_path(path)?;
            (tenant == app.tenant.as_str() && name == app.app.as_str()).then_some((operation, setting))
        })
    }
}

pub(super) fn key(operation: &str, app: &AppKey) -> String {
    format!("{DATA}{}/{operation}/app/{}{SUFFIX}", app.tenant, app.app)
}

/// The tenant, the operation and the app in a [`key`] without its prefix.
fn split_path(path: &str) -> Option<[&str; 3]> {
    let (tenant, rest) = path.strip_suffix(SUFFIX)?.split_once('/')?;
    let (operation, app) = rest.split_once("/app/")?;
    Some([tenant, operation, app])
}

fn suspended_app(path: &str) -> Option<AppKey> {
    let [tenant, _, app] = split_path(path)?;
    Some(AppKey { tenant: TenantName::new(tenant).ok()?, app: AppName::new(app).ok()? })
}
