//! Writes a release's spec as a manifest: the inverse of the parser. Defaults, config values and settings that
//! come from the image are left out, because a deploy adds them again.
//!
//! `flat` lists the same document key by key, with its defaults, for plans.
//!
//! A new manifest key needs a line here and in `tests/everything.toml`; a test fails without them.

pub(super) mod document;
pub(crate) mod flat;
mod job;
mod process;
mod route;

pub(crate) use job::process_of_job;
pub use process::volumes_with;

use super::PROCESS_OF_RELEASE;
use super::built::{PROCFILE_VARIABLE, REVISION_VARIABLE};
use super::site::PREFIXES_VARIABLE;
use crate::app::alert::{AlertSpec, percent};
use crate::app::canary::Canary;
use crate::app::{AppSpec, DeployPolicy, Share, Strategy, TcpSpec};
use crate::ids::{AppName, SecretName};
use crate::project::{host_process, main_process};
use document::{Table, Value};
use std::collections::BTreeMap;

pub(super) fn write(app: &AppName, image: &str, spec: &AppSpec, is_static_site: bool) -> Table {
    let mut top = Table::default().with("app", app.as_str()).with("image", image);
    top.0.extend(settings(&without_image_settings(spec, is_static_site)).0);
    top.without_defaults()
}

/// Every key except `app` and `image`, with the defaults.
fn settings(spec: &AppSpec) -> Table {
    let network = &spec.network;
    let mut top = Table::default();
    top.put_some("stored_files", spec.stored_files.as_ref().map(ToString::to_string));
    top.put_filled("config", Value::texts(spec.config_sets()));
    top.put_filled("depends_on", Value::texts(&network.depends_on));
    top.put_filled("databases", super::databases::write(&network.databases));

    // An app with a public route or port can only hide the process that would get its own host.
    let is_exposed = !spec.routes.is_empty()
        || spec.tcp.iter().any(|service| service.public_port.is_some())
        || spec.processes.values().any(|process| !process.container.public_udp.is_empty());
    let hidden = host_process(spec).filter(|_| network.is_private && is_exposed);
    top.put_unless("public", !network.is_private || is_exposed, true);

    if let Some(project) = &network.project {
        let table = Table::default().with("name", project.name.as_str());
        top.put("project", table.with("names", Value::texts(&project.names)));
    }
    top.put_filled("env", variables(spec.manifest_env(), &spec.manifest_secrets()));
    top.put_filled("publish", variables(&network.published, &network.published_secrets));

    let mut processes = Table::default();
    for (name, process) in
        spec.processes.iter().filter(|(name, it)| !it.once || name.as_str() != PROCESS_OF_RELEASE)
    {
        let mut table = process::write(process);
        table.put_unless("public", hidden != Some(name), true);
        processes.put(name.as_str(), table);
    }
    top.put_filled("process", processes);
    top.put_filled("route", Value::tables(route::write(&spec.routes)));
    top.put_filled("tcp", Value::tables(spec.tcp.iter().map(tcp)));
    top.put_filled("job", Value::tables(spec.jobs.iter().map(|job| job::write(job, spec))));

    let mut policy = deploy(&spec.deploy);
    policy.put_some("release_command", release_command(spec));
    top.put_filled("deploy", policy);

    let mut limits = Table::default();
    limits.put_some("callers", network.declared_callers_only.then_some("declared"));
    limits.put_some("egress", network.egress.as_ref().map(Value::texts));
    top.put_filled("network", limits);
    top.put_some("alerts", spec.alerts.as_ref().map(alerts));

    top
}

/// Reverses `Resolved::with_labels` and `site::mount_at_prefixes`.
fn without_image_settings(spec: &AppSpec, is_static_site: bool) -> AppSpec {
    let mut spec = spec.clone();
    spec.processes.retain(|name, process| {
        !process.once || name.as_str() != PROCESS_OF_RELEASE || !process.env.contains_key(PROCFILE_VARIABLE)
    });

    // Jobs and the release command inherit `init` only from a manifest that sets it.
    let mut tasks = spec.processes.values().chain(spec.jobs.iter().map(|job| &job.process));
    let has_own_init = tasks.any(|process| process.once && process.container.init);
    let jobs = spec.jobs.iter_mut().map(|job| &mut job.process);
    for process in spec.processes.values_mut().chain(jobs) {
        process.env.remove(REVISION_VARIABLE);
        if is_static_site {
            process.env.remove(PREFIXES_VARIABLE);
        }
        if process.env.remove(PROCFILE_VARIABLE).is_some() {
            process.command = None;
            process.container.init &= has_own_init;
        }
    }

    spec
}

