//! Quotas: limits on a tenant's CPU, memory, instances, builds, images and volumes.
//!
//! A command is refused if it raises an app's reservation and leaves the tenant over a limit. A
//! tenant that is over a lowered limit can therefore always shrink or redeploy. `reservation.rs`
//! defines the amounts that count.

use super::reservation::Reservation;
use crate::ClusterState;
use crate::app::App;
use crate::app::autoscale::{Autoscaled, AutoscaledProcess};
use crate::app::volume::trash::VolumeChange;
use crate::apply::Effects;
use crate::cluster::Maintenance;
use crate::command::{Action, Rejection, Reply, Touched};
use crate::ids::{AppKey, TenantName};
use crate::resources::{Bytes, Cpu};
use serde::{Deserialize, Serialize};
use std::fmt;

/// `None` is no limit. The limits of feature level 3 are stored only if set, so that every version writes the
/// same record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    pub cpu_milli: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub instances: Option<u64>,
    /// At the same time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub builds: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
}

/// One limited resource.
struct Dimension {
    name: &'static str,
    limit: fn(&Quota) -> Option<u64>,
    amount: fn(&Reservation) -> u64,
    format: fn(u64) -> String,
    /// How a member frees some of it.
    remedy: &'static str,
}

const SCALE_DOWN: &str = "Scale down or stop an app";

const DIMENSIONS: [Dimension; 7] = [
    Dimension {
        name: "CPU",
        limit: |quota| quota.cpu_milli,
        amount: |reservation| reservation.cpu_milli,
        format: |milli| Cpu(milli).to_string(),
        remedy: SCALE_DOWN,
    },
    Dimension {
        name: "memory",
        limit: |quota| quota.memory_bytes,
        amount: |reservation| reservation.memory_bytes,
        format: |bytes| Bytes(bytes).to_string(),
        remedy: SCALE_DOWN,
    },
    Dimension {
        name: "instance",
        limit: |quota| quota.instances,
        amount: |reservation| reservation.instances,
        format: |count| count.to_string(),
        remedy: SCALE_DOWN,
    },
    Dimension {
        name: "build",
        limit: |quota| quota.builds,
        amount: |reservation| reservation.builds,
        format: |count| count.to_string(),
        remedy: "Wait for a build to end or cancel it (see `nodectl image build ls`)",
    },
    Dimension {
        name: "image",
        limit: |quota| quota.image_bytes,
        amount: |reservation| reservation.image_bytes,
        format: |bytes| Bytes(bytes).to_string(),
        remedy: "Remove unused images with `nodectl image rm`",
    },
    Dimension {
        name: "volume",
        limit: |quota| quota.volumes,
        amount: |reservation| reservation.volumes,
        format: |count| count.to_string(),
        remedy: "Delete unused volumes with `nodectl volume rm`",
    },
    Dimension {
        name: "volume size",
        limit: |quota| quota.volume_bytes,
        amount: |reservation| reservation.volume_bytes,
        format: |bytes| Bytes(bytes).to_string(),
        remedy: "Lower a volume's size, or delete data or volumes (see `nodectl volume ls`)",
    },
];

