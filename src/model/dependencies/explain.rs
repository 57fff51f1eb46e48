//! The sentences about requests and values in a refused deploy and in `nodectl why`.

use super::change::with_reason;
use super::requests::{Request, RequestKey, Status, full_name};
use super::values::Delivery;
use crate::ClusterState;
use crate::cluster::features::LEVEL_3;
use crate::ids::AppKey;
use crate::routes::policy::Refusal;
use crate::tenant::network::Denial;

impl ClusterState {
    /// Describes the open requests by and for the app, and values that it does not run with yet.
    pub(crate) fn explain_requests(&self, app: &AppKey) -> Vec<String> {
        let own = self.requests_by_app(app);
        let unapproved = own.iter().filter(|(_, request)| request.status != Status::Approved);
        let mut lines: Vec<String> = unapproved.map(|(key, request)| describe(key, request)).collect();

        if own.iter().any(|(_, request)| request.status == Status::Approved) {
            lines.extend(match self.value_delivery(app) {
                Delivery::Waiting(reason) => {
                    Some(format!("new values from its dependencies wait for their rollout: {reason}"))
                }
                Delivery::Outdated => Some(
                    "it runs with outdated values from its dependencies: deploy it to update them".into(),
                ),
                Delivery::NotDeployed | Delivery::Current | Delivery::RollingOut => None,
            });
        }

        let received = self.find_requests("", |key| key.provider == *app);
        let pending = received.iter().filter(|(_, request)| request.status == Status::Pending).count();
        if pending > 0 {
            let noun = if pending == 1 {
                "request of another tenant waits"
            } else {
                "requests of other tenants wait"
            };
            lines.push(format!(
                "{pending} {noun} for an owner's answer: see `nodectl network dependency ls -a {app}`"
            ));
        }

        lines
    }

    /// The denial and its remedy, for a release in `environment`.
    pub(crate) fn explain_denial(&self, denial: &Denial, environment: Option<&str>) -> String {
        if denial.refusal != Refusal::NotAllowed || self.feature_level < LEVEL_3 {
            return denial.to_string();
        }

        self.explain_unapproved(&denial.caller, &denial.callee, environment).unwrap_or_else(|| {
            format!("{denial}, or answer your `{}`", request_command(&denial.caller, &denial.callee, None))
        })
    }

    /// The reason that no approval covers a deploy in `environment`. `None` if nothing was requested.
    pub(super) fn explain_unapproved(
        &self,
        consumer: &AppKey,
        provider: &AppKey,
        environment: Option<&str>,
    ) -> Option<String> {
        let requests = self.requests_between(consumer, provider);
        let covering = requests
            .iter()
            .filter(|(key, _)| key.environment.is_none() || key.environment.as_deref() == environment);
        if let Some((key, request)) = covering.max_by_key(|(_, request)| request.status == Status::Pending) {
            return Some(describe(key, request));
        }

        let names: Vec<&str> = requests.iter().filter_map(|(key, _)| key.environment.as_deref()).collect();
        (!names.is_empty()).then(|| {
            format!(
                "{} is requested only for --environment {}; deploy with that flag, or run `{}`",
                full_name(provider),
                names.join(" or "),
                request_command(consumer, provider, environment)
            )
        })
    }
}

fn describe(key: &RequestKey, request: &Request) -> String {
    let subject = format!("the request for {}{}", full_name(&key.provider), key.scope());
    let command = request_command(&key.consumer, &key.provider, key.environment.as_deref());

    match request.status {
        Status::Pending => format!(
            "{subject} is pending until an owner of tenant {} approves it; `{command} --wait` waits for that",
            key.provider.tenant
        ),
        Status::Approved => format!("{subject} is approved"),
        status @ (Status::Refused | Status::Revoked) => {
            format!(
                "{subject} was {}; `{command}` asks again",
                with_reason(&status.to_string(), &request.answer)
            )
        }
    }
}

fn request_command(consumer: &AppKey, provider: &AppKey, environment: Option<&str>) -> String {
    let flag = environment.map(|name| format!(" --environment {name}")).unwrap_or_default();
    format!("nodectl network dependency request {} -a {consumer}{flag}", full_name(provider))
}
