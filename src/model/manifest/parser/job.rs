//! Parses `[[job]]`, `[[job.action]]` and `[job.cleanup]`.

use super::container;
use super::key_list::join;
use super::process::{self, duration};
use super::reader::{Field, Keys, Section};
use super::resolve::primary_process;
use crate::app::job::schedule::find_zone;
use crate::app::job::schedule::stored_expression;
use crate::app::job::upstream::{JobGraph, Upstream};
use crate::app::job::{CLEANUP, CatchUp, JobAction, JobSpec, Overlap};
use crate::app::placement::{Extent, Placement};
use crate::app::{AppSpec, ProcessSpec};
use crate::ids::{AppName, ProcessName};
use crate::resources::Bytes;
use crate::syntax::quantity::Span;
use crate::syntax::suggest::nearest;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const JOBS_MAX: usize = 100;
const ACTIONS_MAX: usize = 50;
const AFTER_MAX: usize = 20;
const RETRIES_MAX: u64 = 100;
const HISTORY_MAX: u64 = 1000;
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);
const TIMEOUT_MAX: Duration = Duration::from_hours(30 * 24);

pub(crate) const JOB_KEYS: Keys = Keys {
    known: join!(
        &[
            "name",
            "schedule",
            "timezone",
            "command",
            "action",
            "after",
            "cleanup",
            "retries",
            "retry_delay",
            "timeout",
            "expected_runtime",
            "jitter",
            "overlap",
            "catch_up",
            "history",
            "everywhere",
            "process",
            "env",
            "secrets",
            "cpu",
            "cpu_max",
            "memory",
            "pids",
        ],
        container::JOB_KEYS,
        &["stop", "userns", "read_only", "volumes", "mount_volumes", "where", "pool", "priority",]
    ),
    later: &[],
    elsewhere: &[
        (&["requires"], "[[job.action]]; to wait for other jobs, write after = [\"JOB\"]"),
        (&["depends_on", "needs", "triggered_by"], "after = [\"JOB\"]"),
        (&["cleanup_action", "finally"], "[job.cleanup]"),
        (&["cron"], "schedule = \"…\""),
    ],
};

const ACTION_KEYS: Keys = Keys {
    known: &["name", "command", "requires", "retries", "timeout"],
    later: &[],
    elsewhere: &[(JOB_KEYS.known, "[[job]], above its first [[job.action]]")],
};

const CLEANUP_KEYS: Keys = Keys {
    known: &["command", "retries", "timeout"],
    later: &[],
    elsewhere: &[(JOB_KEYS.known, "[[job]], above [job.cleanup]")],
};

pub(super) fn read(top: &Section<'_>, spec: &mut AppSpec, notes: &mut Vec<String>) {
    let Some(field) = top.get("job") else { return };
    let Some(sections) = field.sections("in [[job]]", "[[job]]") else { return };
    if sections.len() > JOBS_MAX {
        return field.fail(format_args!("has {} jobs; an app has at most {JOBS_MAX}", sections.len()));
    }

    if !sections.is_empty() && ["process", "route", "tcp"].iter().all(|key| top.get(key).is_none()) {
        // Nothing asks for the default process.
        spec.processes.retain(|_, process| process.once);
        notes.retain(|note| !note.starts_with("one process, web") && !note.starts_with("web: "));
        notes.push("the app runs only its jobs (no [process.NAME])".into());
    }

    for section in &sections {
        let Some((job, base)) = read_job(section, spec, notes) else { continue };
        if let Some(base) = base.filter(|_| spec.has_volumes()) {
            Arc::make_mut(&mut spec.metadata).job_processes.insert(job.name.clone(), base);
        }
        if spec.jobs.iter().any(|earlier| earlier.name == job.name) {
            section.fail(format!("the job {} is defined twice: rename one", job.name));
        }
        spec.jobs.push(job);
    }

    if spec.jobs.len() == sections.len() {
        check_after(&sections, &spec.jobs);
    }
}

