//! The subjects of calls to the Stacks service. A script may hold credentials, so it is left out.

use super::subject::{Subject, in_app, named, without_credentials};
use bytes::Bytes;
use nodectl_proto::v1;
use prost::Message;

pub(super) fn of_request(method: &str, message: &Bytes) -> Option<Subject> {
    let message = message.clone();
    Some(match method {
        "Stacks/Set" => {
            let request = v1::SetStackRequest::decode(message).ok()?;
            let base = request.base.as_deref().map(|base| format!("on {}", without_credentials(base)));
            let script = request.script.is_some().then(|| "with a script".to_owned());
            let parts: Vec<String> = base.into_iter().chain(script).collect();
            of_stack(request.stack, parts.join(" "))
        }
        "Stacks/Build" => of_stack(v1::BuildStackRequest::decode(message).ok()?.stack, String::new()),
        "Stacks/Remove" => {
            let request = v1::RemoveStackRequest::decode(message).ok()?;
            of_stack(request.stack, if request.force { "forced".to_owned() } else { String::new() })
        }
        "Stacks/Rebuild" => {
            let request = v1::RebuildRequest::decode(message).ok()?;
            match &request.apps[..] {
                [app] => in_app(request.tenant, app.clone()),
                apps => named(request.tenant, apps.join(" ")),
            }
        }
        _ => return None,
    })
}

fn of_stack(stack: Option<v1::StackRequest>, detail: String) -> Subject {
    let stack = stack.unwrap_or_default();
    Subject { detail, defaults_to_cluster: stack.cluster, ..named(stack.tenant, stack.name) }
}
