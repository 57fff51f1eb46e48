//! The `healthcheck` of a service.

use super::Outcome::{self, Changed, Kept};
use super::keys::without_equivalent;
use super::order::is_awaited;
use super::service::Service;
use super::values::{duration, milliseconds, number};
use super::yaml::{entries, is_true, items, text};
use serde_json::{Value, json};

/// Compose gives a service unlimited time to open its port. This is within the default deadline.
const PORT_GRACE_MS: u64 = 240_000;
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
                let (health, grace_ms) = settings(check, &command)?;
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
            self.process["health"] = json!({ "grace": duration(PORT_GRACE_MS) });
        }
        if is_disabled { Kept } else { Changed("it has no test, so only the port is checked".into()) }
    }
}

/// Also returns the time allowed for the first success. Zero selects a default, as in Docker.
fn settings(check: &Value, command: &[&str]) -> Result<(Value, u64), String> {
    let span = |key: &str, default: u64| -> Result<u64, String> {
        let written = check.get(key).filter(|value| !value.is_null()).map(milliseconds).transpose();
        let written = written.map_err(|problem| format!("{key}: {problem}"))?;
        Ok(written.filter(|ms| *ms > 0).unwrap_or(default).min(HOUR_MS))
    };
    let (interval, timeout) = (span("interval", 30_000)?.max(100), span("timeout", 30_000)?.min(600_000));
    let retries = check.get("retries").filter(|value| !value.is_null()).map(number).transpose()?;
    let retries = retries.filter(|count| *count > 0).unwrap_or(3).min(1000);

    let grace = (span("start_period", 0)? + interval * u64::from(retries)).clamp(PORT_GRACE_MS, HOUR_MS);
    let health = json!({
        "command": command,
        "interval": duration(interval),
        "timeout": duration(timeout),
        "unhealthy": retries,
        "grace": duration(grace),
    });
    Ok((health, grace))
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
