//! The volumes that count against a tenant's quota: those that exist, and those that its apps are about to get.
//!
//! A volume counts with its `size` or with its measured data, whichever is larger. The trash does not count.

use super::reservation::Reservation;
use crate::ClusterState;
use crate::app::App;
use crate::app::placement::Extent;
use crate::app::volume::{SHARED_SLOT, Source, VolumeKey, VolumeRecord};
use crate::cluster::records::VOLUME_SIZE;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, AppName, TenantName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Followed by `TENANT/APP/NAME.SLOT`: a [`Measurement`].
pub(crate) const MEASUREMENTS: &str = "tenancy/volume-size/";
/// A new volume without a `size` must not fit into a quota that is used up.
const VOLUME_BYTES_MIN: u64 = 1_000_000;
/// A change of less than a twentieth is not worth a log entry.
const CHANGE_DIVISOR: u64 = 20;

#[derive(Serialize, Deserialize)]
pub(crate) struct Measurement {
    /// Tells the data from that of an earlier volume of the same name.
    created_at_ms: u64,
    bytes: u64,
}

/// The volumes of one name that an app's releases ask for.
#[derive(Clone, Copy, Default)]
struct Demand {
    slots: u32,
    size_bytes: u64,
    /// Slot numbers follow the nodes, so any existing volume serves.
    has_gaps: bool,
}

impl ClusterState {
    /// The volumes of the app `key`. `app` is `None` if it was removed, or is not deployed yet.
    pub(super) fn volume_reservation(&self, key: &AppKey, app: Option<&App>) -> Reservation {
        let mut missing = app.map(|app| self.volume_demands(app)).unwrap_or_default();
        let wanted = missing.clone();
        let mut total = Reservation::default();

        for record in self.volumes_of(key) {
            let name = record.key.name.as_str();
            let demand = wanted.get(name).copied().unwrap_or_default();
            total = total.plus(of_volumes(1, demand.size_bytes.max(self.measured_bytes(record))));
            if let Some(rest) = missing.get_mut(name)
                && (demand.has_gaps
                    || record.key.slot <= demand.slots.saturating_add(self.skipped_slots(key)))
            {
                rest.slots = rest.slots.saturating_sub(1);
            }
        }

        missing.into_values().fold(total, |total, rest| total.plus(of_volumes(rest.slots, rest.size_bytes)))
    }

    /// The volumes that removed apps have left behind.
    pub(super) fn orphaned_volume_reservation(&self, tenant: &TenantName) -> Reservation {
        let owners: BTreeSet<&AppKey> = self.tenant_volumes(tenant).map(|record| &record.key.app).collect();
        let removed = owners.into_iter().filter(|key| self.app(key).is_none());
        removed.map(|key| self.volume_reservation(key, None)).sum()
    }

    /// The volumes of the tenants that have a quota on their size. The others are measured only for their charts.
    pub fn volumes_to_measure(&self) -> Vec<&VolumeRecord> {
        let tenants: BTreeSet<&TenantName> = self.volumes.keys().map(|key| &key.app.tenant).collect();
        let limited = tenants.into_iter().filter(|tenant| self.tenant(tenant).quota.volume_bytes.is_some());
        limited.flat_map(|tenant| self.tenant_volumes(tenant)).collect()
    }

    /// The change that records the size of a volume's data, unless the recorded one is close enough.
    pub fn plan_measurement(&self, record: &VolumeRecord, bytes: u64) -> Option<SettingChange> {
        let known = self.measured_bytes(record);
        let measurement = Measurement { created_at_ms: record.created_at.unix_ms, bytes };
        (known.abs_diff(bytes) >= VOLUME_BYTES_MIN.max(known / CHANGE_DIVISOR))
            .then(|| VOLUME_SIZE.set(measurement_key(&record.key), &measurement))
    }

    /// The removals of measurements whose volume is gone.
    pub fn plan_measurement_removals(&self) -> Vec<SettingChange> {
        let needed: BTreeSet<String> = self.volumes.keys().map(measurement_key).collect();
        let stored = self.settings_under(MEASUREMENTS).map(|(path, _)| format!("{MEASUREMENTS}{path}"));
        stored.filter(|key| !needed.contains(key)).map(SettingChange::remove).collect()
    }

    fn tenant_volumes<'a>(&'a self, tenant: &TenantName) -> impl Iterator<Item = &'a VolumeRecord> + use<'a> {
        let tenant = tenant.clone();
        let app = AppKey { tenant: tenant.clone(), app: AppName::lowest() };
        let from_first = self.volumes.range(VolumeKey { app, name: String::new(), slot: 0 }..);
        from_first.map_while(move |(key, record)| (key.app.tenant == tenant).then_some(&**record))
    }

    fn measured_bytes(&self, record: &VolumeRecord) -> u64 {
        let stored = self.readable(&VOLUME_SIZE, &measurement_key(&record.key));
        stored.filter(|it| it.created_at_ms == record.created_at.unix_ms).map_or(0, |it| it.bytes)
    }

    /// By name. A shared volume counts for the app in its key.
    fn volume_demands<'a>(&'a self, app: &'a App) -> BTreeMap<&'a str, Demand> {
        let mut demands: BTreeMap<&str, Demand> = BTreeMap::new();
        for (process, spec) in self.current_releases(app).flat_map(|release| &release.spec.processes) {
            for mount in &spec.mounts {
                let (name, slots_max, size_bytes) = match &mount.source {
                    Source::Volume { name, size_bytes, .. } => (name, u32::MAX, size_bytes.unwrap_or(0)),
                    Source::Shared { name, owner } if owner.as_ref().is_none_or(|it| *it == app.key.app) => {
                        (name, SHARED_SLOT, 0)
                    }
                    Source::Shared { .. } | Source::Tmpfs { .. } | Source::Host { .. } => continue,
                };
                let count = if spec.once { 1 } else { self.reserved_count(app, process, spec) };

                let demand = demands.entry(name.as_str()).or_default();
                demand.slots = demand.slots.max(if app.stopped { 0 } else { count.min(slots_max) });
                demand.size_bytes = demand.size_bytes.max(size_bytes);
                demand.has_gaps |= matches!(spec.placement.extent, Extent::Everywhere);
            }
        }

        demands
    }
}

fn of_volumes(count: u32, bytes_each: u64) -> Reservation {
    let volumes = u64::from(count);
    let volume_bytes = bytes_each.max(VOLUME_BYTES_MIN).saturating_mul(volumes);
    Reservation { volumes, volume_bytes, ..Reservation::default() }
}

fn measurement_key(key: &VolumeKey) -> String {
    format!("{MEASUREMENTS}{}/{}/{}.{}", key.app.tenant, key.app.app, key.name, key.slot)
}