impl Quota {
    pub(super) const NOTHING: Self = Self {
        cpu_milli: Some(0),
        memory_bytes: Some(0),
        instances: Some(0),
        builds: Some(0),
        image_bytes: Some(0),
        volumes: Some(0),
        volume_bytes: Some(0),
    };

    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// `1 GB of its memory quota of 4 GB`, for each limit.
    pub fn describe_usage(&self, used: Reservation) -> String {
        let describe = |Dimension { name, limit, amount, format, .. }: &Dimension| {
            Some(format!("{} of its {name} quota of {}", format(amount(&used)), format(limit(self)?)))
        };
        DIMENSIONS.iter().filter_map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Describes each limit that `used` is above, with the way to get below it.
    pub fn describe_overruns(&self, used: Reservation) -> Vec<String> {
        let describe = |Dimension { name, limit, amount, format, remedy }: &Dimension| {
            let (limit, used) = (limit(self)?, amount(&used));
            (used > limit).then(|| {
                format!("the {name} quota is {}, with {} in use. {remedy}", format(limit), format(used))
            })
        };
        DIMENSIONS.iter().filter_map(describe).collect()
    }

    /// Refuses a `request` that does not fit on top of `used`. `subject` is such as `app shop`.
    pub(super) fn check(
        &self,
        tenant: &TenantName,
        subject: &str,
        used: Reservation,
        request: Reservation,
    ) -> Result<(), Rejection> {
        let Some(excess) = self.excess(used, request) else { return Ok(()) };
        let is_exceeded = |Dimension { limit, amount, .. }: &&Dimension| {
            limit(self).is_some_and(|limit| exceeds(limit, amount(&used), amount(&request)))
        };
        let remedy = DIMENSIONS.iter().find(is_exceeded).map_or(SCALE_DOWN, |dimension| dimension.remedy);

        Err(Rejection::Conflict(format!(
            "{subject} would exceed the quota of tenant {tenant}: {excess}. {remedy}, or ask an administrator to \
             raise the quota"
        )))
    }

    /// Describes each limit that `request` would exceed on top of `used`; `None` if it fits.
    fn excess(&self, used: Reservation, request: Reservation) -> Option<String> {
        let describe = |Dimension { name, limit, amount, format, .. }: &Dimension| {
            let (limit, used, request) = (limit(self)?, amount(&used), amount(&request));
            exceeds(limit, used, request).then(|| {
                format!(
                    "the {name} quota is {}, with {} in use and {} more requested",
                    format(limit),
                    format(used),
                    format(request)
                )
            })
        };

        let exceeded: Vec<String> = DIMENSIONS.iter().filter_map(describe).collect();
        (!exceeded.is_empty()).then(|| exceeded.join("; "))
    }
}

fn exceeds(limit: u64, used: u64, request: u64) -> bool {
    request > 0 && used.saturating_add(request) > limit
}

/// `CPU limit 2, memory limit 4 GB`, or `unlimited`.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Dimension { name, limit, format, .. }: &Dimension| {
            Some(format!("{name} limit {}", format(limit(self)?)))
        };
        let limits: Vec<String> = DIMENSIONS.iter().filter_map(describe).collect();
        if limits.is_empty() { f.write_str("unlimited") } else { f.write_str(&limits.join(", ")) }
    }
}

