//! Authorization: each RPC's rule, and the rights of the call that is being handled.

use super::Fault;
use crate::mesh::Caller;
use crate::model::ids::{AppKey, TenantName};
use crate::model::tenant::rights::{Rights, Role};
use std::net::IpAddr;
use std::sync::Arc;

/// Who may call a public RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum Requirement {
    Administrator,
    /// This role in the whole tenant.
    Tenant(Role),
    /// This role in the tenant or for one app. The handler must call [`check_app`].
    App(Role),
    /// Any login or token. The handler shows only what the caller may see.
    Authenticated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) struct Rule {
    pub requires: Requirement,
    /// The RPC changes nothing, so it may read stale state and be called with GET.
    pub is_read_only: bool,
}

impl Rule {
    pub const fn read(requires: Requirement) -> Self {
        Self { requires, is_read_only: true }
    }

    pub const fn write(requires: Requirement) -> Self {
        Self { requires, is_read_only: false }
    }
}

/// The rules of one service, by method name.
pub(in crate::api) type Rules = &'static [(&'static str, Rule)];

/// An authenticated call.
#[derive(Clone, Debug)]
pub(in crate::api) struct Call {
    pub caller: Caller,
    /// The caller's name in events and in the audit log.
    pub name: String,
    pub rights: Rights,
    /// The tenant that applies when the request message names none.
    pub tenant: TenantName,
    /// Such as `Apps/Deploy`.
    pub method: String,
    pub rule: Rule,
    /// `None` on the Unix socket.
    pub source: Option<IpAddr>,
}

tokio::task_local! {
    static CALL: Arc<Call>;
}

/// The call that this task handles. A spawned task has none unless it runs in a [`scope`].
pub(in crate::api) fn current() -> Option<Arc<Call>> {
    CALL.try_with(Arc::clone).ok()
}

/// Runs `future` on behalf of `call`.
pub(in crate::api) fn scope<F: Future>(call: Arc<Call>, future: F) -> impl Future<Output = F::Output> {
    CALL.scope(call, future)
}

pub(in crate::api) fn is_administrator() -> bool {
    current().is_some_and(|call| call.rights == Rights::Administrator)
}

/// Refuses an app that the caller lacks the rule's role for.
pub(in crate::api) fn check_app(key: &AppKey) -> Result<(), Fault> {
    let Some(call) = current() else { return Ok(()) };
    let (Requirement::Tenant(role) | Requirement::App(role)) = call.rule.requires else { return Ok(()) };
    if call.rights.allows(&key.tenant, Some(&key.app), role) {
        return Ok(());
    }
    Err(Fault::Denied(format!("{} needs the role {role} for app {}", call.name, key.qualified())))
}
