//! The client's own steps, for a plan that is too large for a stored operation.
//! Their progress is lost with this process.

pub(super) mod reboot;
mod running_work;
pub(super) mod upgrade;
