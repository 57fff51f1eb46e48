//! Builds an entry from a call and its subject, and decides who may see it.

use super::subject::Subject;
use crate::auth::{Call, Credential, Requirement};
use nodectl_model::audit::{AuditEntry, AuditOutcome};
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::rights::Rights;
use nodectl_pki::Role;
use nodectl_pki::mesh::Caller;
use tonic::{Code, Status};

const NAME_BYTES_MAX: usize = 80;
const TEXT_BYTES_MAX: usize = 200;
/// For the methods whose detail lists variables: enough for a pasted file of a hundred.
const NAMES_BYTES_MAX: usize = 2000;
const LISTING_METHODS: [&str; 2] = ["Config/Change", "Edits/SetSecret"];
/// The start of every token.
const TOKEN_PREFIX: &str = "nodectl1-";

/// An entry without its time and id. It belongs to a tenant only if the caller does, so that an
/// outsider can neither fill that tenant's log nor be revealed in it.
pub(super) fn describe(call: &Call, subject: &Subject) -> AuditEntry {
    let tenant = requested_tenant(call, subject);
    let mut detail = subject.detail.clone();
    let is_admitted = is_admitted(call, subject);
    if let Some(tenant) = tenant.as_ref().filter(|tenant| !is_admitted && !tenant.is_default()) {
        detail = format!("tenant={tenant} {detail}");
    }

    let target = match &tenant {
        _ if !subject.is_whole_scope => clean(&subject.target, TEXT_BYTES_MAX),
        _ if call.rule.requires == Requirement::Administrator => "cluster".to_owned(),
        Some(tenant) => format!("tenant {tenant}"),
        None => "cluster".to_owned(),
    };

    let is_own = |name: &str| is_admitted && tenant.as_ref().is_some_and(|tenant| tenant.as_str() == name);
    let app = subject.task.as_ref().filter(|(tenant, _)| is_own(tenant)).map_or(&subject.app, |(_, app)| app);
    let presented_token = subject.token.as_ref().map(|id| format!("token {id}"));
    let is_listing = is_admitted && LISTING_METHODS.contains(&call.method.as_str());
    AuditEntry {
        user: clean(subject.user.as_ref().unwrap_or(&call.name), NAME_BYTES_MAX),
        credential: clean(&credential(call).or(presented_token).unwrap_or_default(), NAME_BYTES_MAX),
        source: call.source.map(|address| address.to_string()).unwrap_or_default(),
        method: clean(&call.method, NAME_BYTES_MAX),
        tenant: tenant.filter(|_| is_admitted),
        app: clean(app, NAME_BYTES_MAX),
        target,
        detail: clean(&detail, if is_listing { NAMES_BYTES_MAX } else { TEXT_BYTES_MAX }),
        count: 1,
        ..AuditEntry::default()
    }
}

/// `entry` with the subject that its reply has named.
pub(super) fn with_result(entry: AuditEntry, result: &Subject) -> AuditEntry {
    let (target, detail) = (clean(&result.target, TEXT_BYTES_MAX), clean(&result.detail, TEXT_BYTES_MAX));
    AuditEntry { target, detail, ..entry }
}

/// Whether the caller has any role in the tenant that it addresses.
pub(super) fn is_admitted(call: &Call, subject: &Subject) -> bool {
    let Rights::Member(grants) = &call.rights else { return true };
    requested_tenant(call, subject).is_some_and(|tenant| grants.iter().any(|grant| grant.tenant == tenant))
}

/// `None` for a call that concerns the whole cluster, and for an invalid name.
fn requested_tenant(call: &Call, subject: &Subject) -> Option<TenantName> {
    if !subject.tenant.is_empty() {
        return TenantName::new(&subject.tenant).ok();
    }
    let is_cluster_wide = call.rights == Rights::Administrator
        && (call.rule.requires == Requirement::Administrator
            || (subject.defaults_to_cluster && call.tenant.is_default()));
    (!is_cluster_wide).then(|| call.tenant.clone())
}

pub(super) fn is_node(caller: &Caller) -> bool {
    matches!(caller, Caller::Member(peer) if matches!(peer.identity.role, Role::Server | Role::Worker | Role::Proxy))
}

fn credential(call: &Call) -> Option<String> {
    match &call.credential {
        Credential::None => None,
        Credential::Local => Some("local".to_owned()),
        Credential::Login(id) => Some(format!("login {:08x}", id >> 96)),
        Credential::Token(id) => Some(format!("token {id}")),
        Credential::Repository { .. } => Some("repository".to_owned()),
        Credential::SshKey(fingerprint) => Some(format!("key {fingerprint}")),
    }
}

/// `entry` with the outcome of an error. Only a refusal keeps its message: others may quote a
/// manifest or a value.
pub(super) fn with_error(entry: AuditEntry, error: &Status) -> AuditEntry {
    let (outcome, reason) = match error.code() {
        Code::PermissionDenied | Code::Unauthenticated => (AuditOutcome::Refused, error.message()),
        Code::Unavailable => (AuditOutcome::Unknown, "the cluster was unavailable"),
        Code::Cancelled | Code::DeadlineExceeded => (AuditOutcome::Unknown, "the call was interrupted"),
        Code::NotFound => (AuditOutcome::Failed, "not found"),
        Code::InvalidArgument => (AuditOutcome::Failed, "invalid request"),
        Code::FailedPrecondition => (AuditOutcome::Failed, "conflict"),
        Code::ResourceExhausted | Code::OutOfRange => (AuditOutcome::Failed, "limit exceeded"),
        _ => (AuditOutcome::Failed, "internal error"),
    };

    AuditEntry { outcome, reason: clean(reason, TEXT_BYTES_MAX), ..entry }
}

/// One bounded line, without any token that was pasted in the wrong place.
fn clean(text: &str, bytes_max: usize) -> String {
    let is_one_word = text.len() <= bytes_max && text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_one_word && !text.contains(TOKEN_PREFIX) {
        return text.to_owned();
    }

    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let words = words.take(bytes_max).map(|word| if word.contains(TOKEN_PREFIX) { "[token]" } else { word });
    let line = words.collect::<Vec<_>>().join(" ");
    if line.len() <= bytes_max {
        return line;
    }
    format!("{}…", &line[..line.floor_char_boundary(bytes_max - '…'.len_utf8())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_text_is_one_bounded_line_with_tokens_redacted() {
        assert_eq!(clean(" a\n\x1b[1mb  x=nodectl1-push-id-secret ", 80), "a [1mb [token]");
        assert_eq!(clean(&"é".repeat(100), 10), "ééé…");
    }
}
