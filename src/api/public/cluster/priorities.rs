//! The priority limits of tenants.

use crate::{Api, Fault, auth};
use nodectl_model::app::priority::{LIMITS, MAX};
use nodectl_model::cluster::records::PRIORITY_LIMIT;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Notice};
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::priorities_server::Priorities for Api {
    async fn get_limit(
        &self,
        request: Request<v1::GetPriorityLimitRequest>,
    ) -> Result<Response<v1::PriorityLimit>, Status> {
        let tenant = auth::tenant(&request.get_ref().tenant)?;
        let limit = self.view(false).await?.state.priority_limit(&tenant);
        Ok(Response::new(v1::PriorityLimit { tenant: tenant.to_string(), limit }))
    }

    async fn set_limit(
        &self,
        request: Request<v1::PriorityLimit>,
    ) -> Result<Response<v1::PriorityLimit>, Status> {
        let (tenant, limit) = (auth::tenant(&request.get_ref().tenant)?, request.get_ref().limit);
        if limit > MAX {
            return Err(
                Fault::Invalid(format!("a priority limit must be from 0 to {MAX}; it is {limit}")).into()
            );
        }

        let notice = Notice {
            kind: EventKind::AccessChanged,
            app: None,
            target: tenant.to_string(),
            node: None,
            message: format!("priority limit of tenant {tenant} set to {limit}"),
            fact: None,
        };
        let changes = vec![PRIORITY_LIMIT.set(format!("{LIMITS}{tenant}"), &limit)];
        self.store
            .propose(&self.by(), Action::Record { changes, notices: vec![notice] })
            .await
            .map_err(Fault::from)?;

        Ok(Response::new(v1::PriorityLimit { tenant: tenant.to_string(), limit }))
    }
}