/// Reports the first fault among the app's own jobs. A deploy checks the entries that name an app.
fn check_after(sections: &[Section<'_>], jobs: &[JobSpec]) {
    // Environments may rename the app, so a stand-in is used. Its length makes a clash unlikely.
    let own = AppName::new("the-app-of-this-manifest").expect("a DNS label");
    let graph = JobGraph(|app: &AppName| (*app == own).then_some(jobs));
    for (section, job) in sections.iter().zip(jobs) {
        if let Some(field) = section.get("after")
            && let Err(problem) = graph.check(&own, job)
        {
            return field.fail(problem);
        }
    }
}

/// Also returns the process that the job inherits from.
fn read_job(
    section: &Section<'_>,
    app: &AppSpec,
    notes: &mut Vec<String>,
) -> Option<(JobSpec, Option<ProcessName>)> {
    section.check_keys(&JOB_KEYS);
    let name = read_name(section, "[[job]]");
    let mut job = JobSpec::new(name.clone().unwrap_or_else(|| ProcessName::new("job").expect("a DNS label")));
    let time = |key, max, example| duration(&section.get(key)?, SECOND, max, example);
    job.timeout = time("timeout", TIMEOUT_MAX, "1h").unwrap_or(job.timeout);
    job.expected_runtime = time("expected_runtime", TIMEOUT_MAX, "10m");
    job.retry_delay = time("retry_delay", DAY, "10s").unwrap_or(job.retry_delay);
    job.catch_up = choice(section, "catch_up", CatchUp::NAMES).unwrap_or(job.catch_up);
    job.after = section.get("after").map(|field| read_after(&field)).unwrap_or_default();

    job.overlap = choice(section, "overlap", Overlap::NAMES).unwrap_or(job.default_overlap());
    if let Some(length) = section.get("history").and_then(|field| field.integer(1..=HISTORY_MAX, 50)) {
        job.history = length as u32;
    }
    read_schedule(section, &mut job);
    job.actions = read_actions(section, &job.name);
    job.cleanup = section.get("cleanup").and_then(|field| read_cleanup(&field, &job.actions));

    let base = base_process(section, app);
    job.process = read_process(section, &job.name, base.map(|(_, process)| process));
    let after = job.after.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let when = match &job.schedule {
        Some(schedule) if after.is_empty() => format!("\"{schedule}\" in {}", job.timezone),
        Some(schedule) => format!("\"{schedule}\" in {}, after {after}", job.timezone),
        None if !after.is_empty() => format!("after {after}"),
        None => "no schedule, so only `nodectl job run` starts it".into(),
    };
    let source = base.map(|(name, _)| format!(", other settings from process {name}")).unwrap_or_default();
    notes.push(format!("job {}: {when}; memory {}{source}", job.name, Bytes(job.process.memory_bytes)));

    name.map(|_| (job, base.map(|(name, _)| name.clone())))
}

fn read_name(section: &Section<'_>, table: &str) -> Option<ProcessName> {
    let Some(field) = section.get("name") else {
        section.fail(format!("{table} has no name: add name = \"NAME\""));
        return None;
    };
    let name = field.string("a name", "\"nightly\"")?;
    ProcessName::new(name)
        .map_err(|error| field.fail(format_args!("is {name:?}, which {}", error.problem)))
        .ok()
}

fn choice<T: Copy>(section: &Section<'_>, key: &str, options: [(&str, T); 3]) -> Option<T> {
    let field = section.get(key)?;
    let [first, second, third] = options.map(|(name, _)| name);
    let text = field.string("a policy", &format!("{first:?}"))?;
    let chosen = options.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
    if chosen.is_none() {
        field.fail(format_args!("must be {first:?}, {second:?} or {third:?}; it is {text:?}"));
    }
    chosen.map(|(_, value)| *value)
}

fn read_schedule(section: &Section<'_>, job: &mut JobSpec) {
    if let Some(field) = section.get("timezone")
        && let Some(zone) = field.quantity("a time zone", "\"Europe/Berlin\"", find_zone)
    {
        job.timezone = zone.iana_name().unwrap_or("UTC").to_owned();
    }

    let Some(field) = section.get("schedule") else {
        for field in ["timezone", "jitter", "catch_up"].into_iter().filter_map(|key| section.get(key)) {
            field.fail("has no effect without a schedule: add schedule = \"30 2 * * *\"");
        }
        return;
    };
    let Some(text) = field.string("a cron expression", "\"30 2 * * *\"") else { return };

    let interval = match field.cache().schedule_interval(text) {
        Ok(Some(interval)) => interval,
        Ok(None) => return field.fail(format_args!("is never due: no date matches {text:?}")),
        Err(problem) => return field.fail(problem),
    };
    job.schedule = Some(stored_expression(text));

    if let Some(field) = section.get("jitter") {
        job.jitter = duration(&field, Duration::ZERO, DAY, "30s").unwrap_or_default();
        if job.jitter > interval {
            field.fail(format_args!("must not exceed the {} between two due times", Span(interval)));
        }
    }
}

fn read_actions(job: &Section<'_>, name: &ProcessName) -> Vec<JobAction> {
    let retries = |section: &Section<'_>| Some(section.get("retries")?.integer(0..=RETRIES_MAX, 3)? as u32);
    let default_retries = retries(job).unwrap_or(0);
    let tables = job.get("action").map(|field| field.sections("in [[job.action]]", "[[job.action]]"));
    let sections = match (job.get("command"), tables) {
        (Some(field), None) => {
            let command = field.command().unwrap_or_default();
            let (name, retries) = (name.clone(), default_retries);
            return vec![JobAction { name, command, requires: Vec::new(), retries, timeout: None }];
        }
        (Some(field), Some(_)) => {
            field.fail("cannot be combined with [[job.action]]: make it one of the actions");
            return Vec::new();
        }
        (None, Some(None)) => return Vec::new(),
        (None, sections) => sections.flatten().unwrap_or_default(),
    };

    if !(1..=ACTIONS_MAX).contains(&sections.len()) {
        job.fail(format!(
            "the job {name} needs command = \"…\", or 1 to {ACTIONS_MAX} [[job.action]] tables"
        ));
        return Vec::new();
    }

    let mut actions: Vec<(JobAction, &Section<'_>)> = Vec::new();
    for section in &sections {
        section.check_keys(&ACTION_KEYS);
        let Some(name) = read_name(section, "[[job.action]]") else { continue };
        if actions.iter().any(|(earlier, _)| earlier.name == name) {
            section.fail(format!("the action {name} is defined twice: rename one"));
            continue;
        }
        if section.get("command").is_none() {
            section.fail(format!("the action {name} needs command = \"…\""));
        }

        let action = JobAction {
            name,
            command: section.get("command").and_then(|field| field.command()).unwrap_or_default(),
            requires: Vec::new(),
            retries: retries(section).unwrap_or(default_retries),
            timeout: section.get("timeout").and_then(|field| duration(&field, SECOND, TIMEOUT_MAX, "10m")),
        };
        actions.push((action, section));
    }

    let (mut actions, sections): (Vec<_>, Vec<_>) = actions.into_iter().unzip();
    let names: Vec<ProcessName> = actions.iter().map(|action| action.name.clone()).collect();
    for (action, section) in actions.iter_mut().zip(&sections) {
        action.requires =
            section.get("requires").map(|field| read_requires(&field, &names)).unwrap_or_default();
    }

    if let Some(cycle) = find_cycle(&actions)
        && let Some(field) = sections[cycle[0]].get("requires")
    {
        let path: Vec<&str> = cycle.iter().map(|index| names[*index].as_str()).collect();
        field.fail(format_args!("forms a cycle: {}", path.join(" requires ")));
    }

    actions
}

/// Keeps the order, since the first entry may supply the due times.
fn read_after(field: &Field<'_>) -> Vec<Upstream> {
    let names = field.strings("job names", "[\"extract\", \"billing/export\"]").unwrap_or_default();
    if names.len() > AFTER_MAX {
        field.fail(format_args!("names {} jobs; the limit is {AFTER_MAX}", names.len()));
        return Vec::new();
    }

    let mut after = Vec::new();
    for name in names {
        match Upstream::parse(name.trim()) {
            Ok(upstream) if after.contains(&upstream) => {}
            Ok(upstream) => after.push(upstream),
            Err(problem) => field.fail(format_args!("has {name:?}, which {problem}")),
        }
    }

    after
}

/// Reads a command, or a table with one.
fn read_cleanup(field: &Field<'_>, actions: &[JobAction]) -> Option<JobAction> {
    if actions.iter().any(|action| action.name.as_str() == CLEANUP) {
        field.fail(format_args!("cannot be combined with a job or action named {CLEANUP}: rename that one"));
    }

    let name = ProcessName::new(CLEANUP).expect("a DNS label");
    let plain = JobAction { name, command: Vec::new(), requires: Vec::new(), retries: 0, timeout: None };
    if !field.is_table() {
        return Some(JobAction { command: field.command()?, ..plain });
    }

    let section = field.section("in [job.cleanup]".into(), "[job.cleanup]")?;
    section.check_keys(&CLEANUP_KEYS);
    let Some(command) = section.get("command") else {
        section.fail("the cleanup needs command = \"…\"".into());
        return None;
    };

    Some(JobAction {
        command: command.command()?,
        retries: section.get("retries").and_then(|field| field.integer(0..=RETRIES_MAX, 3)).unwrap_or(0)
            as u32,
        timeout: section.get("timeout").and_then(|field| duration(&field, SECOND, TIMEOUT_MAX, "10m")),
        ..plain
    })
}

fn read_requires(field: &Field<'_>, actions: &[ProcessName]) -> Vec<ProcessName> {
    let mut required = BTreeSet::new();
    for name in field.strings("action names", "[\"extract\"]").unwrap_or_default() {
        match actions.iter().find(|action| action.as_str() == name) {
            Some(action) => drop(required.insert(action.clone())),
            None => field
                .fail(format_args!("names the unknown action {name:?}: {}", suggest(&name, actions.iter()))),
        }
    }
    required.into_iter().collect()
}

/// The indexes of the actions in a cycle, with the first repeated at the end.
fn find_cycle(actions: &[JobAction]) -> Option<Vec<usize>> {
    let mut unresolved: BTreeSet<usize> = (0..actions.len()).collect();
    let blocker = |index: usize, unresolved: &BTreeSet<usize>| {
        unresolved.iter().copied().find(|other| actions[index].requires.contains(&actions[*other].name))
    };
    while let Some(ready) = unresolved.iter().copied().find(|index| blocker(*index, &unresolved).is_none()) {
        unresolved.remove(&ready);
    }

    let mut path = vec![*unresolved.first()?];
    loop {
        let next = blocker(*path.last()?, &unresolved)?;
        let start = path.iter().position(|index| *index == next);
        path.push(next);
        if let Some(start) = start {
            return Some(path.split_off(start));
        }
    }
}

fn suggest<'a>(name: &str, known: impl Iterator<Item = &'a ProcessName>) -> String {
    let known: Vec<&str> = known.map(ProcessName::as_str).collect();
    match nearest(name, known.iter().copied()) {
        Some(suggestion) => format!("did you mean {suggestion:?}?"),
        None if known.is_empty() => "there are none".into(),
        None => format!("choose from {}", known.join(", ")),
    }
}

fn base_process<'a>(section: &Section<'_>, app: &'a AppSpec) -> Option<(&'a ProcessName, &'a ProcessSpec)> {
    let Some(field) = section.get("process") else {
        return app.processes.get_key_value(primary_process(app)?);
    };

    let wanted = field.string("a process name", "\"worker\"")?;
    let found = app.processes.iter().find(|(name, _)| name.as_str() == wanted);
    if found.is_none() {
        field.fail(format_args!(
            "names the unknown process {wanted:?}: {}",
            suggest(wanted, app.processes.keys())
        ));
    }

    found
}

