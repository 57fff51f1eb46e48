//! The queue of the backup loop, whose rules are in `model::backup::job`.

pub use nodectl_operations::backups::job::{Operation, Replacement, Task};

use crate::store::holds;
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Rejection;
use nodectl_operations::backups::job;

/// [`job::enqueue`] for the current task's actor.
pub fn enqueue(
    state: &ClusterState,
    tasks: Vec<Task>,
    new_id: impl FnMut() -> String,
    now_ms: u64,
) -> Result<(Vec<Operation>, Vec<SettingChange>), Rejection> {
    job::enqueue(state, &holds::actor(), tasks, new_id, now_ms)
}
