//! The client's own steps, for clusters that cannot store operations yet. Their progress is lost with this process.

pub(super) mod leave;
pub(super) mod reboot;
mod running_work;
pub(super) mod upgrade;
