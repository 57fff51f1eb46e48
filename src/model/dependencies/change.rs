//! Applies `Action::ChangeDependency`: requests, decisions and values. Each takes effect completely or not at
//! all, and is announced in both tenants.

use super::requests::{RECENT, Request, RequestKey, Requests, Status, full_name};
use super::values::SealedValue;
use crate::ClusterState;
use crate::app::config::check_variable;
use crate::apply::Effects;
use crate::audit::{AuditBatch, AuditEntry};
use crate::cluster::records::{DEPENDENCY_REQUEST, RECENT_REQUESTS};
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply, Touched};
use crate::event::EventKind;
use crate::ids::{AppKey, TenantName};
use crate::tenant::network::approval_key;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// For one tenant's apps. All tenants share the settings store.
const REQUESTS_MAX: usize = 500;
/// From one tenant to another, both unanswered and within [`RATE_WINDOW`]. Every limit counts only the
/// consumer's own requests, so none reveals anything about the provider, or lets one tenant lock out another.
const PER_PROVIDER_MAX: usize = 20;
/// From one tenant to all others, within [`RATE_WINDOW`].
const RECENT_MAX: usize = 100;
const RATE_WINDOW: Duration = Duration::from_secs(3600);
/// A manifest's 30 environments, and the request for all of them.
const PER_PAIR_MAX: usize = 31;
/// In one approval, as in `[publish]`.
pub const VALUES_MAX: usize = 50;

/// The log stores it as JSON. The API has checked the environment's name and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    Request {
        key: RequestKey,
        reason: String,
    },
    Withdraw {
        key: RequestKey,
    },
    Approve {
        key: RequestKey,
        edit: ValueEdit,
    },
    /// Like `Approve`, but refused unless the request is approved already.
    SetValues {
        key: RequestKey,
        edit: ValueEdit,
    },
    Refuse {
        key: RequestKey,
        reason: String,
    },
    Revoke {
        key: RequestKey,
        reason: String,
    },
}

/// Names of values, without the prefix. The command carries those of `set` that are new or different.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValueEdit {
    pub set: BTreeSet<String>,
    pub unset: BTreeSet<String>,
}

impl Change {
    pub fn key(&self) -> &RequestKey {
        match self {
            Change::Request { key, .. }
            | Change::Withdraw { key }
            | Change::Approve { key, .. }
            | Change::SetValues { key, .. }
            | Change::Refuse { key, .. }
            | Change::Revoke { key, .. } => key,
        }
    }

    /// Whether the consumer's tenant makes the change, and not the provider's.
    pub fn is_by_consumer(&self) -> bool {
        matches!(self, Change::Request { .. } | Change::Withdraw { .. })
    }

    fn method(&self) -> &'static str {
        match self {
            Change::Request { .. } => "Dependencies/Request",
            Change::Withdraw { .. } => "Dependencies/Withdraw",
            Change::Approve { .. } => "Dependencies/Approve",
            Change::SetValues { .. } => "Dependencies/SetValues",
            Change::Refuse { .. } => "Dependencies/Refuse",
            Change::Revoke { .. } => "Dependencies/Revoke",
        }
    }
}

impl ClusterState {
    pub(crate) fn change_dependency(
        &mut self,
        fx: &mut Effects<'_>,
        change: &Change,
        values: &[SealedValue],
    ) -> Result<Reply, Rejection> {
        let before = self.clone();
        let result = self.apply_dependency_change(fx, change, values);

        match result {
            Ok(Reply::Unchanged) => {}
            Ok(_) => self.audit_in_other_tenant(fx, change),
            Err(_) => {
                *self = before;
                fx.touched = Touched::default();
            }
        }
        result
    }

    /// Deletes the requests of a removed app, and revokes its approvals. A later app of the same name may be
    /// another team's, so it neither gets these values nor accepts these callers.
    pub(crate) fn forget_dependency_requests(&mut self, fx: &mut Effects<'_>, app: &AppKey) {
        for (key, request) in self.requests_by_app(app) {
            // Removing a setting cannot fail.
            let _ = self.store_request(fx, &key, &request, None);
            self.announce(fx, &key, "ended: the dependent app was removed");
        }

        let received = self.find_requests("", |key| key.provider == *app);
        for (key, request) in received.iter().filter(|(_, request)| request.status == Status::Approved) {
            let _ = self.close_request(fx, key, request, Status::Revoked, "the app was removed");
        }
        self.clear_values_due(app);
    }

