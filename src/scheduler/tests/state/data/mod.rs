//! Volumes, restore points, and the data that outlives an instance or an app.

mod kept_layers;
mod kept_secrets;
mod restore_points;
mod task_volumes;
mod volume_use;
