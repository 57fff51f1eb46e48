//! Hides the fields that may hold credentials from viewers.
//!
//! A field is marked once, by an option in its proto file:
//!
//! ```text
//! map<string, string> env = 3 [(sensitive) = true];
//! string path = 1 [(partly_sensitive) = true];
//! ```
//!
//! The access layer then hides it in the replies of every method, and thereby in the JSON API and the
//! dashboard. `layout.rs` rewrites messages, and `partial.rs` has the rules for `partly_sensitive`.
//! A test fails for a text field that viewers can receive and that has neither option; `(sensitive) = false`
//! records that it was reviewed. Images, their settings, the commands of a release and the output of apps
//! are open to viewers. A handler that turns a release into text must start from [`hide_spec`], as
//! `public/workloads/redact.rs` does for `PlanDifference` and `RouteView.options`.

mod layout;
mod partial;
#[cfg(test)]
mod tests;

use crate::auth::Call;
use crate::schema;
use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use layout::LAYOUTS;
use nodectl_model::app::AppSpec;
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::rights::{Rights, Role};
use nodectl_proto::v1;
use prost::Message;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;

pub(crate) const HIDDEN: &str = "(hidden)";

/// Runs `handler`, and hides the marked fields of its replies unless the caller is at least a deployer
/// of everything that the handler has authorized.
pub(crate) async fn hide_from_viewers(
    call: Arc<Call>,
    handler: impl Future<Output = Response<Body>>,
) -> Response<Body> {
    let Some(reply_type) = sensitive_reply_type(&call) else { return handler.await };
    let response = handler.await;
    let hide = move |frame| if is_for_deployer(&call) { frame } else { hide_in_frame(&reply_type, frame) };
    response.map(move |body| Body::new(body.map_frame(hide)))
}

/// A caller that has both roles in a tenant sees the values only in a reply about the apps that it may deploy.
fn is_for_deployer(call: &Call) -> bool {
    let authorized = call.authorized();
    let is_about_own_apps =
        call.required_role() >= Role::Deployer || !authorized.apps.is_empty() && !authorized.is_viewing;
    !authorized.tenants.is_empty()
        && (is_about_own_apps || !authorized.tenants.iter().any(|it| is_viewer_in(&call.rights, Some(it))))
}

/// `spec` as a viewer receives it. `None` if that is no longer a valid spec.
pub(crate) fn hide_spec(spec: &AppSpec) -> Option<AppSpec> {
    let hidden = LAYOUTS.hide("nodectl.v1.AppSpec", &v1::AppSpec::from(spec).encode_to_vec()).ok()?;
    v1::AppSpec::decode(&hidden[..]).ok()?.try_into().ok()
}

/// `None` if the reply has no marked field, or if the caller is a viewer nowhere.
fn sensitive_reply_type(call: &Call) -> Option<String> {
    if !is_viewer_in(&call.rights, None) {
        return None;
    }
    let reply = schema::method(&call.method)?.output();
    LAYOUTS.has_marked_fields(reply.full_name()).then(|| reply.full_name().to_owned())
}

/// `None` is any tenant.
fn is_viewer_in(rights: &Rights, tenant: Option<&TenantName>) -> bool {
    let Rights::Member(grants) = rights else { return false };
    let mut own = grants.iter().filter(|grant| tenant.is_none_or(|name| *name == grant.tenant));
    own.any(|grant| !rights.allows(&grant.tenant, grant.app.as_ref(), Role::Deployer))
}

/// Ends the response with an error if the frame cannot be read.
fn hide_in_frame(reply_type: &str, frame: Frame<Bytes>) -> Frame<Bytes> {
    let Some(data) = frame.data_ref() else { return frame };
    hide_in_messages(reply_type, data).map(Frame::data).unwrap_or_else(|| {
        let mut trailers = HeaderMap::new();
        // An ASCII message always fits in a header.
        let _ =
            Status::internal("could not hide the sensitive fields of the reply").add_header(&mut trailers);
        Frame::trailers(trailers)
    })
}

fn hide_in_messages(reply_type: &str, data: &[u8]) -> Option<Bytes> {
    let mut rewritten = Vec::with_capacity(data.len());
    for message in schema::messages_in(data)? {
        let hidden = LAYOUTS.hide(reply_type, message).ok()?;
        rewritten.push(0);
        rewritten.extend(u32::try_from(hidden.len()).ok()?.to_be_bytes());
        rewritten.extend(hidden);
    }

    Some(rewritten.into())
}
