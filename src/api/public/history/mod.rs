//! The History service, and the stored history behind charts, `why` and `events --since`.

mod charts;
mod events;
mod evidence;
mod gauges;
mod incidents;
mod log_errors;
mod origin;
mod paths;
mod quotes;
mod read;
mod requests;
mod totals;

use crate::Api;
use crate::stream::Reply;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

/// Ends the warning about a search that had no time left.
const OUT_OF_TIME: &str = "time ran out; ask about one app, or a shorter range";

// These methods read this server's own state, so that they work without a quorum.
#[nodectl_macros::async_impl]
impl v1::history_server::History for Api {
    type RequestsStream = Reply<v1::SearchLogsReply>;

    async fn requests(
        &self,
        request: Request<v1::RequestHistoryRequest>,
    ) -> Result<Response<Self::RequestsStream>, Status> {
        let replies = self.read_requests(request.into_inner(), "").await?;
        Ok(Response::new(self.until_stopped(replies)))
    }

    async fn incidents(
        &self,
        request: Request<v1::IncidentsRequest>,
    ) -> Result<Response<v1::IncidentsReply>, Status> {
        Ok(Response::new(self.find_incidents(request.into_inner()).await?))
    }

    async fn tenant_totals(
        &self,
        request: Request<v1::TenantTotalsRequest>,
    ) -> Result<Response<v1::TenantTotalsReply>, Status> {
        Ok(Response::new(Box::pin(self.add_up_tenants(request.into_inner().window_ms)).await?))
    }
}
