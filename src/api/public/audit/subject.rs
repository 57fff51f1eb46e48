//! The object of a call, as its method's `(audit)` option declares it.
//!
//! `store::audit` adds the targets that only a call's command knows, such as a new token.

use super::custom;
use super::template::render;
use bytes::Bytes;
use nodectl_model::ClusterState;
use nodectl_proto::policy;

/// The object of a call. Fields that do not apply are empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Subject {
    /// Empty selects the call's tenant.
    pub tenant: String,
    /// An administrator in the default tenant addresses the whole cluster.
    pub defaults_to_cluster: bool,
    pub app: String,
    pub target: String,
    /// The target is the tenant or the cluster as a whole.
    pub is_whole_scope: bool,
    pub detail: String,
    /// The id of a known token that the request redeems.
    pub token: Option<String>,
    /// The tenant and app of the task that the request names.
    pub task: Option<(String, String)>,
    /// The name that a new login or node asks for.
    pub user: Option<String>,
}

/// The subject of a request's first message. `None` for an unknown method or a malformed message.
pub(super) fn of_request(method: &str, message: &Bytes, state: &ClusterState) -> Option<Subject> {
    let audit = policy::audit(method)?;
    let tenant = render(audit.tenant, message)?;
    let mut subject = match audit.app {
        [] => named(tenant, render(audit.name, message)?),
        app => in_app(tenant, render(app, message)?),
    };

    subject.is_whole_scope = audit.whole_scope && subject.target.is_empty();
    subject.defaults_to_cluster = audit.defaults_to_cluster && subject.is_whole_scope == audit.whole_scope;
    for template in audit.detail {
        subject = subject.with(render(template, message)?.trim());
    }

    if audit.custom { custom::complete(method, message, subject, state) } else { Some(subject) }
}

/// The subject of a call outside gRPC. `target` is an app, an image that is named after one, or empty.
pub(super) fn of_push(target: &str) -> Subject {
    let app = target.split([':', '@']).next().unwrap_or_default().to_owned();
    Subject { app, ..named(String::new(), target.to_owned()) }
}

impl Subject {
    /// Appends to the detail.
    pub(super) fn with(mut self, text: &str) -> Self {
        if !self.detail.is_empty() && !text.is_empty() {
            self.detail.push(' ');
        }
        self.detail.push_str(text);
        self
    }

    pub(super) fn with_all(self, texts: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        texts.into_iter().fold(self, |subject, text| subject.with(text.as_ref()))
    }

    pub(super) fn or_cluster(self) -> Self {
        Self { defaults_to_cluster: true, ..self }
    }
}

pub(super) fn named(tenant: String, target: String) -> Subject {
    Subject { tenant, target, ..Subject::default() }
}

/// `target` starts with an app's name, as `shop/web.1` does.
pub(super) fn in_app(tenant: String, target: String) -> Subject {
    Subject { app: target.split('/').next().unwrap_or_default().to_owned(), ..named(tenant, target) }
}

/// Drops a value that was typed with its name, as in `KEY=value`.
pub(super) fn first_word(text: &str) -> &str {
    text.trim_start().split(|c: char| c == '=' || c.is_whitespace()).next().unwrap_or_default()
}

/// Drops `user:password@` from an image or a registry, but keeps `@sha256:…`.
pub(super) fn without_credentials(name: &str) -> &str {
    let end = name.find("@sha256:").unwrap_or(name.len());
    name[..end].rfind('@').map_or(name, |at| &name[at + 1..])
}
