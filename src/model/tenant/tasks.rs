//! Running one-off commands and job tasks, which count against their tenant's quota. Each takes one
//! instance and its memory. Tasks reserve no CPU, and builds are only counted.

use super::reservation::Reservation;
use crate::ClusterState;
use crate::cluster::records::{JOB_RUN, TASK};
use crate::cluster::settings::{SettingChange, SettingOp};
use crate::command::Rejection;
use crate::ids::TenantName;
use crate::task::job::{ACTIVE_PREFIX, JobKey};
use crate::task::{Kind, State, Task};

const TASKS: &str = "task/";

impl Reservation {
    pub fn of_task(memory_bytes: u64) -> Self {
        Self { memory_bytes, instances: 1, ..Self::default() }
    }

    fn of_build() -> Self {
        Self { builds: 1, ..Self::default() }
    }
}

impl ClusterState {
    /// Refuses settings that record a new task of a tenant that is missing or at its quota.
    pub(super) fn check_new_tasks(&self, changes: &[SettingChange]) -> Result<(), Rejection> {
        for SettingChange { key, if_version, op } in changes {
            let SettingOp::Set { value, .. } = op else { continue };
            if *if_version != Some(0) || !key.starts_with(TASKS) {
                continue;
            }
            let Ok(task) = serde_json::from_str::<Task>(value) else { continue };
            let Ok(tenant) = TenantName::new(&task.tenant) else { continue };
            self.require_tenant(&tenant)?;
            if task.kind == Kind::Run {
                let need = Reservation::of_task(task.reserved_bytes());
                self.check_task_quota(&tenant, Reservation::default(), need).map_err(Rejection::Conflict)?;
            }

            let quota = self.tenant(&tenant).quota;
            if task.kind == Kind::Build && quota.builds.is_some() {
                quota.check(&tenant, "the build", self.task_reservation(&tenant), Reservation::of_build())?;
            }
        }

        Ok(())
    }

    /// The tenant's one-off commands and builds, by the keys of their records.
    pub(crate) fn task_records_of(&self, tenant: &TenantName) -> Vec<(String, Task)> {
        // Most records belong to other tenants, and a search is much cheaper than parsing them.
        let quoted = format!("\"{tenant}\"");
        let candidates = self.settings_under(TASKS).filter(|(_, record)| record.value.contains(&quoted));
        let tasks =
            candidates.filter_map(|(id, record)| Some((format!("{TASKS}{id}"), record.readable(&TASK)?)));
        tasks.filter(|(_, task)| task.tenant == tenant.as_str()).collect()
    }

    pub(super) fn task_reservation(&self, tenant: &TenantName) -> Reservation {
        let mut total = Reservation::default();
        for (_, task) in self.task_records_of(tenant) {
            match (task.kind, task.observed_state(self)) {
                (Kind::Run, State::Running) => {
                    total = total.plus(Reservation::of_task(task.reserved_bytes()))
                }
                (Kind::Build, State::Running) => total = total.plus(Reservation::of_build()),
                _ => {}
            }
        }

        for (path, record) in self.settings_under(&format!("{ACTIVE_PREFIX}{tenant}/")) {
            let key = JobKey::parse(&format!("{tenant}/{path}"));
            let Some((key, run)) = key.zip(record.readable(&JOB_RUN)) else { continue };
            let bytes =
                self.job_in_release(&key, run.release).map_or(0, |(_, job)| job.process.total_memory_bytes());
            total = run.running_tasks().fold(total, |total, _| total.plus(Reservation::of_task(bytes)));
        }

        total
    }
}
