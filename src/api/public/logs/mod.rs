//! The Logs service: search, retention and sinks. The archives are on the nodes; see `peer/logs.rs`.

mod access;
mod by_request;
mod errors;
mod joined;
mod nodes;
mod redact;
mod request;
mod sample;
mod search;
pub(crate) mod settings;
pub(super) mod sinks;
mod traceback;

pub(super) use errors::ErrorSearch;
pub(crate) use redact::Redactor;
pub(super) use sample::{LogSampler, Schedule};

use crate::Api;
use crate::stream::Reply;
use nodectl_model::cluster::services::LOG_SINKS;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::logs_server::Logs for Api {
    type SearchStream = Reply<v1::SearchLogsReply>;

    async fn search(
        &self,
        request: Request<v1::SearchLogsRequest>,
    ) -> Result<Response<Self::SearchStream>, Status> {
        let joins_lines = request.get_ref().joins_lines;
        let plan = self.plan_log_search(request.into_inner()).await?;
        if self.host.log_archive().is_none() {
            return Err(Status::unimplemented("this server has no log archive"));
        }

        let redactor = Redactor::for_viewer(self, &plan.app);
        let matcher = plan.query.pattern.compile().map_err(crate::peer::logs::to_fault)?;
        let replies = self.until_stopped(search::start(self.clone(), plan));
        let mut replies = match redactor {
            Some(redactor) => redactor.hide_in_search(replies, matcher),
            None => replies,
        };
        if joins_lines {
            replies = Box::pin(futures_util::TryStreamExt::map_ok(replies, joined::join_lines));
        }
        Ok(Response::new(replies))
    }

    async fn find_request(
        &self,
        request: Request<v1::FindRequestLogsRequest>,
    ) -> Result<Response<v1::SearchLogsReply>, Status> {
        Ok(Response::new(Box::pin(self.find_request_logs(request.into_inner())).await?))
    }

    async fn get_retention(
        &self,
        request: Request<v1::GetLogRetentionRequest>,
    ) -> Result<Response<v1::LogRetention>, Status> {
        Ok(Response::new(self.show_log_retention(request.into_inner()).await?))
    }

    async fn set_retention(
        &self,
        request: Request<v1::SetLogRetentionRequest>,
    ) -> Result<Response<v1::LogRetention>, Status> {
        Ok(Response::new(self.store_log_retention(request.into_inner()).await?))
    }

    async fn set_default_retention(
        &self,
        request: Request<v1::SetDefaultLogRetentionRequest>,
    ) -> Result<Response<v1::LogRetention>, Status> {
        Ok(Response::new(self.store_default_log_retention(request.into_inner()).await?))
    }

    async fn add_sink(
        &self,
        request: Request<v1::AddLogSinkRequest>,
    ) -> Result<Response<v1::LogSink>, Status> {
        Ok(Response::new(self.store_log_sink(request.into_inner()).await?))
    }

    async fn list_sinks(
        &self,
        _: Request<v1::ListLogSinksRequest>,
    ) -> Result<Response<v1::LogSinkList>, Status> {
        Ok(Response::new(v1::LogSinkList { sinks: self.list_log_sinks().await? }))
    }

    async fn remove_sink(
        &self,
        request: Request<v1::LogSinkName>,
    ) -> Result<Response<v1::LogSinkName>, Status> {
        self.delete_log_sink(&request.get_ref().name).await?;
        Ok(Response::new(request.into_inner()))
    }
}

#[nodectl_macros::async_impl]
impl nodectl_controller::services::LogSinks for Api {
    async fn log_sink_statuses(&self) -> Vec<v1::LogSink> {
        if self.store.view().state.settings_under(LOG_SINKS).next().is_none() {
            return Vec::new();
        }
        self.list_log_sinks().await.unwrap_or_default()
    }
}