    fn apply_dependency_change(
        &mut self,
        fx: &mut Effects<'_>,
        change: &Change,
        values: &[SealedValue],
    ) -> Result<Reply, Rejection> {
        let key = change.key();
        if change.is_by_consumer() {
            self.require_tenant(&key.consumer.tenant)?;
        } else {
            self.living_app(&key.provider)?;
        }

        match change {
            Change::Request { reason, .. } => self.request_dependency(fx, key, reason),
            Change::Withdraw { .. } => self.withdraw_requests(fx, key),
            Change::Approve { edit, .. } => self.approve_request(fx, key, edit, values),
            Change::SetValues { edit, .. } => {
                if self.approvals_for(&key.consumer, &key.provider, key.environment.as_deref()).is_empty() {
                    return Err(no_request(
                        key,
                        "approved ",
                        "`nodectl network dependency approve` also takes values",
                    ));
                }
                self.approve_request(fx, key, edit, values)
            }
            Change::Refuse { reason, .. } => {
                let hint = "`nodectl network dependency revoke` ends an approved one";
                self.close_requests(fx, key, (Status::Pending, Status::Refused), reason, hint)
            }
            Change::Revoke { reason, .. } => {
                let hint = "`nodectl network dependency refuse` answers a pending one";
                self.close_requests(fx, key, (Status::Approved, Status::Revoked), reason, hint)
            }
        }
    }

    fn request_dependency(
        &mut self,
        fx: &mut Effects<'_>,
        key: &RequestKey,
        reason: &str,
    ) -> Result<Reply, Rejection> {
        let RequestKey { consumer, provider, .. } = key;
        if consumer.tenant == provider.tenant {
            return Err(Rejection::Invalid(format!(
                "{provider} is in the same tenant, so it needs no request: add \"{provider}\" to depends_on"
            )));
        }
        if self.app(consumer).is_some_and(|app| app.removing) {
            return Err(Rejection::Conflict(format!("app {consumer} is being removed")));
        }

        let old = self.request_to_change(key)?;
        if old.as_ref().is_some_and(|old| matches!(old.status, Status::Pending | Status::Approved)) {
            return Ok(Reply::Unchanged);
        }
        if old.is_none() {
            self.check_request_room(key)?;
        }
        self.count_request(key)?;

        let request = Request { reason: reason.to_owned(), requested_at: self.now, ..Request::default() };
        self.store_request(fx, key, &old.unwrap_or_default(), Some(&request))?;
        self.announce(fx, key, &with_reason("requested", reason));
        Ok(Reply::Done)
    }

    fn check_request_room(&self, key: &RequestKey) -> Result<(), Rejection> {
        let tenant = &key.consumer.tenant;
        let problem = if self.requests_by_tenant(tenant).len() >= REQUESTS_MAX {
            format!("tenant {tenant} has {REQUESTS_MAX} dependency requests")
        } else if self.requests_between(&key.consumer, &key.provider).len() >= PER_PAIR_MAX {
            format!(
                "{} has {PER_PAIR_MAX} requests for {}",
                full_name(&key.consumer),
                full_name(&key.provider)
            )
        } else {
            return Ok(());
        };
        Err(Rejection::Conflict(format!("{problem}, which is the limit: it must withdraw one first")))
    }

    /// Limits the rate too, because withdrawing and asking again would otherwise flood the owner with events.
    fn count_request(&mut self, key: &RequestKey) -> Result<(), Rejection> {
        let (tenant, addressee) = (&key.consumer.tenant, &key.provider.tenant);
        let is_unanswered = |(key, request): &&(RequestKey, Request)| {
            key.provider.tenant == *addressee && request.status == Status::Pending
        };
        if self.requests_by_tenant(tenant).iter().filter(is_unanswered).count() >= PER_PROVIDER_MAX {
            return Err(Rejection::Conflict(format!(
                "{PER_PROVIDER_MAX} requests to tenant {addressee} are pending, which is the limit: wait for \
                 an answer, or withdraw one"
            )));
        }

        let setting = format!("{RECENT}{tenant}");
        let mut recent: Vec<(TenantName, Timestamp)> =
            self.readable(&RECENT_REQUESTS, &setting).unwrap_or_default();
        recent.retain(|(_, at)| *at <= self.now && self.now.since(*at) < RATE_WINDOW);
        let to_addressee = recent.iter().filter(|(other, _)| other == addressee).count();
        if recent.len() >= RECENT_MAX || to_addressee >= PER_PROVIDER_MAX {
            return Err(Rejection::Conflict(format!(
                "a tenant can make {PER_PROVIDER_MAX} requests an hour to each other tenant, and {RECENT_MAX} \
                 in all: try again later"
            )));
        }

        recent.push((addressee.clone(), self.now));
        self.change_settings(&[RECENT_REQUESTS.set(setting, &recent)]).map(drop)
    }

