//! Applies the network policy to the connections of this node's containers.
//!
//! The caller's own proxy decides, by the address that the container connected to. The Host header
//! selects only among that app's processes, and a hop carries only what was admitted here. The exception is
//! `by_address.rs`.

use super::table::Inside;
use super::worker::Worker;
use crate::inside::Entered;
use nodectl_model::ids::AppKey;
use nodectl_model::routes::policy::{BlockedCall, Caller, CallerPolicy, Refusal};
use std::net::IpAddr;

/// The node reads the counts every second, so a worker can start again at this many different calls.
const BLOCKED_CALLS_MAX: usize = 256;

/// The policy of one app's address.
#[derive(Debug, PartialEq, Eq)]
pub struct Access {
    app: AppKey,
    policy: CallerPolicy,
    /// True only if every container is allowed, so that its identity does not matter.
    accepts_unknown: bool,
}

impl Access {
    pub fn new(app: &AppKey, policy: &CallerPolicy, has_tenants: bool) -> Self {
        let accepts_unknown = !has_tenants && !policy.declared_only;
        Self { app: app.clone(), policy: policy.clone(), accepts_unknown }
    }

    /// Whether the policy would admit a container of `from` that declares this app as a dependency.
    pub fn admits_dependent(&self, from: &AppKey) -> bool {
        let caller = Caller {
            app: Some(from.app.clone()),
            depends_on: [self.app.clone()].into(),
            ..Caller::of_tenant(from.tenant.clone())
        };
        self.policy.check(&caller, &self.app).is_ok()
    }

    /// # Errors
    /// The reason for the denial, as far as the caller may know it.
    fn check(&self, caller: Option<&Caller>) -> Result<(), String> {
        match caller {
            Some(caller) => {
                self.policy.check(caller, &self.app).map_err(|refusal| self.reason(caller, refusal))
            }
            None if self.accepts_unknown => Ok(()),
            None => Err("the source address does not belong to a known container".into()),
        }
    }

    fn reason(&self, caller: &Caller, refusal: Refusal) -> String {
        let AppKey { tenant, app } = &self.app;
        let name = if *tenant == caller.tenant { app.to_string() } else { format!("{tenant}/{app}") };
        let reason = match refusal {
            _ if !self.policy.is_visible_to(caller, &self.app) => {
                return "the address belongs to another tenant, which has not allowed this caller".into();
            }
            Refusal::NotAllowed => format!("{name} is in another tenant, which has not allowed this caller"),
            Refusal::Isolated => format!("a preview may not connect to {name}"),
            Refusal::Rehearsal => {
                return format!("a rehearsal may connect to {name} only if rehearsal_depends_on lists it");
            }
            Refusal::Production => {
                format!("{name} belongs to production, and this environment has not named it")
            }
            Refusal::NotDeclared => format!("{name} accepts only callers that list it in depends_on"),
        };
        match &caller.app {
            Some(from) => format!("{reason}; see `nodectl why {from} --to {name}`"),
            None => reason,
        }
    }
}

/// Checks one request or connection to `app`, and counts a denial.
///
/// # Errors
/// The reason for the denial.
pub fn check(worker: &Worker, app: &Inside, entered: &Entered) -> Result<(), String> {
    check_caller(worker, app, entered.caller(&worker.callers))
}

/// As [`check`], for a container of any node.
pub fn check_caller(worker: &Worker, app: &Inside, caller: Option<&Caller>) -> Result<(), String> {
    let access = &app.access;
    access.check(caller).inspect_err(|_| {
        // The caller's tenant will see the record.
        let informed = caller.filter(|caller| access.policy.is_visible_to(caller, &access.app));
        count_denial(worker, informed, Some(&access.app));
    })
}

/// Whether a client of a public port is a rehearsal on this node. It counts that denial. The firewall keeps a rehearsal
/// from the other nodes, which would not know it.
pub fn denies_public_client(worker: &Worker, from: IpAddr) -> bool {
    let callers = worker.callers.borrow();
    let rehearsal = callers.get(&from.to_canonical()).filter(|caller| caller.is_rehearsal);
    rehearsal.inspect(|caller| count_denial(worker, Some(caller), None)).is_some()
}

fn count_denial(worker: &Worker, caller: Option<&Caller>, callee: Option<&AppKey>) {
    super::stats::count(&worker.denied, 1);
    let Some(Caller { tenant, app: Some(app), is_rehearsal, .. }) = caller else { return };

    let caller = AppKey { tenant: tenant.clone(), app: app.clone() };
    let call = BlockedCall { caller, is_rehearsal: *is_rehearsal, callee: callee.cloned() };
    let mut blocked = worker.blocked.borrow_mut();
    if blocked.len() >= BLOCKED_CALLS_MAX && !blocked.contains_key(&call) {
        blocked.clear();
    }
    *blocked.entry(call).or_default() += 1;
}

/// Returns once the policy denies the connection, which may be immediately.
pub async fn denial(worker: &Worker, entered: &Entered) {
    loop {
        let changed = worker.policy_changed.notified();
        let is_denied = worker.table().is_some_and(|table| {
            table.inside(entered.number).is_some_and(|app| check(worker, app, entered).is_err())
        });
        if is_denied {
            return;
        }
        changed.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppName, TenantName};

    fn key(tenant: &str, app: &str) -> AppKey {
        AppKey { tenant: TenantName::new(tenant).unwrap(), app: AppName::new(app).unwrap() }
    }

    #[test]
    fn unknown_source_is_accepted_only_by_unrestricted_apps() {
        for (declared_only, has_tenants, is_accepted) in
            [(false, false, true), (true, false, false), (false, true, false)]
        {
            let policy = CallerPolicy { declared_only, ..CallerPolicy::default() };
            let access = Access::new(&key("default", "db"), &policy, has_tenants);
            assert_eq!(access.check(None).is_ok(), is_accepted, "{access:?}");
        }
    }

    #[test]
    fn denial_names_a_cross_tenant_app_only_to_declared_dependents() {
        let (callee, shop) = (key("billing", "api"), key("store", "shop"));
        let access = Access::new(&callee, &CallerPolicy::default(), true);
        let mut caller = Caller { app: Some(shop.app), ..Caller::of_tenant(shop.tenant) };
        let reason = access.check(Some(&caller)).unwrap_err();
        assert!(!reason.contains("billing") && !reason.contains("api"), "{reason}");
        caller.depends_on.insert(callee);
        let reason = access.check(Some(&caller)).unwrap_err();
        assert!(reason.ends_with("see `nodectl why shop --to billing/api`"), "{reason}");
    }
}
