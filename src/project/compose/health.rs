//! The `healthcheck` of a service.

use super::Outcome::{self, Changed, Kept};
use super::keys::without_equivalent;
use super::order::is_awaited;
use super::service::Service;
use super::values::{duration, milliseconds, number};
use super::yaml::{entries, is_true, items, text};
use serde_json::{Value, json};

/// Compose gives a service unlimited time to start. A deploy must end, so that a broken release is reverted.
const UNSTATED_GRACE_MS: u64 = 1_800_000;
/// Docker does not kill a container after its `retries`, so a short limit in a file may never have been met.
const STATED_GRACE_MS_MIN: u64 = 240_000;
/// Docker's default, and that of a project's members.
const START_INTERVAL_MS: u64 = 5000;
/// Docker's default `interval`. A deploy waits for the first check, which `docker compose up` does not.
const FIRST_CHECK_MS_MAX: u64 = 30_000;
const HOUR_MS: u64 = 3_600_000;

impl Service<'_> {
    /// Sets the check, with Docker's defaults, which are far more patient than nodectl's.
    pub fn check_health(&mut self) -> Result<(), String> {
        let source = self.source;
        let check = &source["healthcheck"];
        let is_disabled =
            is_true(&check["disable"]) || items(&check["test"]).first().is_some_and(|it| it == "NONE");
        let command = if is_disabled { None } else { command(&check["test"])? };

        let outcome = match command {
            _ if self.app.is_one_shot => Changed("a service that runs to completion is not checked".into()),
            Some(command) => {
                let (mut health, grace_ms) = settings(check, &command)?;
                let start_interval = start_interval(check, self.app.process_name == "web")?;
                if let Some(ms) = start_interval {
                    health["start_interval"] = duration(ms);
                }
                self.process["health"] = health;
                self.manifest["deploy"]["deadline"] = duration(grace_ms + 60_000);
                Kept
            }
            None => self.check_without_test(is_disabled),
        };

        for (key, value) in entries(check) {
            let path = format!("healthcheck.{key}");
            let known =
                ["test", "interval", "timeout", "retries", "start_period", "start_interval", "disable"];
            self.report(
                &path,
                if known.contains(&key) { outcome.clone() } else { without_equivalent(&path, value) },
            );
        }

        Ok(())
    }

    fn check_without_test(&mut self, is_disabled: bool) -> Outcome {
        if !is_disabled && is_awaited(self.name, "service_healthy", self.context.source) {
            self.process["health"] = "image".into();
            return Changed("the image's HEALTHCHECK runs with its own settings".into());
        }

        if self.process.get("port").is_some() {
            self.process["health"] = json!({ "grace": duration(UNSTATED_GRACE_MS) });
            if is_disabled {
                self.process["health"]["tcp"] = true.into();
            }
            self.manifest["deploy"]["deadline"] = duration(UNSTATED_GRACE_MS + 60_000);
        }
        if is_disabled { Kept } else { Changed("it has no test, so the default check applies".into()) }
    }
}

/// Also returns the time allowed for the first success.
fn settings(check: &Value, command: &[&str]) -> Result<(Value, u64), String> {
    let (interval, timeout) = (interval(check)?, span(check, "timeout")?.unwrap_or(30_000).min(600_000));
    let retries = check.get("retries").filter(|value| !value.is_null()).map(number).transpose()?;
    let start_period = span(check, "start_period")?;
    let is_stated = retries.is_some() || start_period.is_some();
    let retries = retries.filter(|count| *count > 0).unwrap_or(3).min(1000);

    let least = if is_stated { STATED_GRACE_MS_MIN } else { UNSTATED_GRACE_MS };
    let grace = (start_period.unwrap_or(0) + interval * u64::from(retries)).clamp(least, HOUR_MS);
    let health = json!({
        "command": command,
        "interval": duration(interval),
        "timeout": duration(timeout),
        "unhealthy": retries,
        "grace": duration(grace),
    });
    Ok((health, grace))
}

/// The wait before each check until one passes, if it is not the default of a project's members. The proxy holds a
/// `web` service's requests until then, so that one does not wait for a long `interval`.
fn start_interval(check: &Value, is_web: bool) -> Result<Option<u64>, String> {
    let interval = interval(check)?;
    let default = interval.min(START_INTERVAL_MS);
    let wanted = match (span(check, "start_period")?, span(check, "start_interval")?) {
        (_, Some(stated)) => stated.max(100),
        (None, None) if !is_web => interval.min(FIRST_CHECK_MS_MAX),
        _ => default,
    };
    Ok(Some(wanted).filter(|wanted| *wanted != default))
}

fn interval(check: &Value) -> Result<u64, String> {
    Ok(span(check, "interval")?.unwrap_or(30_000).max(100))
}

/// A duration in milliseconds. Zero selects the default, as in Docker.
fn span(check: &Value, key: &str) -> Result<Option<u64>, String> {
    let written = check.get(key).filter(|value| !value.is_null()).map(milliseconds).transpose();
    let written = written.map_err(|problem| format!("{key}: {problem}"))?;
    Ok(written.filter(|ms| *ms > 0).map(|ms| ms.min(HOUR_MS)))
}

fn command(test: &Value) -> Result<Option<Vec<&str>>, String> {
    let words: Vec<&str> = items(test).iter().map(text).collect::<Result<_, _>>()?;
    match &words[..] {
        [] => Ok(None),
        ["CMD", command @ ..] => Ok(Some(command.to_vec())),
        ["CMD-SHELL", script @ ..] | script @ [_] => Ok(Some([&["/bin/sh", "-c"], script].concat())),
        _ => Err("test: a list must start with CMD, CMD-SHELL or NONE".into()),
    }
}