fn variables(values: &BTreeMap<String, String>, secrets: &BTreeMap<String, SecretName>) -> Table {
    let values = values.iter().map(|(name, value)| (name, Value::from(value.as_str())));
    let secrets = secrets
        .iter()
        .map(|(name, secret)| (name, Value::from(Table::default().with("secret", secret.as_str()))));
    values.chain(secrets).collect()
}

fn tcp(service: &TcpSpec) -> Table {
    let mut table = Table::default().with("process", service.process.as_str());
    table.put_some("port", service.port);
    table.put_some("target_port", service.target_port);
    table.put_some("public_port", service.public_port);
    table
}

fn deploy(policy: &DeployPolicy) -> Table {
    let share = |share: Share| match share {
        Share::Count(count) => Value::from(count),
        Share::Percent(percent) => Value::from(format!("{percent}%")),
    };
    let strategy = match policy.strategy {
        Strategy::Rolling => "rolling",
        Strategy::Recreate => "recreate",
        Strategy::BlueGreen => "bluegreen",
        Strategy::Canary => "canary",
    };

    let (mut table, usual) = (Table::default(), DeployPolicy::default());
    table.put_unless("strategy", strategy, "rolling");
    table.put_unless("max_surge", share(policy.max_surge), share(usual.max_surge));
    table.put_unless("max_unavailable", share(policy.max_unavailable), share(usual.max_unavailable));
    table.put_unless("deadline", policy.deadline, usual.deadline);
    table.put_unless("auto_revert", policy.auto_revert, usual.auto_revert);
    table.put_some("watch", policy.watch);
    table.put_some("restore_point_timeout", policy.restore_point_timeout);
    table.put_unless("rehearse", policy.rehearse, usual.rehearse);
    table.put_filled("rehearsal_depends_on", Value::texts(&policy.rehearsal_depends_on));
    table.put_unless("auto_promote", policy.auto_promote, usual.auto_promote);
    table.put_filled("canary", policy.canary.as_ref().map(canary).unwrap_or_default());
    table
}

fn canary(canary: &Canary) -> Table {
    let judge = |of: &Canary| of.judge.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
    let (mut table, usual) = (Table::default(), Canary::default());
    table.put_unless("weight", canary.weight, usual.weight);
    table.put_unless("judge", judge(canary), judge(&usual));
    table.put_unless("for", canary.window, usual.window);
    table.put_unless("min_requests", canary.min_requests, usual.min_requests);
    table.put_unless("sticky", canary.sticky, usual.sticky);
    table
}

fn release_command(spec: &AppSpec) -> Option<Value> {
    let (_, release) = spec.release_command().filter(|(name, _)| name.as_str() == PROCESS_OF_RELEASE)?;
    let command = Value::texts(release.command.as_ref()?);

    let first = || spec.processes.iter().find(|(_, process)| !process.once).map(|(name, _)| name);
    let main = main_process(spec).or_else(first).and_then(|name| spec.processes.get(name));
    let inherited = main.and_then(|main| main.container.entrypoint.as_ref());
    let entrypoint = release.container.entrypoint.as_ref().filter(|own| Some(*own) != inherited);
    if entrypoint.is_none() && !release.container.skips_volumes {
        return Some(command);
    }

    let mut table = Table::default().with("command", command);
    table.put_some("entrypoint", entrypoint.map(Value::texts));
    table.put_unless("mount_volumes", !release.container.skips_volumes, true);
    Some(table.into())
}

fn alerts(alerts: &AlertSpec) -> Table {
    let mut table = Table::default();
    for (key, text) in [("team", &alerts.team), ("runbook", &alerts.runbook)] {
        if !text.is_empty() {
            table.put(key, text.as_str());
        }
    }
    table.put_some("error_ratio", alerts.error_basis_points.map(percent));
    table.put_some("after", alerts.after);
    table.put_filled("disable", Value::texts(&alerts.disabled));
    table
}
