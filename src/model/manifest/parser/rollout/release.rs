//! Turns `[deploy] release_command` into a process named `release`, derived from the main process.
//! It runs once before the rollout, typically for migrations. `once = true` gives that role to a process of
//! its own.

use crate::app::placement::Placement;
use crate::app::{ContainerOptions, Health, ProcessSpec, StopPolicy};
use crate::ids::ProcessName;
use crate::manifest::parser::process::Process;
use crate::manifest::parser::reader::{Field, Keys, Section};
use crate::manifest::parser::{PROCESS_OF_RELEASE, main_process};
use std::collections::BTreeMap;

/// Adds the process if there is a command. Call after reading routes and ports, since it has neither.
pub(in crate::manifest::parser) fn add(
    top: &Section<'_>,
    processes: &mut BTreeMap<ProcessName, Process>,
    notes: &mut Vec<String>,
) {
    let deploy = top.get("deploy").filter(|field| field.is_table());
    let deploy = deploy.and_then(|field| field.section("in [deploy]".into(), ""));
    let Some(field) = deploy.and_then(|section| section.get("release_command")) else { return };

    let name = ProcessName::new(PROCESS_OF_RELEASE).expect("a DNS label");
    if processes.contains_key(&name) {
        return field.fail(format_args!(
            "runs as a process named {name}, which conflicts with [process.{name}]: rename that process"
        ));
    }
    if let Some((other, _)) = processes.iter().find(|(_, process)| process.spec.once) {
        return field
            .fail(format_args!("cannot be combined with once = true in [process.{other}]: an app has one"));
    }
    let Some((command, own)) = read_command(&field) else { return };
    let Some(main) = main_process(processes).or_else(|| processes.keys().next()).cloned() else { return };

    let spec = &processes[&main].spec;
    if processes.len() > 1 {
        notes.push(format!("release_command: environment, secrets and limits of {main} (default)"));
    }

    let mut spec = of_main(spec, command);
    spec.container.entrypoint = own.entrypoint.or(spec.container.entrypoint);
    spec.container.skips_volumes = own.skips_volumes;
    let process = Process { spec, defaults: Vec::new(), checks_port: None, line: field.line };
    processes.insert(name, process);
}

/// Reads a process's `once` key.
pub(in crate::manifest::parser) fn read_once(
    name: &ProcessName,
    section: &Section<'_>,
    process: &mut Process,
) {
    const LONG_RUNNING: [&str; 12] = [
        "count",
        "autoscale",
        "schedule",
        "priority",
        "per_zone",
        "everywhere",
        "exclusive",
        "standby",
        "port",
        "health",
        "liveness",
        "uptests",
    ];

    let Some(field) = section.get("once").filter(|field| field.boolean() == Some(true)) else { return };
    if ["web", PROCESS_OF_RELEASE].contains(&name.as_str()) {
        field
            .fail(format_args!("is not for a process named {name}: name it after its task, such as migrate"));
    }
    for other in LONG_RUNNING.into_iter().filter_map(|key| section.get(key)) {
        other.fail("cannot be combined with once = true");
    }

    (process.spec.once, process.spec.count) = (true, 0);
    process.defaults.retain(|default| !default.starts_with("count "));
}

/// A deployment waits for one command.
pub(in crate::manifest::parser) fn check_one_runs_once(
    top: &Section<'_>,
    processes: &BTreeMap<ProcessName, Process>,
) {
    let mut once = processes.iter().filter(|(_, process)| process.spec.once);
    if let Some(((first, _), (second, process))) = once.next().zip(once.next()) {
        top.reader.error(process.line, &format!("process.{second}.once"), || {
            format!("processes {first} and {second} both have once = true: an app has one such process")
        });
    }
}

/// A command, or a table with one and with the options that differ from the main process's.
fn read_command(field: &Field<'_>) -> Option<(Vec<String>, ContainerOptions)> {
    const KEYS: Keys =
        Keys { known: &["command", "entrypoint", "mount_volumes"], later: &[], elsewhere: &[] };
    if !field.is_table() {
        return Some((field.command()?, ContainerOptions::default()));
    }

    let section = field.section(field.inside(), "")?;
    section.check_keys(&KEYS);
    let Some(command) = section.get("command") else {
        field.fail("needs command = \"…\"");
        return None;
    };

    let entrypoint =
        section.get("entrypoint").and_then(|field| crate::manifest::parser::container::entrypoint(&field));
    let own = ContainerOptions {
        entrypoint,
        skips_volumes: skips_volumes(&section),
        ..ContainerOptions::default()
    };
    Some((command.command()?, own))
}

/// Reads a task's `mount_volumes` key.
pub(in crate::manifest::parser) fn skips_volumes(section: &Section<'_>) -> bool {
    section.get("mount_volumes").and_then(|field| field.boolean()) == Some(false)
}

/// A copy of the main process's spec without the settings of a long-running process.
pub(crate) fn of_main(main: &ProcessSpec, command: Vec<String>) -> ProcessSpec {
    let placement = &main.placement;
    let mut container = ContainerOptions {
        image_health: false,
        restart: Default::default(),
        disposable: Vec::new(),
        metrics: None,
        memory_reservation_bytes: None,
        public_udp: Default::default(),
        ..main.container.clone()
    };
    container.files.iter_mut().for_each(|file| file.sync = false);

    let mut task = ProcessSpec {
        command: Some(command),
        count: 0,
        once: true,
        port: None,
        health: Health::default(),
        liveness: None,
        stop: StopPolicy { pre_stop: None, ..main.stop.clone() },
        schedule: Vec::new(),
        priority: None,
        container,
        // `task::access` adds the volumes when the task starts.
        mounts: main.mounts.iter().filter(|mount| mount.volume_name().is_none()).cloned().collect(),
        backups: Default::default(),
        // Keep the rules that select nodes; rules on counts and spreading do not apply.
        placement: Placement {
            pool: placement.pool.clone(),
            constraints: placement.constraints.clone(),
            prefer: placement.prefer.clone(),
            ..Placement::default()
        },
        ..main.clone()
    };
    task.keep_task_sidecars();
    task
}
