//! Recent CPU, memory and request metrics, in memory.

use crate::model::ids::AppKey;
use std::time::Duration;

/// A shared handle to this server's samples.
#[derive(Clone, Debug, Default)]
pub struct History {}

/// Requests through all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestTotals {
    pub requests: u64,
    /// Requests with a 5xx status or no response.
    pub errors: u64,
}

impl History {
    /// The requests of an app in the last `window`; `None` without samples. Complete on the leader.
    pub(crate) fn requests(&self, _app: &AppKey, _window: Duration) -> Option<RequestTotals> {
        None
    }
}