/// The settings of `base`, overridden by the job's own keys.
fn read_process(section: &Section<'_>, name: &ProcessName, base: Option<&ProcessSpec>) -> ProcessSpec {
    let own = process::read_settings(name, section).spec;
    if let Some((field, volume)) =
        section.get("volumes").zip(own.mounts.iter().find_map(|mount| mount.volume_name()))
    {
        field.fail(format_args!(
            "has the named volume {volume:?}: list it in the job's process, whose volumes the job mounts"
        ));
    }

    if let Some(field) = section.get("stop").filter(|_| own.stop.pre_stop.is_some()) {
        field.fail("has pre_stop, which is only for processes: handle the stop signal in the job's command");
    }

    let mut spec = super::rollout::release::of_main(base.unwrap_or(&ProcessSpec::default()), Vec::new());
    (spec.command, spec.uptests, spec.autoscale) = (None, None, None);
    spec.placement.prefer.clear();
    if own.placement.extent == Extent::Everywhere {
        spec.placement = Placement { extent: Extent::Everywhere, ..Placement::default() };
    }

    spec.env.retain(|name, _| !own.secrets.contains_key(name));
    spec.secrets.retain(|name, _| !own.env.contains_key(name));
    spec.env.extend(own.env);
    spec.secrets.extend(own.secrets);
    macro_rules! override_keys {
        ($($key:literal => $($field:ident).+),+) => {
            $(if section.get($key).is_some() { spec.$($field).+ = own.$($field).+; })+
        };
    }

    override_keys!(
        "secrets" => secret_files, "cpu" => cpu_milli, "cpu_max" => cpu_max_milli, "memory" => memory_bytes,
        "pids" => pids_max, "stop" => stop, "userns" => user_namespace, "read_only" => read_only_root,
        "volumes" => mounts, "where" => placement.constraints, "pool" => placement.pool,
        "priority" => priority, "memory" => container.memory_origin, "stop" => container.grace_origin
    );
    container::override_for_job(section, &mut spec.container, own.container);
    spec.container.skips_volumes = super::rollout::release::skips_volumes(section);

    spec
}

