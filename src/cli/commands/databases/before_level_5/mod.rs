//! The client's own steps, for clusters that cannot store operations yet. Their progress is lost with this process.

pub(super) mod password;
mod server_copy;
pub(super) mod upgrade;
pub(super) mod users;
