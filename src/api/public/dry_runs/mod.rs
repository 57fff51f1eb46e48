//! The DryRuns service: the dry run of a call is the call itself, on a private copy of the state.
//!
//! ```text
//!   request ─► the method's handler ─► `copy` of the store ─► the scheduler ─► `effects`
//! ```

mod copy;
mod effects;

use crate::auth::{self, Call, table};
use crate::{Api, Fault, Store, middleware, registration};
use bytes::Bytes;
use copy::StoreCopy;
use nodectl_proto::raw::{RawClient, TENANT_KEY};
use nodectl_proto::{rpc, v1};
use prost::Message;
use std::sync::Arc;
use tonic::{Request, Response, Status};
use tower::ServiceExt;

/// The methods that change only replicated state, or that skip their other effects if `Api::is_dry_run` is set.
const METHODS: [&str; 27] = [
    rpc::apps::CANCEL_DEPLOYMENT.name,
    rpc::apps::PAUSE.name,
    rpc::apps::PROMOTE.name,
    rpc::apps::REMOVE.name,
    rpc::apps::RESTART.name,
    rpc::apps::RESUME.name,
    rpc::apps::ROLLBACK.name,
    rpc::apps::SCALE.name,
    rpc::apps::START.name,
    rpc::apps::STOP.name,
    rpc::config::CHANGE.name,
    rpc::controls::ADD_BLOCKS.name,
    rpc::controls::REMOVE_BLOCKS.name,
    rpc::controls::SET_MAINTENANCE.name,
    rpc::databases::ATTACH.name,
    rpc::databases::DETACH.name,
    rpc::databases::REMOVE.name,
    rpc::edits::ADD_DOMAIN.name,
    rpc::edits::REMOVE_DOMAIN.name,
    rpc::edits::SET.name,
    rpc::edits::SET_SECRET.name,
    rpc::nodes::SET_MODE.name,
    rpc::secrets::SET.name,
    rpc::tenants::REMOVE_USER.name,
    rpc::tenants::SET_ROLE.name,
    rpc::tokens::REVOKE.name,
    rpc::volume_lifecycle::UNDELETE.name,
];

#[nodectl_macros::async_impl]
impl v1::dry_runs_server::DryRuns for Api {
    async fn show(&self, request: Request<v1::DryRunRequest>) -> Result<Response<v1::DryRun>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let call = Arc::new(authorize(&request.method, metadata.contains_key(TENANT_KEY))?);

        let view = self.view(false).await?;
        let before = view.state.clone();
        let copy = Arc::new(StoreCopy::new(self.store.clone(), view));
        let api = Api { store: copy.clone(), is_dry_run: true, ..self.clone() };
        let reply = Box::pin(api.call_itself(&request.method, request.request, extensions));
        let reply = auth::scope(call, Some(self.store.clone()), reply).await?;

        let after = copy.view().state;
        let states = tokio::task::spawn_blocking(move || effects::States::settle(before, after));
        let mut dry_run = states.await.map_err(|error| Fault::Internal(error.to_string()))?.describe();
        dry_run.fingerprint = blake3::hash(&dry_run.encode_to_vec()).to_hex().to_string();
        dry_run.reply = reply;
        Ok(Response::new(dry_run))
    }
}

/// The current call as one of `method`, after the checks that the access layer would make.
fn authorize(method: &str, names_tenant: bool) -> Result<Call, Fault> {
    let rule = method.split_once('/').and_then(|(service, name)| table::rule(service, name));
    let rule = rule.filter(|_| METHODS.contains(&method)).ok_or_else(|| {
        Fault::Invalid(format!("{method:?} has no dry run; these methods have one: {}", METHODS.join(", ")))
    })?;
    let current =
        auth::current().ok_or_else(|| Fault::Internal("the caller of this request is unknown".into()))?;

    let call = Call { method: method.to_owned(), rule, ..Call::clone(&current) };
    match names_tenant {
        true => call.check_tenant(&call.tenant)?,
        false => call.check_rule()?,
    }
    call.check_host_processes()?;
    Ok(call)
}

impl Api {
    async fn call_itself(
        &self,
        method: &str,
        request: Bytes,
        extensions: http::Extensions,
    ) -> Result<Bytes, Status> {
        let routes = registration::server_services(self, self.host.clone());
        let client = RawClient::new(move |mut request| {
            request.extensions_mut().extend(extensions.clone());
            let response = routes.clone().oneshot(middleware::lists::limit(request));
            Box::pin(async move {
                let Ok(response) = response.await;
                Ok(response)
            })
        });
        let reply = client.call(method, vec![request], false).await?.message().await?;
        reply.ok_or_else(|| Status::internal("the reply is missing"))
    }
}
