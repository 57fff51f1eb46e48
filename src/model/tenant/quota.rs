//! Quotas: limits on the CPU, memory and instances that a tenant reserves.
//!
//! A command is refused if it raises an app's reservation and leaves the tenant over a limit. A
//! tenant that is over a lowered limit can therefore always shrink or redeploy. `reservation.rs`
//! defines the amounts that count.

use super::reservation::Reservation;
use crate::ClusterState;
use crate::app::App;
use crate::app::autoscale::{Autoscaled, AutoscaledProcess};
use crate::apply::Effects;
use crate::command::{Action, Rejection, Reply, Touched};
use crate::ids::{AppKey, TenantName};
use crate::resources::{Bytes, Cpu};
use serde::{Deserialize, Serialize};
use std::fmt;

/// `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    pub cpu_milli: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub instances: Option<u64>,
}

/// One limited resource.
struct Dimension {
    name: &'static str,
    limit: fn(&Quota) -> Option<u64>,
    amount: fn(&Reservation) -> u64,
    format: fn(u64) -> String,
}

const DIMENSIONS: [Dimension; 3] = [
    Dimension {
        name: "CPU",
        limit: |quota| quota.cpu_milli,
        amount: |reservation| reservation.cpu_milli,
        format: |milli| Cpu(milli).to_string(),
    },
    Dimension {
        name: "memory",
        limit: |quota| quota.memory_bytes,
        amount: |reservation| reservation.memory_bytes,
        format: |bytes| Bytes(bytes).to_string(),
    },
    Dimension {
        name: "instance",
        limit: |quota| quota.instances,
        amount: |reservation| reservation.instances,
        format: |count| count.to_string(),
    },
];

impl Quota {
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// `1 GB of its memory quota of 4 GB`, for each limit.
    pub fn describe_usage(&self, used: Reservation) -> String {
        let describe = |Dimension { name, limit, amount, format }: &Dimension| {
            Some(format!("{} of its {name} quota of {}", format(amount(&used)), format(limit(self)?)))
        };
        DIMENSIONS.iter().filter_map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Describes each limit that `request` would exceed on top of `used`; `None` if it fits.
    fn excess(&self, used: Reservation, request: Reservation) -> Option<String> {
        let describe = |Dimension { name, limit, amount, format }: &Dimension| {
            let (limit, used, request) = (limit(self)?, amount(&used), amount(&request));
            (request > 0 && used.saturating_add(request) > limit).then(|| {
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
        let request = self.growth_since(&before, key, is_release);
        let quota = before.tenant(&key.tenant).quota;
        let Some(excess) = quota.excess(before.tenant_usage(&key.tenant), request) else { return Ok(reply) };
        *self = before;
        fx.touched = Touched::default();

        Err(Rejection::Conflict(format!(
            "app {key} would exceed the quota of tenant {}: {excess}. Scale down or stop an app, or ask an \
             administrator to raise the quota",
            key.tenant
        )))
    }

    /// Whether the tenant's quota allows replacing the stored app with `changed`.
    pub(crate) fn fits_quota(&self, changed: &App) -> bool {
        let tenant = &changed.key.tenant;
        let reserved = self.app(&changed.key).map(|app| self.app_reservation(app)).unwrap_or_default();
        let growth = self.app_reservation(changed).minus(reserved);
        self.tenant(tenant).quota.excess(self.tenant_usage(tenant), growth).is_none()
    }

    /// Checks that a task fits, on top of the `starting` ones that the state does not have yet.
    #[doc(hidden)]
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
    #[doc(hidden)]
    pub fn count_within_quota(&self, process: &AutoscaledProcess<'_>, wanted: u32) -> u32 {
        let tenant = &process.app.key.tenant;
        let quota = self.tenant(tenant).quota;
        if quota.is_unlimited() || wanted <= process.count() {
            return wanted;
        }

        let (used, reserved) = (self.tenant_usage(tenant), self.app_reservation(process.app));
        let fits = |count: u32| {
            let mut app = process.app.clone();
            app.autoscaled
                .insert(process.name.clone(), Autoscaled { count, at: self.now, reason: String::new() });
            quota.excess(used, self.app_reservation(&app).minus(reserved)).is_none()
        };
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

    /// The amounts that the app reserves now and did not reserve `before`.
    fn growth_since(&self, before: &Self, key: &AppKey, is_release: bool) -> Reservation {
        let reserved =
            |state: &Self| state.app(key).map(|app| state.app_reservation(app)).unwrap_or_default();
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
}

/// The app whose reservation the command may raise. The autoscaler checks each decision itself.
fn growing_app(action: &Action) -> Option<&AppKey> {
    match action {
        Action::Deploy { app, .. }
        | Action::Rollback { app, .. }
        | Action::Scale { app, .. }
        | Action::ResumeAutoscaling { app, .. }
        | Action::SetStopped { app, stopped: false }
        | Action::SetTraffic { app, .. } => Some(app),
        _ => None,
    }
}
