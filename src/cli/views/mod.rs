//! The `-o json` output types. Field names are stable: they are defined separately from the wire
//! types and pinned by `tests/cli`. Times are RFC 3339 in UTC, sizes end in `_bytes` and durations
//! in `_ms`. Missing values are null or an empty list, unless a field is marked `skip_serializing_if`.

mod apps;
mod findings;
mod nodes;
mod stored;
mod teams;

pub use apps::*;
pub use findings::Finding;
pub use nodes::*;
pub use stored::*;
pub use teams::*;

use serde::Serialize;

#[derive(Serialize)]
pub struct Unit {
    pub path: String,
    /// False if the unit was only printed, or was already up to date.
    pub written: bool,
    pub unit: String,
}

#[derive(Serialize)]
pub struct Uninstalled {
    /// The paths of the unit files.
    pub removed: Vec<String>,
    pub data_dir: String,
    pub data_deleted: bool,
}

#[derive(Serialize)]
pub struct Versions {
    pub client: String,
    /// Null if no node responds.
    pub node: Option<String>,
}