    fn withdraw_requests(&mut self, fx: &mut Effects<'_>, key: &RequestKey) -> Result<Reply, Rejection> {
        let requests = self.selected_requests(key);
        if requests.is_empty() {
            return Err(no_request(key, "", "see `nodectl network dependency ls`"));
        }

        let was_usable = self.uses_approval(key);
        for (key, request) in &requests {
            self.store_request(fx, key, request, None)?;
            self.announce(fx, key, "withdrawn");
        }
        if self.uses_approval(key) {
            self.mark_values_due(fx, &key.consumer);
        } else if was_usable {
            let (consumer, provider) = (&key.consumer, full_name(&key.provider));
            return Err(Rejection::Conflict(format!(
                "app {consumer} uses this approval: first deploy it without \"{provider}\" in depends_on"
            )));
        }

        Ok(Reply::Done)
    }

    /// Whether a current release of the consumer lists the provider, and is approved for it.
    fn uses_approval(&self, key: &RequestKey) -> bool {
        let RequestKey { consumer, provider, .. } = key;
        let app = self.app(consumer).filter(|app| !app.removing);
        app.into_iter().flat_map(|app| self.current_releases(app)).any(|release| {
            let network = &release.spec.network;
            network.depends_on.iter().any(|dependency| dependency.key(&consumer.tenant) == *provider)
                && !self.approvals_for(consumer, provider, network.environment.as_deref()).is_empty()
        })
    }

    fn approve_request(
        &mut self,
        fx: &mut Effects<'_>,
        key: &RequestKey,
        edit: &ValueEdit,
        values: &[SealedValue],
    ) -> Result<Reply, Rejection> {
        let old = match self.request_to_change(key)? {
            Some(request) => request,
            None => self.narrowed_request(key)?,
        };
        let was_approved = old.status == Status::Approved;
        let variables = edited_variables(key, &old.variables, edit)?;
        let is_same = was_approved && variables == old.variables && values.is_empty();

        if !is_same {
            let (status, decided_at) = (Status::Approved, Some(self.now));
            let new = Request { status, decided_at, variables, answer: String::new(), ..old.clone() };
            self.store_values(fx, key, &edit.set, values)?;
            self.store_request(fx, key, &old, Some(&new))?;

            let names: Vec<&str> = edit.set.union(&edit.unset).map(String::as_str).collect();
            let outcome = match (was_approved, names.is_empty()) {
                (true, _) => format!("has changed values: {}", names.join(", ")),
                (false, true) => "approved".to_owned(),
                (false, false) => format!("approved, with the values {}", names.join(", ")),
            };
            self.announce(fx, key, &outcome);
        }

        // Also without a change, so that repeating the command retries a rollout that has failed.
        self.mark_values_due(fx, &key.consumer);
        Ok(if is_same { Reply::Unchanged } else { Reply::Done })
    }

    /// An owner may answer a request for every environment in just one of them.
    fn narrowed_request(&self, key: &RequestKey) -> Result<Request, Rejection> {
        let general = self.dependency_request(&RequestKey { environment: None, ..key.clone() });
        let general = general.ok_or_else(|| no_request(key, "", "see `nodectl network dependency ls`"))?;
        self.check_request_room(key)?;

        Ok(Request { reason: general.reason, requested_at: general.requested_at, ..Request::default() })
    }

    fn close_requests(
        &mut self,
        fx: &mut Effects<'_>,
        key: &RequestKey,
        (from, to): (Status, Status),
        reason: &str,
        hint: &str,
    ) -> Result<Reply, Rejection> {
        let selected = self.selected_requests(key);
        let open: Requests = selected.iter().filter(|(_, request)| request.status == from).cloned().collect();
        if open.is_empty() && selected.iter().any(|(_, request)| request.status == to) {
            return Ok(Reply::Unchanged);
        }
        if open.is_empty() {
            let hint = if selected.is_empty() { "see `nodectl network dependency ls`" } else { hint };
            return Err(no_request(key, &format!("{from} "), hint));
        }

        open.iter().try_for_each(|(key, request)| self.close_request(fx, key, request, to, reason))?;
        Ok(Reply::Done)
    }

    fn close_request(
        &mut self,
        fx: &mut Effects<'_>,
        key: &RequestKey,
        old: &Request,
        status: Status,
        reason: &str,
    ) -> Result<(), Rejection> {
        let (answer, decided_at) = (reason.to_owned(), Some(self.now));
        let new = Request { status, answer, decided_at, variables: BTreeSet::new(), ..old.clone() };
        self.store_request(fx, key, old, Some(&new))?;
        self.announce(fx, key, &with_reason(&status.to_string(), reason));

        // The consumer may have another approval, and then goes on with its values only.
        if !old.variables.is_empty() && self.uses_approval(key) {
            self.mark_values_due(fx, &key.consumer);
        }
        Ok(())
    }

