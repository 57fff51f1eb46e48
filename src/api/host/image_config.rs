//! VOLUME and HEALTHCHECK from an image's configuration. HEALTHCHECK is a Docker extension that
//! the OCI types drop, so this reads the JSON.

use nodectl_model::app::{Check, Health};
use serde_json::Value;
use std::time::Duration;

/// Docker's default interval and timeout.
const DEFAULT_PERIOD: Duration = Duration::from_secs(30);
const DEFAULT_RETRIES: u64 = 3;

pub(super) fn volumes(config: &Value) -> Vec<String> {
    let paths = config["Volumes"].as_object().into_iter().flat_map(|volumes| volumes.keys());
    paths.map(|path| format!("/{}", path.trim_matches('/'))).collect()
}

/// `None` without a check, and for `HEALTHCHECK NONE`.
pub(super) fn health(config: &Value) -> Option<Health> {
    let check = &config["Healthcheck"];
    let words = |list: &Value| serde_json::from_value::<Vec<String>>(list.clone()).ok();
    let test = words(&check["Test"])?;
    let (kind, arguments) = test.split_first().filter(|(_, arguments)| !arguments.is_empty())?;
    let mut command = match kind.as_str() {
        "CMD" => Vec::new(),
        "CMD-SHELL" => words(&config["Shell"]).unwrap_or_else(|| vec!["/bin/sh".into(), "-c".into()]),
        _ => return None,
    };
    command.extend_from_slice(arguments);

    // Zero means the default. Durations are nanoseconds, kept within the manifest's bounds.
    let number = |key: &str| check[key].as_u64().filter(|number| *number > 0);
    let duration =
        |key: &str| number(key).map(|nanos| Duration::from_millis((nanos / 1_000_000).clamp(100, 3_600_000)));
    let interval = duration("Interval").unwrap_or(DEFAULT_PERIOD);
    let unhealthy = number("Retries").unwrap_or(DEFAULT_RETRIES).min(1000) as u32;

    // The time after which Docker would first call the container unhealthy.
    let grace = duration("StartPeriod").unwrap_or_default() + interval * unhealthy;
    let defaults = Health::default();

    Some(Health {
        check: Check::Command { command },
        interval,
        timeout: duration("Timeout").unwrap_or(DEFAULT_PERIOD),
        unhealthy,
        grace: grace.max(defaults.grace),
        ..defaults
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_healthcheck_gets_dockers_defaults() {
        let read = |check: Value| health(&json!({ "Healthcheck": check }));
        let shell = read(json!({"Test": ["CMD-SHELL", "a || b"], "StartPeriod": 5_000_000_000_u64})).unwrap();
        assert_eq!(
            shell.check,
            Check::Command { command: ["/bin/sh", "-c", "a || b"].map(String::from).into() }
        );
        assert_eq!((shell.interval.as_secs(), shell.unhealthy, shell.grace.as_secs()), (30, 3, 95));

        for absent in [Value::Null, json!({"Test": ["NONE"]}), json!({"Test": []}), json!("text")] {
            assert_eq!(read(absent), None);
        }
    }
}
