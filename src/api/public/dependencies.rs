//! The `Dependencies` service: requests for another tenant's app, and their owners' answers.
//!
//! A call authorizes only the caller's own app. The other tenant is never looked up, so no reply depends on
//! whether it exists. `model::dependencies::change` has the rules.

use super::dry_runs::{forecast, listed};
use super::workloads::target;
use crate::auth;
use crate::{Api, Fault, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::command::{Action, Reply};
use nodectl_model::dependencies::change::{Change, VALUES_MAX, ValueEdit};
use nodectl_model::dependencies::requests::{self, RequestKey, Status as Answer, full_name};
use nodectl_model::dependencies::values::{Delivery, SealedValue, VALUE_BYTES_MAX};
use nodectl_model::ids::{AppKey, AppName, NameError};
use nodectl_model::routes::policy::Source;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use tonic::{Request, Response, Status};

const REASON_CHARS_MAX: usize = 200;
const NAME_BYTES_MAX: usize = 128;
/// Attempts to store values while others change the same secrets or the data key.
const TRIES: u32 = 8;

type ListReply = Result<Response<v1::DependencyList>, Status>;
type Values = BTreeMap<String, SecretValue>;

#[nodectl_macros::async_impl]
impl v1::dependencies_server::Dependencies for Api {
    async fn list(&self, request: Request<v1::ListDependenciesRequest>) -> ListReply {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let only = (!request.app.is_empty()).then(|| target::app_name(&request.app)).transpose()?;
        let state = self.view(request.stale).await?.state;

        let mut dependencies = Vec::new();
        for (is_incoming, all) in
            [(true, state.requests_to_tenant(&tenant)), (false, state.requests_by_tenant(&tenant))]
        {
            for (key, record) in all {
                let own = if is_incoming { &key.provider } else { &key.consumer };
                if auth::sees_app(own) && only.as_ref().is_none_or(|only| *only == own.app) {
                    dependencies.push(show(&state, &key, record, is_incoming));
                }
            }
        }

        Ok(Response::new(v1::DependencyList { dependencies, ..Default::default() }))
    }

    async fn request(&self, request: Request<v1::DependencyChangeRequest>) -> ListReply {
        let (key, reason) = read_change(request.get_ref(), Side::Consumer)?;
        Ok(Response::new(self.change_dependency(Change::Request { key, reason }, Vec::new()).await?))
    }

    async fn withdraw(&self, request: Request<v1::DependencyChangeRequest>) -> ListReply {
        let (key, _) = read_change(request.get_ref(), Side::Consumer)?;
        Ok(Response::new(self.change_dependency(Change::Withdraw { key }, Vec::new()).await?))
    }

    async fn approve(&self, request: Request<v1::DependencyValuesRequest>) -> ListReply {
        let change = |key, edit| Change::Approve { key, edit };
        Ok(Response::new(Box::pin(self.change_values(request.into_inner(), change)).await?))
    }

    async fn set_values(&self, request: Request<v1::DependencyValuesRequest>) -> ListReply {
        let change = |key, edit| Change::SetValues { key, edit };
        Ok(Response::new(Box::pin(self.change_values(request.into_inner(), change)).await?))
    }

    async fn refuse(&self, request: Request<v1::DependencyChangeRequest>) -> ListReply {
        let (key, reason) = read_change(request.get_ref(), Side::Provider)?;
        Ok(Response::new(self.change_dependency(Change::Refuse { key, reason }, Vec::new()).await?))
    }

    async fn revoke(&self, request: Request<v1::DependencyChangeRequest>) -> ListReply {
        let (key, reason) = read_change(request.get_ref(), Side::Provider)?;
        Ok(Response::new(self.change_dependency(Change::Revoke { key, reason }, Vec::new()).await?))
    }
}

impl Api {
    async fn change_values(
        &self,
        request: v1::DependencyValuesRequest,
        change: fn(RequestKey, ValueEdit) -> Change,
    ) -> Result<v1::DependencyList, Fault> {
        let v1::DependencyValuesRequest { tenant, app, peer, environment, values, unset } = request;
        let values: Values =
            values.into_iter().map(|(name, value)| (name, SecretValue::new(value))).collect();
        let key = read_key([&tenant, &app, &peer, &environment], Side::Provider)?;
        check_values(&values, &unset)?;
        let edit = ValueEdit { set: values.keys().cloned().collect(), unset: unset.into_iter().collect() };

        let mut tries = 1;
        loop {
            let state = self.view(false).await?.state;
            let key = state.select_request(&key)?;
            let result = match self.seal_values(&state, &key, &values).await {
                Ok(sealed) => self.change_dependency(change(key, edit.clone()), sealed).await,
                Err(fault) => Err(fault),
            };

            match result {
                Err(Fault::Conflict(_)) if !values.is_empty() && tries < TRIES => tries += 1,
                result => return result,
            }
        }
    }

    /// Encrypts the values that differ from the stored ones, so that repeating a command restarts nothing.
    async fn seal_values(
        &self,
        state: &ClusterState,
        key: &RequestKey,
        values: &Values,
    ) -> Result<Vec<SealedValue>, Fault> {
        let mut sealed = Vec::new();
        for (name, value) in values {
            let (id, vault) = (key.secret(name), self.vault()?);
            let stored = state.secret(&id).and_then(|secret| vault.open(state, &id, secret.newest()).ok());
            if stored.as_ref() == Some(value) {
                continue;
            }

            for action in self.actions_to_set(state, &id, value)? {
                if let Action::SetSecret { id, version, sealed: text } = action {
                    sealed.push((id, version, text));
                } else {
                    // The cluster has no data key yet. The next attempt finds this one.
                    self.store.propose(&self.by(), action).await?;
                    return Err(Fault::Conflict("the encryption key was just created: try again".into()));
                }
            }
        }

        Ok(sealed)
    }

    async fn change_dependency(
        &self,
        change: Change,
        values: Vec<SealedValue>,
    ) -> Result<v1::DependencyList, Fault> {
        let before = self.view(false).await?.state;

        let action = Action::ChangeDependency { change: Box::new(change.clone()), values };
        let reply = self.store.propose(&self.by(), action).await?;

        let (state, key) = (self.view(false).await?.state, change.key());
        forecast::add_effects(effects(&before, &state, &change));
        let between = state.requests_between(&key.consumer, &key.provider).into_iter();
        Ok(v1::DependencyList {
            dependencies: between
                .map(|(key, record)| show(&state, &key, record, !change.is_by_consumer()))
                .collect(),
            changed: reply != Reply::Unchanged,
            notes: notes(&before, &state, &change),
        })
    }
}

/// The side of a dependency that the caller's app is on.
#[derive(Clone, Copy)]
enum Side {
    Consumer,
    Provider,
}

fn read_change(request: &v1::DependencyChangeRequest, side: Side) -> Result<(RequestKey, String), Fault> {
    let key = read_key([&request.tenant, &request.app, &request.peer, &request.environment], side)?;

    // Another tenant reads it, so it must not break lines or hide text.
    let reason = request.reason.split_whitespace().collect::<Vec<_>>().join(" ");
    if reason.chars().count() > REASON_CHARS_MAX || reason.contains(char::is_control) {
        return Err(Fault::Invalid(format!(
            "a reason can have at most {REASON_CHARS_MAX} characters, and no control characters"
        )));
    }

    Ok((key, reason))
}

/// Authorizes the caller's own app.
fn read_key([tenant_name, app, peer, environment]: [&String; 4], side: Side) -> Result<RequestKey, Fault> {
    let own = AppKey { tenant: tenant(tenant_name)?, app: target::app_name(app)? };
    auth::check_app(&own)?;

    let peer = match peer.parse::<Source>().map_err(|error| Fault::Invalid(error.to_string()))? {
        Source { tenant, app: Some(app) } => AppKey { tenant, app },
        Source { app: None, .. } => {
            return Err(Fault::Invalid(format!("name the other tenant's app as TENANT/APP, not {peer:?}")));
        }
    };

    let environment = Some(environment.clone()).filter(|name| !name.is_empty());
    if let Some(Err(error)) = environment.as_deref().map(AppName::new) {
        return Err(Fault::Invalid(NameError { kind: "environment", ..error }.to_string()));
    }

    let (consumer, provider) = match side {
        Side::Consumer => (own, peer),
        Side::Provider => (peer, own),
    };
    Ok(RequestKey { consumer, provider, environment })
}

/// An invalid name is not quoted, because it may be a value in the wrong place.
fn check_values(values: &Values, unset: &[String]) -> Result<(), Fault> {
    if values.len().max(unset.len()) > VALUES_MAX {
        return Err(Fault::Invalid(format!("an approval can have at most {VALUES_MAX} values")));
    }

    let is_name = |name: &String| {
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    if !values.keys().chain(unset).all(is_name) {
        return Err(Fault::Invalid(format!(
            "the name of a value must have 1 to {NAME_BYTES_MAX} letters, digits and underscores, such as API_KEY"
        )));
    }

    for (name, value) in values {
        let problem = match value.expose().len() {
            0 => "is empty".to_owned(),
            long if long > VALUE_BYTES_MAX => format!("is {long} bytes; the limit is {VALUE_BYTES_MAX}"),
            _ if value.as_variable().is_none() => "is not text; encode it, such as with base64".to_owned(),
            _ => continue,
        };
        return Err(Fault::Invalid(format!("the value of {name} {problem}")));
    }

    Ok(())
}

fn show(
    state: &ClusterState,
    key: &RequestKey,
    record: requests::Request,
    is_incoming: bool,
) -> v1::DependencyView {
    v1::DependencyView {
        consumer: full_name(&key.consumer),
        provider: full_name(&key.provider),
        environment: key.environment.clone().unwrap_or_default(),
        is_incoming,
        status: record.status.to_string(),
        rollout: if record.status == Answer::Approved {
            rollout(state, key).to_owned()
        } else {
            String::new()
        },
        reason: record.reason,
        answer: record.answer,
        requested_at_ms: record.requested_at.unix_ms,
        decided_at_ms: record.decided_at.map(|at| at.unix_ms),
        variables: record.variables.into_iter().collect(),
        prefix: key.variable(""),
    }
}

/// One word, since the provider sees it too: enough to know when an old credential is no longer in use.
fn rollout(state: &ClusterState, key: &RequestKey) -> &'static str {
    let mut releases = state.app(&key.consumer).into_iter().flat_map(|app| state.current_releases(app));
    let is_used = releases.any(|release| {
        let network = &release.spec.network;
        network.depends_on.iter().any(|dependency| dependency.key(&key.consumer.tenant) == key.provider)
            && (key.environment.is_none() || key.environment == network.environment)
    });
    if !is_used {
        return "unused";
    }

    match state.value_delivery(&key.consumer) {
        Delivery::Current => "current",
        Delivery::NotDeployed | Delivery::RollingOut => "rolling-out",
        Delivery::Waiting(_) => "waiting",
        Delivery::Outdated => "outdated",
    }
}

/// The sentences of a dry run. Both tenants may read these records.
fn effects(before: &ClusterState, after: &ClusterState, change: &Change) -> Vec<String> {
    let RequestKey { consumer, provider, .. } = change.key();
    let [old, new] = [before, after].map(|state| state.requests_between(consumer, provider));
    let subject = format!("{} on {}", full_name(consumer), full_name(provider));
    let mut effects = Vec::new();

    for (key, record) in &new {
        if before.dependency_request(key).is_none_or(|old| old.status != record.status) {
            effects.push(format!("The dependency of {subject}{} is {}.", key.scope(), record.status));
        }
    }
    for (key, record) in &old {
        let kept = after.dependency_request(key).map(|new| new.variables);
        if kept.is_none() {
            effects.push(format!("The dependency of {subject}{} is withdrawn.", key.scope()));
        }
        let deleted = listed(record.variables.difference(&kept.unwrap_or_default()));
        effects.extend(deleted.map(|names| format!("Deletes the values {names}{}.", key.scope())));
    }
    if let Change::Approve { key, edit } | Change::SetValues { key, edit } = change {
        let set = listed(edit.set.iter());
        effects.extend(set.map(|names| format!("Sets the values {names}{}.", key.scope())));
    }

    let [was_open, is_open] = [old, new].map(|all| all.iter().any(|(_, it)| it.status == Answer::Approved));
    if is_open && !was_open {
        effects.push(format!(
            "{} can connect to every port of {}.",
            full_name(consumer),
            full_name(provider)
        ));
    } else if was_open && !is_open && !after.has_allowance(consumer, provider) {
        effects.push(format!(
            "The connections of {} to {} are closed.",
            full_name(consumer),
            full_name(provider)
        ));
    }
    effects
}

fn notes(before: &ClusterState, after: &ClusterState, change: &Change) -> Vec<String> {
    let key = change.key();
    let (consumer, provider) = (full_name(&key.consumer), &key.provider);
    let mut notes = Vec::new();

    if let Change::Approve { edit, .. } | Change::SetValues { edit, .. } = change {
        let outcome = match rollout(after, key) {
            _ if edit.set.is_empty() && edit.unset.is_empty() => None,
            "unused" => Some(format!("gets the values with its next deploy{}", key.scope())),
            "rolling-out" => Some("is being deployed with the values".to_owned()),
            "current" => None,
            _ => Some("cannot be deployed now, and still has its earlier values".to_owned()),
        };
        notes.extend(
            outcome.map(|outcome| format!("{consumer} {outcome}; see `nodectl network dependency ls`")),
        );
    }

    if let Change::Refuse { .. } | Change::Revoke { .. } = change {
        let [old, new] = [before, after].map(|state| state.requests_between(&key.consumer, provider));
        if after.has_allowance(&key.consumer, provider) {
            notes.push(format!(
                "warning: {consumer} can still connect, because of an allowance: see `nodectl network ls`"
            ));
        } else if new.iter().any(|(_, record)| record.status == Answer::Approved) {
            notes.push(format!("warning: {consumer} can still connect, because of its other approvals"));
        }

        let count =
            |all: &requests::Requests| all.iter().map(|(_, record)| record.variables.len()).sum::<usize>();
        if count(&new) < count(&old) {
            notes.push(format!("{consumer} may have kept the values: make {provider} reject them too"));
        }
    }

    notes
}