#[cfg(test)]
mod tests {
    use crate::manifest::parse;

    #[test]
    fn invalid_jobs_are_refused_with_their_line() {
        const K: &str = "\n[[job]]\nname = 'k'\ncommand = 'x'";
        const L: &str = "\n[[job]]\nname = 'l'\ncommand = 'x'";
        const ACTIONS: &str =
            "[[job.action]]\nname = 'a'\ncommand = 'x'\nrequires = 'b'\n[[job.action]]\ncommand = 'x'";

        for (keys, line, message) in [
            ("command = 'x'\nschedule = '61 * * * *'", 5, "\"61\", which is not a valid minute (0-59)"),
            ("command = 'x'\nschedule = '0 0 30 2 *'", 5, "is never due"),
            ("command = 'x'\nschedule = '* * *'", 5, "must have five fields"),
            ("command = 'x'\nschedule = '@reboot'", 5, "use @hourly"),
            ("command = 'x'\nschedule = '@every 0s'", 5, "from 1s"),
            ("command = 'x'\nschedule = '@daily'\ntimezone = 'Mars/Olympus'", 6, "unknown time zone"),
            (
                "command = 'x'\nschedule = '@daily'\ntimezone = 'new york'",
                6,
                "did you mean \"America/New_York\"",
            ),
            ("command = 'x'\nschedule = '* * * * *'\njitter = '2m'", 6, "must not exceed the 1m"),
            ("command = 'x'\njitter = '2m'", 5, "no effect without a schedule"),
            ("command = 'x'\noverlap = 'forbid'", 5, "\"skip\", \"queue\" or \"allow\""),
            ("command = 'x'\nprocess = 'web'", 5, "unknown process \"web\""),
            ("command = 'x'\nvolumes = ['data:/data']", 5, "named volume"),
            ("command = 'x'\n[[job]]\nname = 'j'\ncommand = 'x'", 5, "defined twice"),
            ("", 2, "needs command"),
            ("command = 'x'\nafter = 'j'", 5, "cycle: j after j"),
            (&format!("command = 'x'\nafter = 'k'{K}\nafter = 'j'"), 5, "cycle: j after k after j"),
            (&format!("command = 'x'\nafter = 'extract'{K}"), 5, "unknown job \"extract\""),
            ("command = 'x'\nafter = 'team/app/job'", 5, "other tenants"),
            ("command = 'x'\nafter = 'app/'", 5, "has a job name that"),
            (&format!("command = 'x'\nafter = 'k'\nschedule = '@daily'{K}"), 5, "only on request"),
            (&format!("command = 'x'\nafter = ['k', 'l']{K}{L}"), 5, "only on request"),
            (
                &format!(
                    "command = 'x'\nafter = ['k', 'l']{K}\nschedule = '@daily'{L}\nschedule = '@hourly'"
                ),
                5,
                "different due times",
            ),
            ("command = 'x'\n[job.cleanup]\nretries = 1", 5, "cleanup needs command"),
            ("cleanup = 'x'\n[[job.action]]\nname = 'cleanup'\ncommand = 'x'", 4, "rename that one"),
            (&format!("{ACTIONS}\nname = 'b'\nrequires = ['a']"), 7, "cycle: a requires b requires a"),
            (&format!("{ACTIONS}\nname = 'b'\nrequires = ['b']"), 11, "cycle: b requires b"),
            (&format!("{ACTIONS}\nname = 'c'"), 7, "unknown action \"b\""),
        ] {
            let errors = parse("f", &format!("app = 'shop'\n[[job]]\nname = 'j'\n{keys}")).unwrap_err();
            assert!(
                matches!(&errors[..], [error] if error.line == line && error.message.contains(message)),
                "{keys}: {errors:?}"
            );
        }
    }