    /// The request in the key's environment, or all requests of the two apps.
    fn selected_requests(&self, key: &RequestKey) -> Requests {
        let mut requests = self.requests_between(&key.consumer, &key.provider);
        requests.retain(|(other, _)| key.environment.is_none() || other.environment == key.environment);
        requests
    }

    /// Replaces or deletes a record, and brings the network policy and the stored values in line with it.
    fn store_request(
        &mut self,
        fx: &mut Effects<'_>,
        key: &RequestKey,
        old: &Request,
        new: Option<&Request>,
    ) -> Result<(), Rejection> {
        self.change_settings(&[match new {
            Some(request) => DEPENDENCY_REQUEST.set(key.setting(), request),
            None => SettingChange::remove(key.setting()),
        }])?;
        self.drop_versions(
            &key.consumer.tenant,
            old.variables.iter().map(|name| key.secret(name).name).collect(),
        );

        let requests = self.requests_between(&key.consumer, &key.provider);
        let is_open = requests.iter().any(|(_, request)| request.status == Status::Approved);
        let path = approval_key(&key.provider, &key.consumer);
        if is_open != self.setting(&path).is_some() {
            let changes = [if is_open { SettingChange::set(path, "") } else { SettingChange::remove(path) }];
            self.change_settings(&changes)?;
            self.touch_policy_users(fx, &changes);
        }

        Ok(())
    }

    /// The consumer's event comes first, so that its position does not show whether the provider has one.
    fn announce(&self, fx: &mut Effects<'_>, key: &RequestKey, outcome: &str) {
        let (consumer, provider) = (full_name(&key.consumer), full_name(&key.provider));
        let message = format!("dependency of {consumer} on {provider}{} {outcome}", key.scope());

        let existing = self.app(&key.provider).map(|_| &key.provider);
        for app in std::iter::once(&key.consumer).chain(existing) {
            fx.event(EventKind::AccessChanged, Some(app), app.to_string(), message.clone());
        }
    }

    /// The caller's own entry comes with the command. This one names the caller's tenant, not its user.
    fn audit_in_other_tenant(&mut self, fx: &Effects<'_>, change: &Change) {
        let key = change.key();
        let (author, addressee, relation) = match change.is_by_consumer() {
            true => (&key.consumer, &key.provider, "from"),
            false => (&key.provider, &key.consumer, "on"),
        };
        if self.app(&key.provider).is_none() {
            return;
        }

        let entry = AuditEntry {
            id: fx.index,
            at: self.now,
            user: format!("tenant {}", author.tenant),
            credential: format!("tenant {}", author.tenant),
            method: change.method().to_owned(),
            tenant: Some(addressee.tenant.clone()),
            app: addressee.to_string(),
            target: addressee.to_string(),
            detail: format!("{relation} {}{}", full_name(author), key.scope()),
            count: 1,
            ..AuditEntry::default()
        };
        self.append_audit(&AuditBatch { entries: vec![entry] });
    }
}

fn edited_variables(
    key: &RequestKey,
    old: &BTreeSet<String>,
    edit: &ValueEdit,
) -> Result<BTreeSet<String>, Rejection> {
    if let Some(name) = edit.unset.iter().find(|name| !old.contains(*name) || edit.set.contains(*name)) {
        return Err(Rejection::Invalid(match edit.set.contains(name) {
            true => format!("{name} cannot be both set and unset"),
            false => format!(
                "the approval{} has no value {name}: see `nodectl network dependency ls`",
                key.scope()
            ),
        }));
    }
    for name in &edit.set {
        check_variable(&key.variable(name), "").map_err(Rejection::Invalid)?;
    }

    let variables = &(old | &edit.set) - &edit.unset;
    if variables.len() > VALUES_MAX {
        return Err(Rejection::Invalid(format!("an approval can have at most {VALUES_MAX} values")));
    }
    Ok(variables)
}

/// `kind` is empty, or a status and a space.
fn no_request(key: &RequestKey, kind: &str, hint: &str) -> Rejection {
    let (consumer, provider) = (full_name(&key.consumer), full_name(&key.provider));
    Rejection::NotFound(format!("{consumer} has no {kind}request for {provider}{}: {hint}", key.scope()))
}

pub(super) fn with_reason(text: &str, reason: &str) -> String {
    if reason.is_empty() { text.to_owned() } else { format!("{text} ({reason:?})") }
}
