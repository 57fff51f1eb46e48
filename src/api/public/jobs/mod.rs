//! The Jobs service: scheduled jobs and their history.

use crate::api::Api;
use crate::model::ClusterState;
use crate::model::time::Timestamp;
use crate::proto::v1;
use crate::scheduler::explain::Subject;

#[tonic::async_trait]
impl v1::jobs_server::Jobs for Api {}

impl Api {
    /// Starts the loop that runs due jobs while this server is the leader.
    pub(in crate::api) fn spawn_jobs(&self) {}
}

/// Lines for `nodectl why`.
pub(in crate::api) fn explain(_state: &ClusterState, _subject: &Subject, _now: Timestamp) -> Vec<String> {
    Vec::new()
}
