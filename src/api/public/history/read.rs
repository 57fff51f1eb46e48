//! Reads this server's stored history, and fills its gaps from the other servers.

use super::evidence::Reader;
use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_controller::history::marks::Mark;
use nodectl_controller::history::{Excerpt, Query, Resolution};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_proto::v1;
use nodectl_proto::v1::server_history_client::ServerHistoryClient;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// A gap is better than a chart that waits for a server which has just failed.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Above a month of points with their details, and a full journal.
const EXCERPT_BYTES_MAX: usize = 16 << 20;

#[nodectl_macros::async_impl]
impl v1::server_history_server::ServerHistory for Api {
    async fn read(
        &self,
        request: Request<v1::StoredHistoryRequest>,
    ) -> Result<Response<v1::StoredHistory>, Status> {
        let query = serde_json::from_str(&request.get_ref().query)
            .map_err(|error| Fault::Invalid(format!("invalid history query: {error}")))?;
        let excerpt = serde_json::to_string(&self.read_own_history(query).await?)
            .map_err(|error| Fault::Internal(error.to_string()))?;
        Ok(Response::new(v1::StoredHistory { excerpt }))
    }
}

impl Api {
    /// Empty if this host stores no history.
    pub(super) async fn read_own_history(&self, query: Query) -> Result<Excerpt, Fault> {
        let Some(store) = self.host.usage().store() else { return Ok(Excerpt::default()) };
        let read = tokio::task::spawn_blocking(move || store.read(&query)).await;
        read.unwrap_or_else(|panic| Err(panic.into()))
            .map_err(|error| Fault::Internal(format!("could not read the stored history: {error}")))
    }

    /// Includes the time in which this server was down or had not joined yet.
    pub(crate) async fn read_history(&self, state: &ClusterState, query: Query) -> Result<Excerpt, Fault> {
        let mut excerpt = self.read_own_history(query).await?;
        let Some((dialer, missing)) = self.dialer.as_ref().zip(missing_part(&excerpt, query)) else {
            return Ok(excerpt);
        };

        let mut calls = Vec::new();
        for node in state.nodes.values() {
            if node.raft_id.is_some() && node.status == NodeStatus::Up && self.node != Some(node.id) {
                calls.push(read_remote(dialer.channel(node.id), missing));
            }
        }
        for result in join_all(calls).await {
            match result {
                Ok(other) => excerpt.fill_from(other, query.resolution.map_or(0, Resolution::step_ms)),
                Err(status) => tracing::debug!(error = status.message(), "a server did not send its history"),
            }
        }
        Ok(excerpt)
    }

    /// The marks for the chart of an app's excerpt, with those of the things that it relies on, oldest first.
    pub(super) async fn history_marks(
        &self,
        state: &ClusterState,
        app: &App,
        query: Query,
        excerpt: &Excerpt,
    ) -> Result<Vec<Mark>, Fault> {
        let range = v1::TimePeriod { from_ms: query.from_ms, until_ms: query.until_ms };
        let resolution = query.resolution.unwrap_or(Resolution::Coarse);
        let reader = Reader::open(self, state, range, resolution, true).await?;
        let (reliance, mut marks) = reader.interpret(app, &excerpt.entries);
        reader.add_surroundings(app, &reliance, &mut marks).await?;

        marks.retain(|mark| mark.is_notable() && (range.from_ms..=range.until_ms).contains(&mark.at_ms));
        Ok(marks)
    }
}

/// Narrows `query` to the span of the steps that this server did not observe in full.
fn missing_part(excerpt: &Excerpt, query: Query) -> Option<Query> {
    let Some(resolution) = query.resolution else { return Some(query) };
    let step_ms = resolution.step_ms();
    let is_missing = |step: &u64| {
        let expected_ms = step_ms.min(query.until_ms - step * step_ms);
        let observed_ms = excerpt.points.get(&(step * step_ms)).map_or(0, |point| point.observed_ms);
        u64::from(observed_ms) + 1500 < expected_ms
    };

    let mut missing = (query.from_ms / step_ms..=query.until_ms / step_ms).filter(is_missing);
    let first = missing.next()?;
    let last = missing.next_back().unwrap_or(first);
    let from_ms = query.from_ms.max(first * step_ms);
    let until_ms = query.until_ms.min((last + 1) * step_ms - 1);
    Some(Query { from_ms, until_ms, ..query })
}

async fn read_remote(channel: Channel, query: Query) -> Result<Excerpt, Status> {
    let invalid = |error: serde_json::Error| Status::internal(error.to_string());
    let request = v1::StoredHistoryRequest { query: serde_json::to_string(&query).map_err(invalid)? };

    let mut client = ServerHistoryClient::new(channel).max_decoding_message_size(EXCERPT_BYTES_MAX);
    let reply = tokio::time::timeout(ANSWER_WITHIN, client.read(request)).await;
    let reply = reply.map_err(|_| Status::deadline_exceeded("it did not answer in time"))??;
    serde_json::from_str(&reply.get_ref().excerpt).map_err(invalid)
}
