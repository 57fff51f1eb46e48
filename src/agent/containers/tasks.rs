//! The agent's services to tasks, whose containers it does not supervise.

use super::{Group, Host, MountReservation};
use nodectl_base::clock;
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_runtime::launch::OWN_ADDRESS;
use nodectl_runtime::{Container, Launch};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockReadGuard;

pub(super) use nodectl_model::routes::policy::TASK_BIT;

/// A start cannot be cancelled, so a stop waits this long at most.
const LENT_PATIENCE: Duration = Duration::from_secs(10);
const LENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Holds the volumes of a command.
pub(crate) struct TaskVolumes {
    _lent: MountReservation,
    mounting: MountReservation,
}

impl TaskVolumes {
    /// See [`super::WithheldVolumes::judge`].
    pub fn judge(&self, status: i32, launch: &Launch) -> Option<(i32, String)> {
        self.mounting.withheld.judge(status, &launch.mounts)
    }
}

/// Whether a container belongs to a task. A task ends with the node process, so none is adopted.
pub(super) fn is_task(container: &Container) -> bool {
    container.instance().0 & TASK_BIT != 0
}

impl Host {
    /// Fetches the image and opens the secrets of a process without volumes.
    pub async fn prepare_task(&self, assignment: &Assignment) -> Result<Launch, String> {
        Ok(self.launch(assignment, 1).await?.0)
    }

    /// As [`Self::prepare_task`], with the volumes of the assignment. While the guard lives, they are not
    /// replaced, and only a guest shares them with an instance.
    pub(crate) async fn prepare_command(
        &self,
        assignment: &Assignment,
    ) -> Result<(Launch, TaskVolumes), String> {
        let is_guest = assignment.process().is_some_and(|process| process.container.guest.is_some());
        if is_guest {
            self.await_lent_volumes(assignment).await?;
        }

        let mut lent = MountReservation::new(&self.lent);
        for record in &assignment.volumes {
            let app = &assignment.instance.app;
            if !is_guest
                && !assignment.process().is_some_and(|process| process.shares_volume(app, &record.key))
            {
                lent.add(self.volumes.folder(&record.key));
            }
            // An instance would create or install the volume. A command's record may be outdated, so it does not.
            if !self
                .volumes
                .claim(&record.key)
                .is_ok_and(|claim| claim.is_some_and(|claim| claim.is_of(record)))
            {
                return Err(format!(
                    "volume {} is not on its node's disk: see `nodectl volume ls`",
                    record.key
                ));
            }
        }

        let (launch, mounting) = self.launch(assignment, 1).await?;
        Ok((launch, TaskVolumes { _lent: lent, mounting }))
    }

    /// Waits a while for the commands that have the instance's volumes, so that it starts soon after they end.
    pub(super) async fn await_lent_volumes(&self, assignment: &Assignment) -> Result<(), String> {
        let lent = || {
            let lent = self.lent.lock().expect("no panic while it is held");
            assignment.volumes.iter().find(|record| lent.contains(&self.volumes.folder(&record.key)))
        };

        let deadline = tokio::time::Instant::now() + LENT_PATIENCE;
        while let Some(record) = lent() {
            if tokio::time::Instant::now() >= deadline || self.closing.is_cancelled() {
                return Err(format!(
                    "its volume {} is mounted by `nodectl run --volumes`; it starts when that command ends (see `nodectl job task ls`)",
                    record.key
                ));
            }
            tokio::time::sleep(LENT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts the holder of a task's sidecars; `None` if it has none. The caller must stop the group.
    pub(crate) async fn open_task_group(
        &self,
        assignment: &Assignment,
        launch: &Launch,
    ) -> Result<Option<Arc<Group>>, String> {
        let is_closed = self.is_closed.read().await;
        if *is_closed {
            return Err("the node is stopping".into());
        }

        let mut launch = as_task(launch.clone());
        // The logs of its sidecars get directories of their own.
        launch.name = format!("_tasks/task.{}", launch.instance.0);
        self.open_group(assignment, &launch).await
    }

    /// Starts a container that the caller must remove. The node's shutdown waits for the guard.
    pub(crate) async fn start_task(
        &self,
        launch: Launch,
        group: Option<&Group>,
    ) -> Result<(Container, OwnedRwLockReadGuard<bool>), String> {
        let is_closed = self.is_closed.clone().read_owned().await;
        if *is_closed {
            return Err("the node is stopping".into());
        }

        let container = self.start_in(group, as_task(launch)).await.map_err(super::start_failure)?;
        if container.is_guest() {
            self.guests.lock().expect("no panic while it is held").push(container.clone());
        }
        Ok((container, is_closed))
    }

    /// Removes a container of [`Self::start_task`].
    pub(crate) async fn remove_task(&self, container: &Container) {
        super::remove(container).await;
        self.guests.lock().expect("no panic while it is held").retain(|it| it.key() != container.key());
    }
}

fn as_task(mut launch: Launch) -> Launch {
    // A task calls its app's instances by the app's names, and does not stand in for them.
    launch.hosts.retain(|(address, _)| *address != OWN_ADDRESS);
    if let Some(caller) = &mut launch.caller {
        caller.server = None;
    }

    // No app can have this name, so `nodectl logs` never lists the container.
    Launch { instance: InstanceId(clock::random_u64() | TASK_BIT), name: "_tasks/task.0".into(), ..launch }
}
