//! Parses a process's `autoscale`.

use crate::app::ProcessSpec;
use crate::app::autoscale::{AutoscaleSpec, ScalingCommand, parse_thousandths};
use crate::ids::ProcessName;
use crate::manifest::parser::process::{COUNT_MAX, HOUR, Process, duration};
use crate::manifest::parser::reader::{Field, Keys, Section};
use std::time::Duration;

const KEYS: Keys = Keys {
    known: &[
        "min",
        "max",
        "cpu",
        "memory",
        "concurrency",
        "rate",
        "command",
        "target",
        "interval",
        "timeout",
        "down_after",
        "idle_after",
        "warm_up",
        "wake_timeout",
    ],
    later: &[],
    elsewhere: &[],
};

/// The target of a policy that names none.
const DEFAULT_CPU_PERCENT: u32 = 70;
/// A process may use more CPU than it reserves.
const CPU_PERCENT_MAX: u32 = 10_000;
/// With the autoscaler's tolerance, a higher target would not be exceeded below the memory limit.
const MEMORY_PERCENT_MAX: u32 = 90;
const REQUESTS_MAX: u64 = 1_000_000;
const COMMAND_TARGET_MAX: u64 = 1_000_000_000;
/// The last number counts until a run ends.
const COMMAND_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// Waiting requests hold places in a queue that all apps of a node share.
const WAKE_TIMEOUT_MAX: Duration = Duration::from_secs(600);

pub(in crate::manifest::parser) fn read(
    name: &ProcessName,
    process: &Section<'_>,
    spec: &mut ProcessSpec,
    defaults: &mut Vec<String>,
) {
    let Some(field) = process.get("autoscale") else { return };
    let Some(section) = field.section(field.inside(), "{ min = 1, max = 10, cpu = \"70%\" }") else { return };
    section.check_keys(&KEYS);

    let Some(policy) = read_policy(&field, &section) else { return };
    defaults.retain(|default| !default.starts_with("count "));
    check_process(&field, process, spec, &policy);

    // `web` gets its port from the image.
    if spec.port.is_none() && name.as_str() != "web" {
        check_without_port(&section, &policy);
    }
    spec.count = policy.min.max(1);
    spec.autoscale = Some(policy);
}

/// Applies the rules that depend on the limits in the windows of the schedule too.
pub(in crate::manifest::parser) fn complete(table: &Section<'_>, process: &mut Process) {
    let field = table.get("autoscale").filter(Field::is_table);
    let Some(section) = field.and_then(|field| field.section(field.inside(), "")) else { return };
    let windows = process.spec.schedule.iter().map(Some).chain([None]);
    let limits: Vec<_> = windows.map(|window| process.spec.limits_in(window)).collect();
    let Some(policy) = &mut process.spec.autoscale else { return };

    let has_target =
        ["cpu", "memory", "concurrency", "rate", "command"].iter().any(|key| section.get(key).is_some());
    if !has_target && limits.iter().any(|limits| limits.max > limits.min.max(1)) {
        policy.cpu_percent = Some(DEFAULT_CPU_PERCENT);
        process.defaults.push(format!("autoscale cpu {DEFAULT_CPU_PERCENT}%"));
    }

    if let Some(command) = section.get("command")
        && limits.iter().any(|limits| limits.min == 0 && limits.max > 0)
    {
        command.fail("runs in an instance, so nothing would run it with min = 0: set min = 1");
    }

    let never_sleeps = limits.iter().all(|limits| limits.min > 0);
    if let Some(idle_after) = section.get("idle_after").filter(|_| never_sleeps) {
        idle_after.fail("applies only with min = 0: set that, or use down_after");
    }
    if let Some(wake_timeout) = section.get("wake_timeout").filter(|_| never_sleeps) {
        wake_timeout.fail("applies only with min = 0, where a request wakes the process");
    }
}

