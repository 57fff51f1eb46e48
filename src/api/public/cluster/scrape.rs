//! Lists nodes and instances for Prometheus's HTTP service discovery, and fetches the metrics of an instance.
//!
//! Every target is a URL of the API. A job sends its token to all of its targets, so no app may be one. This way also
//! needs no allowance, which would open every port of an app, and works from outside the cluster.

use super::metrics::PATH;
use crate::Fault;
use http::request::Parts;
use http::{HeaderValue, Response, header};
use nodectl_base::outbound::apps::{Call, Target};
use nodectl_base::outbound::tls;
use nodectl_model::ClusterState;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Desired, Instance, Phase};
use serde_json::{Value, json};
use std::time::Duration;
use tonic::body::Body;

/// Far above Prometheus's default of ten seconds. A scraper that gives up earlier ends the request.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The body of <https://prometheus.io/docs/prometheus/latest/http_sd/>. `address` is the one that the client has used.
pub(super) fn targets(state: &ClusterState, address: &str) -> Value {
    let group = |mut labels: Value| {
        labels["__metrics_path__"] = PATH.into();
        json!({ "targets": [address], "labels": labels })
    };

    let nodes = state.nodes.values().map(|node| {
        let name = node.name.as_str();
        json!({ "__param_node": name, "instance": name, "node": name })
    });
    let instances = state.instances().filter(|it| is_listed(it) && page_of(state, it).is_some());
    let instances = instances.map(|instance| {
        json!({
            "__param_instance": instance.id.0.to_string(),
            "instance": instance.qualified_name(),
            "instance_id": instance.id.to_string(),
            "tenant": instance.app.tenant.as_str(),
            "app": instance.app.app.as_str(),
            "process": instance.process.as_str(),
            "slot": instance.slot.to_string(),
            "release": format!("v{}", instance.release),
            "node": state.nodes.get(&instance.node).map(|node| node.name.as_str()).unwrap_or_default(),
        })
    });
    nodes.chain(instances).map(group).collect()
}

/// Returns the instance's own response, which is streamed.
pub(super) async fn fetch(state: &ClusterState, id: &str, request: &Parts) -> Result<Response<Body>, Fault> {
    let instance = id.parse().ok().and_then(|id| state.instance(InstanceId(id)));
    let Some((instance, (port, path))) = instance.and_then(|it| Some((it, page_of(state, it)?))) else {
        return Err(Fault::NotFound(format!(
            "there is no instance {id:?} whose process has the key `metrics`"
        )));
    };
    let failed = |error: reqwest::Error| {
        let cause = nodectl_base::errors::root_cause(&error);
        Fault::Unavailable(format!(
            "could not fetch the metrics of {} from port {port}: {cause}",
            instance.name()
        ))
    };

    let call =
        Call { target: Target::Instance { id: instance.id, node: instance.node }, port, is_quiet: true };
    let builder = call.http_client().tls_backend_preconfigured(tls::unused_config());
    let client =
        builder.redirect(reqwest::redirect::Policy::none()).timeout(TIMEOUT).build().map_err(failed)?;
    // Frameworks that check the host accept this one by default.
    let mut forwarded = client.get(format!("http://localhost:{port}{path}"));
    for name in [header::ACCEPT, header::ACCEPT_ENCODING, header::USER_AGENT] {
        if let Some(value) = request.headers.get(&name) {
            forwarded = forwarded.header(name, value.clone());
        }
    }

    let fetched = forwarded.send().await.map_err(failed)?;
    if !fetched.status().is_success() {
        return Err(Fault::Unavailable(format!("{} answered {}", instance.name(), fetched.status())));
    }
    Ok(relay(fetched))
}

fn relay(fetched: reqwest::Response) -> Response<Body> {
    let mut response = Response::new(());
    let headers = response.headers_mut();
    for name in [header::CONTENT_TYPE, header::CONTENT_ENCODING] {
        if let Some(value) = fetched.headers().get(&name) {
            headers.insert(name, value.clone());
        }
    }
    // An app's page must not run as one of the dashboard, which has the same origin.
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'"));
    response.map(|()| Body::new(reqwest::Body::from(fetched)))
}

/// An instance stays a target while it crashes, so that `up` shows that. A new one is listed once it runs.
fn is_listed(instance: &Instance) -> bool {
    let observed = &instance.observed;
    let is_new = matches!(observed.phase, Phase::Pending | Phase::Preparing) && observed.last_exit.is_none();
    instance.desired == Desired::Run && !is_new && !observed.has_completed()
}

/// The port and the path of the instance's metrics.
fn page_of<'a>(state: &'a ClusterState, instance: &Instance) -> Option<(u16, &'a str)> {
    let process = state.release(&instance.app, instance.release)?.spec.processes.get(&instance.process)?;
    let page = process.container.metrics.as_ref()?;
    Some((page.port.or(process.port)?, page.path.as_str()))
}