impl ClusterState {
    /// Runs `act`, and undoes it if the command takes a tenant over its quota.
    pub(crate) fn within_quota(
        &mut self,
        fx: &mut Effects<'_>,
        act: impl FnOnce(&mut Self, &mut Effects<'_>) -> Result<Reply, Rejection>,
    ) -> Result<Reply, Rejection> {
        let command = fx.command;
        let limited =
            growing_app(&command.action).filter(|key| !self.tenant(&key.tenant).quota.is_unlimited());
        let Some(key) = limited else { return act(self, fx) };

        let before = self.clone();
        let reply = act(self, fx)?;
        let is_release = matches!(command.action, Action::Deploy { .. } | Action::Rollback { .. });
        let mut request = self.growth_since(&before, key, is_release);
        let is_edited_rollback = matches!(&command.action, Action::Deploy { spec, .. }
            if spec.basis.as_ref().is_some_and(|basis| basis.rollback_to.is_some()));
        if is_edited_rollback || matches!(command.action, Action::Rollback { .. }) {
            request = for_rollback(request);
        }

        let (tenant, quota) = (&key.tenant, before.tenant(&key.tenant).quota);
        let checked = quota.check(tenant, &format!("app {key}"), before.tenant_usage(tenant), request);
        if checked.is_err() {
            *self = before;
            fx.touched = Touched::default();
        }
        checked.map(|()| reply)
    }

    /// Whether the tenant's quota allows reverting the stored app to `changed`.
    pub(crate) fn fits_quota(&self, changed: &App) -> bool {
        let tenant = &changed.key.tenant;
        let growth = for_rollback(self.app_reservation(changed).minus(self.reservation_of(&changed.key)));
        self.tenant(tenant).quota.excess(self.tenant_usage(tenant), growth).is_none()
    }

    /// Checks that a task fits, on top of the `starting` ones that the state does not have yet.
    pub fn check_task_quota(
        &self,
        tenant: &TenantName,
        starting: Reservation,
        need: Reservation,
    ) -> Result<(), String> {
        let quota = self.tenant(tenant).quota;
        if quota.is_unlimited() {
            return Ok(());
        }
        match quota.excess(self.tenant_usage(tenant).plus(starting), need) {
            Some(excess) => Err(format!("the task would exceed the quota of tenant {tenant}: {excess}")),
            None => Ok(()),
        }
    }

    /// The highest count up to `wanted` that the quota allows an autoscaled process. The quota never
    /// lowers the current count.
    pub fn count_within_quota(&self, process: &AutoscaledProcess<'_>, wanted: u32) -> u32 {
        if self.tenant(&process.app.key.tenant).quota.is_unlimited() || wanted <= process.count() {
            return wanted;
        }

        let excess = self.quota_excess_of(process);
        let fits = |count: u32| excess(count).is_none();
        if fits(wanted) {
            return wanted;
        }

        let (mut allowed, mut refused) = (process.count(), wanted);
        while refused - allowed > 1 {
            let middle = allowed.midpoint(refused);
            if fits(middle) {
                allowed = middle;
            } else {
                refused = middle;
            }
        }

        allowed
    }

    /// The limit that the quota sets an autoscaled process, and its cause. `None` if it may grow to `wanted`.
    pub fn explain_quota_limit(&self, process: &AutoscaledProcess<'_>, wanted: u32) -> Option<String> {
        let allowed = Some(self.count_within_quota(process, wanted)).filter(|allowed| *allowed < wanted)?;
        let excess = self.quota_excess_of(process)(allowed + 1)?;
        Some(format!("is limited to {allowed} by the quota of tenant {}: {excess}", process.app.key.tenant))
    }

    /// A function that describes the limits that a count of the process would exceed.
    fn quota_excess_of(&self, process: &AutoscaledProcess<'_>) -> impl Fn(u32) -> Option<String> {
        let tenant = &process.app.key.tenant;
        let quota = self.tenant(tenant).quota;
        let used = self.tenant_usage(tenant);
        let reserved = self.app_reservation(process.app);
        move |count| {
            let mut app = process.app.clone();
            app.autoscaled
                .insert(process.name.clone(), Autoscaled { count, at: self.now, reason: String::new() });
            quota.excess(used, self.app_reservation(&app).minus(reserved))
        }
    }

    /// The amounts that the app reserves now and did not reserve `before`.
    fn growth_since(&self, before: &Self, key: &AppKey, is_release: bool) -> Reservation {
        let reserved = |state: &Self| state.reservation_of(key);
        let growth = reserved(self).minus(reserved(before));
        if !is_release {
            return growth;
        }

        // A release command runs outside the quota, as surge does, but must not be larger than the
        // room that the app could have.
        let command =
            |state: &Self| state.app(key).map(|app| state.release_command_need(app)).unwrap_or_default();
        growth.max(command(self).where_above(command(before)).minus(reserved(before)))
    }

    /// An app that does not exist may have volumes.
    fn reservation_of(&self, key: &AppKey) -> Reservation {
        self.app(key).map_or_else(|| self.volume_reservation(key, None), |app| self.app_reservation(app))
    }
}

/// A rollback may bring back the larger `size` of volumes that exist, since that adds no data.
fn for_rollback(growth: Reservation) -> Reservation {
    if growth.volumes == 0 { Reservation { volume_bytes: 0, ..growth } } else { growth }
}

/// The app whose reservation the command may raise. The autoscaler checks each decision itself.
pub(crate) fn growing_app(action: &Action) -> Option<&AppKey> {
    match action {
        Action::Deploy { app, .. }
        | Action::Rollback { app, .. }
        | Action::Scale { app, .. }
        | Action::ResumeAutoscaling { app, .. }
        | Action::SetStopped { app, stopped: false }
        | Action::SetSuspended { app, suspended: false, .. }
        | Action::SetTraffic { app, .. } => Some(app),
        Action::Maintain(Maintenance::BindVolume { record, .. }) => Some(&record.key.app),
        Action::Maintain(Maintenance::ChangeVolumes(change)) => match change {
            VolumeChange::Undelete { selection, .. } => Some(&selection.app),
            VolumeChange::Overwrite { record, .. } => Some(&record.key.app),
            VolumeChange::Restore(records) | VolumeChange::Promote { records, .. } => {
                records.first().map(|record| &record.key.app)
            }
            _ => None,
        },
        _ => None,
    }
}
