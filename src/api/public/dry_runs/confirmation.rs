//! Holds a call to the plan that was shown: one with a fingerprint runs only if its dry run still has that.

use crate::auth;
use crate::public::audit::peek;
use http::Request;
use nodectl_proto::raw::{PLAN_CHANGED_KEY, PLAN_KEY, TENANT_KEY};
use nodectl_proto::{rpc, v1};
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;

/// Returns the request if it may be handled. Call it in the scope of its caller.
pub(crate) async fn check(routes: Routes, request: Request<Body>) -> Result<Request<Body>, Status> {
    let Some(shown) = request.headers().get(PLAN_KEY).cloned() else { return Ok(request) };
    let Some(call) = auth::current().filter(|call| !call.rule.is_read_only) else { return Ok(request) };

    let (parts, body) = request.into_parts();
    let (message, body) = peek(body).await;
    let mut client = super::client_of(routes, parts.extensions.clone());
    if parts.headers.contains_key(TENANT_KEY) {
        client = client.with_tenant(call.tenant.as_str());
    }

    let dry_run = v1::DryRunRequest { method: call.method.clone(), request: message, assumes_consent: false };
    let reply = super::call_once(&client, rpc::dry_runs::SHOW.name, dry_run.encode_to_vec().into()).await?;
    let present = v1::DryRun::decode(reply).map_err(|error| Status::internal(error.to_string()))?.fingerprint;
    if shown != present {
        return Err(refusal(&present));
    }
    Ok(Request::from_parts(parts, body))
}

fn refusal(present: &str) -> Status {
    let mut status = Status::failed_precondition(
        "the plan has changed since it was shown, so nothing was done: check the new one, and confirm again",
    );
    status.metadata_mut().insert(PLAN_CHANGED_KEY, present.parse().expect("a fingerprint is in hex"));
    status
}
