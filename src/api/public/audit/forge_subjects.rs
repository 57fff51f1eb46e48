//! The audited fields of repositories and previews: names, URLs and commits, but no credentials.

use super::subject::{Subject, in_app, without_credentials};
use bytes::Bytes;
use nodectl_proto::v1;
use prost::Message;

/// The start of `ConnectRepositoryRequest`, so that decoding makes no copy of the token or the key.
#[derive(Clone, PartialEq, Message)]
struct Connection {
    #[prost(string, tag = "1")]
    tenant: String,
    #[prost(string, tag = "2")]
    app: String,
    #[prost(string, tag = "3")]
    url: String,
    #[prost(string, tag = "4")]
    branch: String,
}

pub(super) fn of_request(method: &str, message: &Bytes) -> Option<Subject> {
    let message = message.clone();
    let (tenant, app, detail) = match method {
        "Repositories/ConnectApp" => {
            let it = Connection::decode(message).ok()?;
            let url = without_credentials(&it.url).split(['?', '#']).next().unwrap_or_default();
            let detail = format!("{url} {}", it.branch);
            (it.tenant, it.app, detail)
        }
        "Repositories/DisconnectApp" => {
            let it = v1::DisconnectRepositoryRequest::decode(message).ok()?;
            (it.tenant, it.app, String::new())
        }
        "Previews/Create" => {
            let it = v1::CreatePreviewRequest::decode(message).ok()?;
            (it.tenant, it.app, it.name)
        }
        "Previews/Approve" => {
            let it = v1::ApprovePreviewRequest::decode(message).ok()?;
            (it.tenant, it.app, format!("pull request {} {}", it.pull_request, it.commit))
        }
        "Previews/Remove" => {
            let it = v1::RemovePreviewRequest::decode(message).ok()?;
            if it.app.is_empty() { (it.tenant, it.name, String::new()) } else { (it.tenant, it.app, it.name) }
        }
        _ => return None,
    };
    Some(Subject { detail: detail.trim().to_owned(), ..in_app(tenant, app) })
}
