//! The client's own steps, for a plan that is too large for a stored operation.
//! Their progress is lost with this process.

pub(super) mod password;
mod server_copy;
pub(super) mod upgrade;
