//! The volumes that a release mounts, gains or leaves.

mod image_volumes;
mod left_volumes;
mod separate_volumes;
mod task_volumes;
