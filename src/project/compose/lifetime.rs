//! The restart policy of a service, and whether the deploy waits for it to complete.

use super::Outcome::{Changed, Kept};
use super::order::is_awaited;
use super::service::Service;
use super::values::{number, words};
use super::yaml::{is_true, items};
use super::{Context, Target};
use nodectl_model::app::restart::Restart;
use serde_json::Value;

/// Whether the service runs to completion during the deploy.
pub fn is_one_shot(name: &str, context: Context<'_>) -> bool {
    let service = context.source.service(name);
    if [&service["scale"], &service["deploy"]["replicas"]].iter().any(|count| **count == "0") {
        return false;
    }
    let is_ruled_out = service["x-nodectl"].get("once").is_some_and(|once| !is_true(once));
    !is_ruled_out && (is_declared_one_shot(name, context) || stays_one_shot(name, context))
}

fn is_declared_one_shot(name: &str, context: Context<'_>) -> bool {
    is_true(&context.source.service(name)["x-nodectl"]["once"])
        || is_awaited(name, "service_completed_successfully", context.source)
}

/// An earlier deploy ran this command as a one-shot, and the file does not say that it keeps running.
fn stays_one_shot(name: &str, context: Context<'_>) -> bool {
    let Target::Cluster(deployed) = context.target else { return false };
    let service = context.source.service(name);
    let serves = ["ports", "expose"].iter().any(|key| !items(&service[*key]).is_empty())
        || !service["healthcheck"]["test"].is_null()
        || is_awaited(name, "service_healthy", context.source);

    let command = words(&service["command"]).unwrap_or_default().0;
    deployed.one_shots.get(&context.apps[name]) == Some(&command)
        && !serves
        && stated_policy(service) != Ok(Some(Restart::Always))
}

/// An error starts with its key.
fn stated_policy(service: &Value) -> Result<Option<Restart>, String> {
    let policy = &service["deploy"]["restart_policy"];
    if !policy.is_object() {
        return match service["restart"].as_str().map(str::trim) {
            None | Some("") => Ok(None),
            // YAML tools write `no` as a boolean.
            Some("false" | "False" | "none") => Ok(Some(Restart::NO)),
            Some(text) => text.parse().map(Some).map_err(|problem| format!("restart: {problem}")),
        };
    }

    let attempts = policy.get("max_attempts").filter(|value| !value.is_null()).map(number).transpose();
    let attempts = attempts.map_err(|problem| format!("deploy.restart_policy.max_attempts: {problem}"))?;
    match (policy["condition"].as_str().unwrap_or("any"), attempts) {
        ("any" | "always" | "unless-stopped" | "", _) => Ok(Some(Restart::Always)),
        ("none" | "no", _) => Ok(Some(Restart::NO)),
        ("on-failure", None | Some(0)) => Ok(Some(Restart::ON_FAILURE)),
        ("on-failure", Some(retries)) => Ok(Some(Restart::OnFailure { retries })),
        (other, _) => {
            Err(format!("deploy.restart_policy.condition: {other:?} is not none, on-failure or any"))
        }
    }
}

impl Service<'_> {
    /// Call after the port and the check are set. An error starts with its key.
    pub fn set_lifetime(&mut self) -> Result<(), String> {
        let stated = stated_policy(self.source)?;
        let (policy, change) = match self.app.is_one_shot {
            true => self.run_once(stated),
            false => self.long_running_policy(stated),
        };

        if policy != Restart::Always {
            self.process["restart"] = policy.to_string().into();
        }
        self.app.has_one_attempt = policy == Restart::NO;
        // A revert would run the task of the previous release again.
        if self.app.has_one_attempt && self.process.get("port").is_none() {
            self.manifest["deploy"]["auto_revert"] = false.into();
        }

        let key = if self.source["deploy"]["restart_policy"].is_null() {
            "restart"
        } else {
            "deploy.restart_policy"
        };
        if stated.is_some() || change.is_some() {
            self.report(key, change.map_or(Kept, |detail| Changed(detail.into())));
        }

        // Compose never runs the old and the new container together. That is worth it only for requests.
        if !self.app.is_one_shot && (self.needs_one_writer || self.process.get("port").is_none()) {
            self.manifest["deploy"]["strategy"] = "recreate".into();
        }
        Ok(())
    }

    /// Returns the policy, and its difference from Compose. With `once`, the default policy means one attempt.
    fn run_once(&mut self, stated: Option<Restart>) -> (Restart, Option<&'static str>) {
        self.process["once"] = true.into();
        // The others have the deadline that they were deployed with, since any change would run them again.
        let is_declared = is_declared_one_shot(self.name, self.context);
        self.manifest["deploy"]["deadline"] = if is_declared { "1h" } else { "10m" }.into();

        match stated {
            None | Some(Restart::NO) => (Restart::Always, None),
            Some(policy @ Restart::OnFailure { .. }) => (policy, None),
            Some(_) => (Restart::Always, Some("it is not restarted; a failure stops the deploy")),
        }
    }

    fn long_running_policy(&self, stated: Option<Restart>) -> (Restart, Option<&'static str>) {
        let extension = &self.source["x-nodectl"];
        let is_server = ["port", "health"]
            .iter()
            .any(|key| self.process.get(*key).is_some() || !extension["process"][*key].is_null());
        let was_restarted = matches!(self.context.target, Target::Cluster(deployed) if deployed.restarted.contains(&self.app.name));

        match stated {
            Some(Restart::Always) => (Restart::Always, None),
            None if is_server || !extension["once"].is_null() => (Restart::Always, None),
            Some(policy) => (policy, None),
            None if was_restarted => (
                Restart::ON_FAILURE,
                Some("it is restarted after a failure, as before; restart: \"no\" turns that off"),
            ),
            None => (Restart::NO, None),
        }
    }
}
