//! Authorization: each RPC's rule, and the rights of the call that is being handled.
//!
//! `table.rs` looks up the rules and `authorizer.rs` finds a caller's rights. The access layer refuses a
//! caller that lacks the rule's role in every tenant. Only the handler sees the request message, so
//! it completes the check with [`tenant`] and [`check_app`].

pub(super) mod authorizer;
pub(super) mod table;
pub(super) mod tokens;

pub(crate) use nodectl_model::tenant::credential::Credential;

use super::{Fault, Store};
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::tenant::rights::{Grant, Rights, Role};
use nodectl_pki::mesh::Caller;
use nodectl_proto::raw::TENANT_KEY;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

/// The rights that a public RPC requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    Administrator,
    /// This role in the whole tenant.
    Tenant(Role),
    /// This role in the tenant or for one app. The handler must call [`check_app`].
    App(Role),
    /// Any login or token. The handler shows only what the caller may see.
    Authenticated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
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

/// An authenticated call.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub caller: Caller,
    pub credential: Credential,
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
    pub authorized: Arc<Mutex<Authorized>>,
}

/// The subjects that the handler of a member's call has authorized so far.
#[derive(Debug, Default)]
pub(crate) struct Authorized {
    /// Those of [`tenant`].
    pub tenants: BTreeSet<TenantName>,
    /// Those of [`check_app`].
    pub apps: BTreeSet<AppKey>,
    /// The reply may describe something for which the caller is only a viewer.
    pub is_viewing: bool,
}

impl Call {
    pub fn authorized(&self) -> MutexGuard<'_, Authorized> {
        self.authorized.lock().expect("no panic while it is held")
    }

    /// Refuses a caller that meets the rule in no tenant.
    pub fn check_rule(&self) -> Result<(), Fault> {
        let Rights::Member(grants) = &self.rights else { return Ok(()) };
        if self.rule.requires == Requirement::Authenticated
            || grants.iter().any(|grant| self.check_tenant(&grant.tenant).is_ok())
        {
            return Ok(());
        }
        self.check_tenant(&self.tenant)
    }

    /// Refuses a tenant in which the caller does not meet the rule. The error is the same whether
    /// or not the tenant exists.
    pub fn check_tenant(&self, tenant: &TenantName) -> Result<(), Fault> {
        let Rights::Member(grants) = &self.rights else { return Ok(()) };
        let Call { name, method, .. } = self;
        let own: Vec<&Grant> = grants.iter().filter(|grant| grant.tenant == *tenant).collect();
        let reason = match (self.rule.requires, own.iter().map(|grant| grant.role).max()) {
            (Requirement::Administrator, _) => format!("{method} is only for cluster administrators"),
            (_, None) => format!("{name} has no role in tenant {tenant}: see `nodectl tenant ls`"),
            (Requirement::Tenant(role) | Requirement::App(role), Some(highest)) if highest < role => {
                let describe = |grant: &&Grant| match &grant.app {
                    Some(app) => format!("{} for app {app}", grant.role),
                    None => grant.role.to_string(),
                };
                let held = own.iter().map(describe).collect::<Vec<_>>().join(", and ");
                format!("{method} needs the role {role} in tenant {tenant}; {name} has the role {held}")
            }
            (Requirement::Tenant(role), _) if !self.rights.allows(tenant, None, role) => {
                let enough = own.iter().filter(|grant| grant.role >= role);
                let apps: Vec<&str> = enough.filter_map(|grant| Some(grant.app.as_ref()?.as_str())).collect();
                let apps = apps.join(", ");
                format!("{method} applies to all of tenant {tenant}; {name} is limited to app {apps}")
            }
            _ => return Ok(()),
        };

        Err(Fault::Denied(reason))
    }

    /// Refuses changes from anyone but the node's own user while apps run as host processes, because a new command
    /// or variable would run code as that user.
    pub fn check_host_processes(&self) -> Result<(), Fault> {
        let is_own_user = self.caller == Caller::Local;
        if is_own_user || self.rule.is_read_only || nodectl_base::trial::host_directory().is_none() {
            return Ok(());
        }
        Err(Fault::Denied(
            "this node runs an app without isolation, so only the user who started it can make changes, through its \
             socket"
                .into(),
        ))
    }

    /// The role that the rule requires for an app.
    pub fn required_role(&self) -> Role {
        match self.rule.requires {
            Requirement::Tenant(role) | Requirement::App(role) => role,
            Requirement::Administrator | Requirement::Authenticated => Role::Viewer,
        }
    }
}

#[derive(Clone)]
struct Context {
    call: Arc<Call>,
    /// Tells whether a tenant exists, and which apps use a database.
    store: Option<Arc<dyn Store>>,
}

tokio::task_local! {
    static CONTEXT: Option<Context>;
}

fn context() -> Option<Context> {
    CONTEXT.try_with(Option::clone).ok().flatten()
}

/// The call that this task handles. A spawned task has none unless it uses [`inherit`].
pub(crate) fn current() -> Option<Arc<Call>> {
    context().map(|context| context.call)
}

