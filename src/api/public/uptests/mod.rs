//! The Uptests service: runs the uptests of an app on request.

use crate::api::Api;
use crate::proto::v1;

#[tonic::async_trait]
impl v1::uptests_server::Uptests for Api {}

impl Api {
    /// Starts the loop that repeats uptests while this server is the leader.
    pub(in crate::api) fn spawn_uptests(&self) {}
}