    #[test]
    fn an_app_with_jobs_gets_a_default_process_only_for_a_route() {
        let processes = |rest: &str| {
            let text = format!("app = 'shop'\n[[job]]\nname = 'j'\ncommand = 'x'\n{rest}");
            parse("f", &text).unwrap().spec.processes.keys().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(processes(""), [""; 0]);
        assert_eq!(processes("[[route]]\nhost = 'a.example.com'"), ["web"]);
        assert_eq!(processes("[deploy]\nrelease_command = 'migrate'"), ["release"]);
    }

    #[test]
    fn a_job_overrides_the_settings_of_its_process() {
        let text = "app = 'shop'\n[process.web]\nmemory = '1GB'\nuser = 'app'\nvolumes = ['data:/data']\n\
                    env = { A = '1', B = '2' }\n[[job]]\nname = 'j'\ncommand = 'x'\nmemory = '2GB'\n\
                    env = { B = { secret = 'key' } }";
        let spec = parse("f", text).unwrap().spec;
        let process = &spec.jobs[0].process;
        assert_eq!((process.memory_bytes, process.container.user.as_deref()), (2_000_000_000, Some("app")));
        assert_eq!(process.env.keys().collect::<Vec<_>>(), ["A"]);
        assert!(process.mounts.is_empty());
        assert_eq!(spec.all_secrets().len(), 1);
    }
}