/// Runs `future` on behalf of `call`. [`tenant`] looks for tenants in `store`.
pub(crate) fn scope<F: Future>(
    call: Arc<Call>,
    store: Option<Arc<dyn Store>>,
    future: F,
) -> impl Future<Output = F::Output> {
    CONTEXT.scope(Some(Context { call, store }), future)
}

/// Runs `future` on behalf of the current call: `tokio::spawn(auth::inherit(future))`.
pub(crate) fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    Captured::current().scope(future)
}

/// Runs `future` as if the rule of the current call required `role` for its apps.
pub(crate) fn requiring<F: Future>(role: Role, future: F) -> impl Future<Output = F::Output> {
    let stricter = context().map(|Context { call, store }| {
        let rule = Rule { requires: Requirement::App(role), ..call.rule };
        Context { call: Arc::new(Call { rule, ..Call::clone(&call) }), store }
    });
    CONTEXT.scope(stricter, future)
}

/// The current call, kept for futures that are created later.
pub(crate) struct Captured(Option<Context>);

impl Captured {
    pub fn current() -> Self {
        Self(context())
    }

    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CONTEXT.scope(self.0.clone(), future)
    }
}

pub(crate) fn is_administrator() -> bool {
    current().is_some_and(|call| call.rights == Rights::Administrator)
}

/// Resolves and authorizes a request's `tenant` field. An empty one selects [`Call::tenant`].
pub(crate) fn tenant(name: &str) -> Result<TenantName, Fault> {
    let Context { call, store } =
        context().ok_or_else(|| Fault::Internal("the caller of this request is unknown".into()))?;
    let tenant = if name.is_empty() { call.tenant.clone() } else { parse_tenant(name)? };
    call.check_tenant(&tenant)?;
    if !tenant.is_default() && store.is_some_and(|store| !store.shared_view().state.has_tenant(&tenant)) {
        return Err(Fault::NotFound(format!("there is no tenant {tenant}: see `nodectl tenant ls`")));
    }

    call.authorized().tenants.insert(tenant.clone());
    Ok(tenant)
}

fn parse_tenant(name: &str) -> Result<TenantName, Fault> {
    TenantName::new(name).map_err(|error| Fault::Invalid(error.to_string()))
}

/// The tenant that the request metadata names, or else the default of `rights`.
pub(crate) fn requested_tenant(headers: &http::HeaderMap, rights: &Rights) -> Result<TenantName, Fault> {
    match headers.get(TENANT_KEY).filter(|name| !name.is_empty()) {
        Some(name) => parse_tenant(&String::from_utf8_lossy(name.as_bytes())),
        None => Ok(rights.default_tenant()),
    }
}

/// Refuses an app that the caller lacks the rule's role for. The server's own loops have no caller.
pub(crate) fn check_app(key: &AppKey) -> Result<(), Fault> {
    let Some(call) = current() else { return Ok(()) };
    let role = call.required_role();
    if allows(&call.rights, &key.tenant, Some(&key.app), role) {
        if call.rights != Rights::Administrator {
            call.authorized().apps.insert(key.clone());
        }
        return Ok(());
    }
    Err(Fault::Denied(format!("{} needs the role {role} for app {}", call.name, key.qualified())))
}

/// Refuses a caller that is limited to some apps, for something that the tenant's apps share.
pub(crate) fn check_whole_tenant(tenant: &TenantName) -> Result<(), Fault> {
    let Some(call) = current() else { return Ok(()) };
    let role = call.required_role();
    if allows(&call.rights, tenant, None, role) {
        return Ok(());
    }
    Err(Fault::Denied(format!("{} needs the role {role} for all of tenant {tenant}", call.name)))
}

/// Whether the caller has `role` for `app`, or for the whole tenant if `app` is `None`.
pub(crate) fn has_role(tenant: &TenantName, app: Option<&AppName>, role: Role) -> bool {
    current().is_some_and(|call| allows(&call.rights, tenant, app, role))
}

/// As [`Rights::allows`], but an app's databases count too. Notes in the current call if it is only viewing.
pub(crate) fn allows(rights: &Rights, tenant: &TenantName, app: Option<&AppName>, role: Role) -> bool {
    if rights.allows(tenant, app, role.max(Role::Deployer)) {
        return true;
    }
    let Some(Context { call, store }) = context() else { return rights.allows(tenant, app, role) };

    let has = |role| match app.zip(store.as_ref()) {
        Some((app, store)) => {
            let key = AppKey { tenant: tenant.clone(), app: app.clone() };
            rights.allows_app(&store.shared_view().state, &key, role)
        }
        None => rights.allows(tenant, app, role),
    };
    let is_allowed = has(role);
    if is_allowed && role == Role::Viewer && !has(Role::Deployer) {
        call.authorized().is_viewing = true;
    }
    is_allowed
}

/// Whether a list may show the app to the caller.
pub(crate) fn sees_app(key: &AppKey) -> bool {
    has_role(&key.tenant, Some(&key.app), Role::Viewer)
}