fn read_policy(field: &Field<'_>, section: &Section<'_>) -> Option<AutoscaleSpec> {
    let default = AutoscaleSpec::default();
    let count = |field: &Field<'_>, least| field.integer(least..=COUNT_MAX.into(), 3).map(|n| n as u32);

    let window = |key| section.get(key).and_then(|at| duration(&at, Duration::from_secs(1), HOUR * 24, "5m"));
    let concurrency = section.get("concurrency").and_then(|field| field.integer(1..=REQUESTS_MAX, 20));
    let mut policy = AutoscaleSpec {
        cpu_percent: section.get("cpu").and_then(|field| percent(&field, CPU_PERCENT_MAX)),
        memory_percent: section.get("memory").and_then(|field| percent(&field, MEMORY_PERCENT_MAX)),
        concurrency: concurrency.map(|requests| requests as u32),
        rate_milli: section.get("rate").and_then(|field| rate_milli(&field)),
        command: read_command(section),
        down_after: window("down_after").unwrap_or(default.down_after),
        idle_after: window("idle_after").unwrap_or(default.idle_after),
        warm_up: section.get("warm_up").and_then(|field| duration(&field, Duration::ZERO, HOUR, "1m")),
        wake_timeout: section
            .get("wake_timeout")
            .and_then(|field| duration(&field, Duration::from_secs(1), WAKE_TIMEOUT_MAX, "90s")),
        ..default
    };

    let min = section.get("min").map_or(Some(policy.min), |field| count(&field, 0));
    let Some(max) = section.get("max") else {
        field.fail("needs max, the most instances that may run, such as max = 10");
        return None;
    };

    (policy.max, policy.min) = (count(&max, 1)?, min?);
    if policy.max < policy.min {
        max.fail(format_args!("must be at least min, which is {}; it is {}", policy.min, policy.max));
    }

    Some(policy)
}

fn read_command(section: &Section<'_>) -> Option<ScalingCommand> {
    let Some(command) = section.get("command") else {
        for field in ["target", "interval", "timeout"].iter().filter_map(|key| section.get(key)) {
            field
                .fail("applies only with a command that prints a number: add command = \"bin/queue-length\"");
        }
        return None;
    };
    let Some(target) = section.get("target") else {
        command.fail("needs target, the part of its number that one instance handles, such as target = 25");
        return None;
    };

    let time = |key, max| section.get(key).and_then(|at| duration(&at, Duration::from_secs(1), max, "10s"));
    let interval = time("interval", HOUR).unwrap_or(ScalingCommand::DEFAULT_INTERVAL);
    let timeout = time("timeout", COMMAND_TIMEOUT_MAX).unwrap_or(ScalingCommand::DEFAULT_TIMEOUT);
    let target_milli = command_target_milli(&target);
    Some(ScalingCommand { words: command.command()?, target_milli: target_milli?, interval, timeout })
}

fn command_target_milli(field: &Field<'_>) -> Option<u64> {
    let milli = field.number_text().and_then(|text| parse_thousandths(&text));
    let milli = milli.filter(|milli| (1..=COMMAND_TARGET_MAX * 1000).contains(milli));
    if milli.is_none() {
        field.fail(format_args!(
            "must be a number from 0.001 to {COMMAND_TARGET_MAX}, such as 25; it is {}",
            field.as_written()
        ));
    }

    milli
}

fn check_process(field: &Field<'_>, process: &Section<'_>, spec: &ProcessSpec, policy: &AutoscaleSpec) {
    if process.get("count").is_some() {
        field.fail("cannot be combined with \"count\": remove count, and set min and max");
    }
    if spec.placement.extent.follows_nodes() {
        field.fail("cannot be combined with \"per_zone\" or \"everywhere\", which also set the count");
    }

    if policy.max > 1 && spec.placement.exclusive {
        field.fail("needs max = 1, because the process is exclusive");
    } else if let Some(volume) = spec.volumes().next().filter(|_| policy.max > 1) {
        field.fail(format_args!("needs max = 1, because each instance would have its own volume {volume}"));
    }
}

fn check_without_port(section: &Section<'_>, policy: &AutoscaleSpec) {
    if let Some(min) = section.get("min").filter(|_| policy.min == 0 && policy.command.is_none()) {
        min.fail("is 0, but no request can wake a process without a port: add port = 8080, or set min = 1");
    }
    for target in ["concurrency", "rate"].iter().filter_map(|key| section.get(key)) {
        target.fail(
            "counts requests, but the process has no port: add port = 8080, or use cpu, memory or command",
        );
    }
}

/// `"70%"` or `70`.
fn percent(field: &Field<'_>, max: u32) -> Option<u32> {
    let text = field.number_text().unwrap_or_default();
    let number = text.trim().trim_end_matches('%').trim_end().parse().ok();
    let percent = number.filter(|percent| (1..=max).contains(percent));
    if percent.is_none() {
        field.fail(format_args!(
            "must be a percentage of the process's {}, from \"1%\" to \"{max}%\"; it is {}",
            field.key,
            field.as_written()
        ));
    }

    percent
}

