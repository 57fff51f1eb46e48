//! The agent's services to tasks, whose containers it does not supervise.

use super::Host;
use nodectl_base::clock;
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_runtime::{Container, Launch};
use tokio::sync::OwnedRwLockReadGuard;

/// Set in the ids of task containers. Instance ids count up from 1 and never reach it.
pub(super) const TASK_BIT: u64 = 1 << 63;

/// Whether a container belongs to a task. A task ends with the node process, so none is adopted.
pub(super) fn is_task(container: &Container) -> bool {
    container.instance().0 & TASK_BIT != 0
}

impl Host {
    /// Fetches the image and opens the secrets of a process without volumes.
    #[doc(hidden)]
    pub async fn prepare_task(&self, assignment: &Assignment) -> Result<Launch, String> {
        Ok(self.launch(assignment, 1).await?.0)
    }

    /// Starts a container that the caller must remove. The node's shutdown waits for the guard.
    #[doc(hidden)]
    pub async fn start_task(
        &self,
        launch: Launch,
    ) -> Result<(Container, OwnedRwLockReadGuard<bool>), String> {
        let is_closed = self.is_closed.clone().read_owned().await;
        if *is_closed {
            return Err("the node is stopping".into());
        }

        // No app can have this name, so `nodectl logs` never lists the container.
        let launch = Launch {
            instance: InstanceId(clock::random_u64() | TASK_BIT),
            name: "_tasks/task.0".into(),
            ..launch
        };
        Ok((self.runtime.start(launch).await.map_err(super::start_failure)?, is_closed))
    }
}
