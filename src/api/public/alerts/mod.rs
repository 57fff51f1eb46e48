//! The Alerts service: alerts, silences and receivers.

use crate::api::Api;
use crate::model::ClusterState;
use crate::model::time::Timestamp;
use crate::proto::v1;
use crate::scheduler::explain::Subject;

#[tonic::async_trait]
impl v1::alerts_server::Alerts for Api {}

/// Lines for `nodectl why`.
pub(in crate::api) fn explain(_state: &ClusterState, _subject: &Subject, _now: Timestamp) -> Vec<String> {
    Vec::new()
}