/// `100`, `0.5`, `"100/s"` or `"600/m"`.
fn rate_milli(field: &Field<'_>) -> Option<u64> {
    let text = field.number_text().unwrap_or_default();
    let (number, unit) = text.split_once('/').unwrap_or((&text, "s"));
    let seconds = match unit.trim() {
        "s" | "sec" | "second" => Some(1.0),
        "m" | "min" | "minute" => Some(60.0),
        _ => None,
    };

    let requests = number.trim().parse::<f64>().ok();
    let milli = requests.zip(seconds).map(|(requests, seconds)| (requests * 1000.0 / seconds).round() as u64);
    let milli = milli.filter(|milli| (1..=REQUESTS_MAX * 1000).contains(milli));
    if milli.is_none() {
        field.fail(format_args!(
            "must be a request rate above 0 and up to {REQUESTS_MAX}/s, such as \"100/s\" or \"600/m\"; it is {}",
            field.as_written()
        ));
    }

    milli
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(process: &str, lines: &str) -> Result<ProcessSpec, String> {
        let text = format!("app = \"shop\"\n[process.{process}]\ncommand = \"run\"\n{lines}");
        match crate::manifest::parse("nodectl.toml", &text) {
            Ok(manifest) => Ok(manifest.spec.processes[&ProcessName::new(process).unwrap()].clone()),
            Err(errors) => Err(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")),
        }
    }

    #[test]
    fn targets_are_read_in_their_usual_spellings() {
        for (table, expected) in [
            ("max = 4", "1 to 4 instances, cpu 70%"),
            ("min = 0, max = 1", "0 to 1 instances"),
            ("min = 2, max = 9, cpu = 150, memory = '80 %'", "2 to 9 instances, cpu 150%, memory 80%"),
            ("max = 2, concurrency = 20, rate = 100", "1 to 2 instances, concurrency 20, rate 100/s"),
            ("max = 2, rate = '30/min'", "1 to 2 instances, rate 0.5/s"),
            ("max = 2, rate = 2.5", "1 to 2 instances, rate 2.5/s"),
            ("max = 5, command = 'llen jobs', target = 25", "1 to 5 instances, target 25"),
            ("max = 5, command = ['age'], target = 0.5, cpu = 80", "1 to 5 instances, cpu 80%, target 0.5"),
        ] {
            let spec = parse("web", &format!("autoscale = {{ {table} }}")).unwrap();
            assert_eq!(spec.autoscale.unwrap().to_string(), expected);
        }
    }

    #[test]
    fn a_policy_that_cannot_work_is_refused_with_its_line() {
        for (process, table, other, expected) in [
            ("web", "min = 1", "", "needs max"),
            ("web", "min = 3, max = 2", "", "must be at least min, which is 3"),
            ("web", "min = 0, max = 0", "", "must be from 1 to 10000"),
            ("web", "max = 2, cpu = 0.7", "", "must be a percentage"),
            ("web", "max = 2, cpu = '500m'", "", "must be a percentage"),
            ("web", "max = 2, memory = '100%'", "", "to \"90%\""),
            ("web", "max = 2, rate = '5/week'", "", "must be a request rate"),
            ("web", "max = 2, rate = nan", "", "must be a request rate"),
            ("web", "max = 2, idle_after = '1m'", "", "only with min = 0"),
            ("web", "max = 2, wake_timeout = '1m'", "", "only with min = 0"),
            ("web", "min = 0, max = 2, wake_timeout = '1h'", "", "10m"),
            ("web", "max = 2, concurency = 5", "", "did you mean \"concurrency\""),
            ("web", "max = 2", "count = 2", "remove count"),
            ("web", "max = 2", "everywhere = true", "also set the count"),
            ("web", "max = 2", "exclusive = true", "needs max = 1"),
            ("mailer", "min = 0, max = 2", "", "no request can wake"),
            ("mailer", "max = 2, rate = 5", "", "has no port"),
            ("mailer", "max = 2, command = 'count'", "", "needs target"),
            ("mailer", "max = 2, target = 5", "", "only with a command"),
            ("mailer", "max = 2, interval = '5s'", "", "only with a command"),
            ("mailer", "max = 2, command = [], target = 5", "", "must name a program"),
            ("mailer", "max = 2, command = 'count', target = 0", "", "must be a number from 0.001"),
            ("mailer", "max = 2, command = 'count', target = '70%'", "", "must be a number from 0.001"),
            ("mailer", "min = 0, max = 2, command = 'count', target = 5", "", "nothing would run it"),
            ("web", "min = 0, max = 2, command = 'count', target = 5", "", "nothing would run it"),
        ] {
            let error = parse(process, &format!("autoscale = {{ {table} }}\n{other}")).unwrap_err();
            assert!(error.starts_with("nodectl.toml:4:") && error.contains(expected), "{table}: {error}");
        }
    }
}
